"""Says what to install when SGLang is needed but missing."""

from __future__ import annotations

import importlib.util
import sys

from sglang_kevlar.config.installation import EXIT_CONFIG, INSTALL_COMMAND


def problem() -> str | None:
    """What to install, in one line; None if SGLang and PyTorch are there. This imports neither."""
    for module, name in (("sglang", "SGLang"), ("torch", "PyTorch")):
        if importlib.util.find_spec(module) is None:
            return f"{name} is not installed in this environment; install it: {INSTALL_COMMAND}"
    return None


def exit_without_engine() -> None:
    """End this process with that line if SGLang is missing."""
    if text := problem():
        print(f"sglang-kevlar: error: {text}", file=sys.stderr)
        raise SystemExit(EXIT_CONFIG)


def raise_without_engine() -> None:
    """Raise ImportError with that line if SGLang is missing."""
    if text := problem():
        raise ImportError(text)
