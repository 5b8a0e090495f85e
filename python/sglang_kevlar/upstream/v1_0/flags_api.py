"""What this release line can do, and how its flags differ from those of earlier ones. SGLang is not imported."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

from sglang_kevlar.upstream.v1_0 import is_1_0_1
from sglang_kevlar.upstream.v1_0.removed_options import current_keywords, current_value, translate

__all__ = [
    "SCHEDULER_INPUTS",
    "SERVES_MEDIA",
    "SPECULATES",
    "TRANSFERS_KV",
    "attn_dp_size",
    "canary_checks_prefixes",
    "compiling_for",
    "cookbook_command",
    "current_keywords",
    "current_value",
    "hicache_states_gb",
    "multiplexes",
    "replicas",
    "requires_gpu_for_media",
    "sizes_pool_after_capture",
    "translate",
]

#: whether requests may have images, video and audio
SERVES_MEDIA = True
#: whether speculative decoding is served
SPECULATES = True
#: whether SGLang's KV transfer works between our groups (`kv.disaggregation`)
TRANSFERS_KV = True

#: the fields of ``PortArgs`` with a socket at which the scheduler receives, and our name for each socket
SCHEDULER_INPUTS = {"scheduler_input_ipc_name": "scheduler"}


def replicas(server_args: Any) -> int:
    """How many model replicas the flags ask for, before SGLang has resolved them."""
    return int(server_args.dp_size)


def attn_dp_size(resolved: Any) -> int:
    """The size of data-parallel attention."""
    return int(resolved.attn_dp_size)


def has_fp4_experts(model_config: Any) -> bool:
    """Whether the routed experts are FP4, whatever the model's quantization method says."""
    return bool(model_config.is_fp4_experts)


def multiplexes(resolved: Any) -> bool:
    """Whether prefill and decode share a GPU side by side (``--enable-pdmux``, which SGLang 1.0 has removed)."""
    return False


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


def compiling_for(major: int, minor: int) -> AbstractContextManager[object]:
    """Let SGLang compile its kernels for this compute capability, on a machine without a GPU."""
    from unittest import mock

    return mock.patch("torch.cuda.get_device_capability", return_value=(major, minor))


def cookbook_command(model: str) -> tuple[list[str], dict[str, str]] | None:
    """The arguments and environment variables that ``sglang serve MODEL`` picks for this machine's GPUs, if any."""
    from sglang_kevlar.upstream.v1_0 import cookbook

    return cookbook.command_for(model)
