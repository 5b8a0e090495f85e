"""What some of SGLang's flags mean in the installed release. Importing this module does not import SGLang."""

from __future__ import annotations

from typing import Any

from sglang_kevlar.upstream.adapter import is_1_0_1


def canary_checks_prefixes() -> bool:
    """Whether ``--kv-canary`` also checks the cached prefix of each request."""
    return not is_1_0_1()


def hicache_states_gb(resolved: Any) -> int:
    """The host memory for recurrent states that each rank's hierarchical cache takes beyond ``--hicache-size``."""
    return 0 if is_1_0_1() else resolved.hicache_mamba_size or 0


def requires_gpu_for_media(server_args: Any) -> bool:
    """Whether the flags make SGLang preprocess images on a GPU, even in a process that sees none."""
    return not is_1_0_1() and server_args.mm_preprocessing_device == "cuda"


def sizes_pool_after_capture(resolved: Any) -> bool:
    """Whether SGLang may size the KV pool after it has captured its CUDA graphs.

    Since 1.0.2 it also does so unasked, for some models on Blackwell.
    """
    from sglang.srt.environ import envs

    is_automatic = not is_1_0_1() and resolved._auto_kv_sizing_decision.active
    return bool(is_automatic or envs.SGLANG_ENABLE_POST_CAPTURE_KV_SIZING.get())
