"""See `v1_0.flags_api`. SGLang 0.5.21 is frozen: it stays installable, and gets no features."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

from sglang_kevlar.upstream.releases import tested_version
from sglang_kevlar.upstream.translation import Translation

IS_0_5_21 = tested_version() == "0.5.21"

SERVES_MEDIA = SPECULATES = TRANSFERS_KV = not IS_0_5_21

SCHEDULER_INPUTS = {"scheduler_input_ipc_name": "scheduler", "rpc_ipc_name": "rpc"}


def replicas(server_args: Any) -> int:
    # With this flag, --dp-size is the size of data-parallel attention.
    return 1 if server_args.enable_dp_attention else int(server_args.dp_size)


def attn_dp_size(resolved: Any) -> int:
    if IS_0_5_21:
        return int(resolved.dp_size) if resolved.enable_dp_attention else 1
    return int(resolved.attn_dp_size)


def has_fp4_experts(model_config: Any) -> bool:
    return bool(getattr(model_config, "is_fp4_experts", False))


def multiplexes(resolved: Any) -> bool:
    return bool(resolved.enable_pdmux)


def canary_checks_prefixes() -> bool:
    return False


def hicache_states_gb(resolved: Any) -> int:
    return 0


def requires_gpu_for_media(server_args: Any) -> bool:
    return False


def sizes_pool_after_capture(resolved: Any) -> bool:
    from sglang.srt.environ import envs

    return not IS_0_5_21 and bool(envs.SGLANG_ENABLE_POST_CAPTURE_KV_SIZING.get())


def compiling_for(major: int, minor: int) -> AbstractContextManager[object]:
    from sglang.kernels.jit.utils.arch import override_jit_cuda_arch

    return override_jit_cuda_arch(major, minor)


def cookbook_command(model: str) -> tuple[list[str], dict[str, str]] | None:
    return None


def translate(argv: Sequence[str], environment: Mapping[str, str]) -> Translation:
    return Translation(list(argv))


def current_value(field: str, value: Any) -> Any:
    return value


def current_keywords(arguments: Mapping[str, Any]) -> dict[str, Any]:
    return dict(arguments)
