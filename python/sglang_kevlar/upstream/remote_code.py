"""Keeps SGLang 1.0.1 from running a model's own code without ``--trust-remote-code``.

That release imports the classes that a model's ``auto_map`` names, whatever the flag says: when it falls back to
Transformers' implementation of a model, and when it builds a processor that Transformers could not load.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from sglang_kevlar.upstream.adapter import is_1_0_1


@functools.cache
def guard() -> None:
    """Call this before the process reads a model."""
    if not is_1_0_1():
        return
    from sglang.srt.hf_transformers import processor
    from sglang.srt.model_loader import utils

    utils.resolve_transformers_arch = _guarded_fallback(utils.resolve_transformers_arch)
    processor._build_processor_manually = _guarded_processor(processor._build_processor_manually)


def _guarded_fallback(resolve: Callable[..., Any]) -> Callable[..., Any]:
    import transformers
    from sglang.srt.runtime_context import get_model

    @functools.wraps(resolve)
    def resolve_transformers_arch(model_config: Any, architectures: list[str]) -> Any:
        config = model_config.hf_config
        auto_map = vars(config).get("auto_map")
        if auto_map and not get_model().trust_remote_code:
            needs_own_code = "AutoModel" in auto_map and not all(hasattr(transformers, name) for name in architectures)
            if needs_own_code:
                raise _untrusted(model_config.model_path)
            # SGLang builds the model from this configuration, and tells Transformers to trust it.
            config.auto_map = {}
        return resolve(model_config, architectures)

    return resolve_transformers_arch


def _guarded_processor(build: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(build)
    def build_processor(model_path: str, config: Any, trust_remote_code: bool, *args: Any, **options: Any) -> Any:
        if not trust_remote_code:
            raise _untrusted(model_path)
        return build(model_path, config, trust_remote_code, *args, **options)

    return build_processor


def _untrusted(model_path: str) -> ValueError:
    return ValueError(
        f"{model_path} can only be loaded with its own Python code; if you trust it, pass --trust-remote-code"
    )
