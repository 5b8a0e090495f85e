"""What this release line can do, and how its flags differ from those of earlier ones. SGLang is not imported."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

from sglang_kevlar.upstream.v1_0.removed_options import current_keywords, current_value, translate

__all__ = [
    "SCHEDULER_INPUTS",
    "SERVES_MEDIA",
    "SPECULATES",
    "TRANSFERS_KV",
    "attn_dp_size",
    "compiling_for",
    "cookbook_command",
    "current_keywords",
    "current_value",
    "multiplexes",
    "replicas",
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


def sizes_pool_after_capture() -> bool:
    """Whether SGLang sizes the KV pool after it has captured its CUDA graphs."""
    from sglang.srt.environ import envs

    return bool(envs.SGLANG_ENABLE_POST_CAPTURE_KV_SIZING.get())


def compiling_for(major: int, minor: int) -> AbstractContextManager[object]:
    """Let SGLang compile its kernels for this compute capability, on a machine without a GPU."""
    from unittest import mock

    return mock.patch("torch.cuda.get_device_capability", return_value=(major, minor))


def cookbook_command(model: str) -> tuple[list[str], dict[str, str]] | None:
    """The arguments and environment variables that ``sglang serve MODEL`` picks for this machine's GPUs, if any."""
    from sglang_kevlar.upstream.v1_0 import cookbook

    return cookbook.command_for(model)
