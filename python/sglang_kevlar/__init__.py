"""Fault-tolerant LLM serving for SGLang: requests resume on another replica when theirs fails."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from sglang_kevlar.version import __version__

if TYPE_CHECKING:
    from sglang_kevlar.engine import Engine

__all__ = ["Engine", "__version__"]


def __getattr__(name: str) -> Any:
    # Import lazily: the launcher imports this package, and must not import torch.
    if name == "Engine":
        from sglang_kevlar.runtime import engine_required

        engine_required.raise_without_engine()
        from sglang_kevlar.engine import Engine

        return Engine
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
