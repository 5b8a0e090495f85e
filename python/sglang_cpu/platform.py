"""The class that SGLang asks about the CPU platform: which device, attention backend, KV pools and defaults to use."""

from __future__ import annotations

import logging
import os
from importlib.metadata import version
from typing import Any

import torch
from sglang.srt.platforms.cpu import CpuDeviceMixin
from sglang.srt.platforms.interface import SRTPlatform

logger = logging.getLogger(__name__)

#: The size of the KV pool without --max-total-tokens. Otherwise every rank would take most of the machine's free
#: memory, and groups that start at the same time would count the same memory. SGLang takes fewer slots if memory is
#: short.
DEFAULT_MAX_TOTAL_TOKENS = 65_536
#: The maximum batch size without --max-running-requests. SGLang would take 2,048 or more, and reserve memory for so
#: many contexts (134 MB at 16,384 positions). A large batch gains nothing here, because torch_native attention computes
#: one request after the other.
DEFAULT_MAX_RUNNING_REQUESTS = 256
#: Recurrent states in the pool without --max-mamba-cache-size. SGLang would take almost half of the free memory. A
#: running request needs up to five.
DEFAULT_MAX_RECURRENT_STATES = 160

_ATTENTION = "torch_native"


class TorchCpuPlatform(CpuDeviceMixin, SRTPlatform):  # type: ignore[misc]  # mypy does not follow sglang
    """A CPU without ``sgl_kernel``: SGLang's versions of all operations in plain torch, and gloo between ranks."""

    def __init__(self) -> None:
        # SGLang's `@torch.compile` decorators read this variable when modules are imported, which is later. Compiling
        # would need a C++ compiler, and delay the first request by half a minute.
        os.environ.setdefault("TORCHDYNAMO_DISABLE", "1")

    def is_out_of_tree(self) -> bool:
        # SGLang asks only platforms outside of its own source for their classes and backends.
        return True

    def is_cpu(self) -> bool:
        # From SGLang 1.0 on, True would select its own CPU engine, whose kernels (sgl_kernel) are missing.
        return version("sglang").startswith("0.")

    def get_device(self, local_rank: int | None = 0) -> Any:
        # When SGLang resolves the flags, it passes no rank and expects the device's name.
        return "cpu" if local_rank is None else super().get_device(local_rank)

    def is_pin_memory_available(self, device: torch.device | None = None) -> bool:
        return False

    def apply_server_args_defaults(self, server_args: Any) -> None:
        """Set the flags that the user has not given. SGLang calls this in the process that resolves the flags."""
        if server_args.device not in (None, "cpu"):
            return
        from sglang.srt.arg_groups import choices

        # With --enable-deterministic-inference, SGLang refuses attention backends that are not in these lists.
        # torch_native may be in them: it computes each request by itself, and a cached prefix does not change its
        # results.
        for names in (
            choices.DETERMINISTIC_ATTENTION_BACKEND_CHOICES,
            choices.RADIX_SUPPORTED_DETERMINISTIC_ATTENTION_BACKEND,
        ):
            if _ATTENTION not in names:
                names.append(_ATTENTION)

        # SGLang has set the backend of its own CPU engine by now, whose kernels are missing here.
        if server_args.attention_backend in (None, "intel_amx") and not (
            server_args.prefill_attention_backend or server_args.decode_attention_backend
        ):
            server_args.attention_backend = _ATTENTION
        if server_args.linear_attn_backend == "intel_amx":
            server_args.linear_attn_backend = "triton"  # `hybrid_models` replaces its kernels
        if server_args.max_total_tokens is None:
            server_args.max_total_tokens = DEFAULT_MAX_TOTAL_TOKENS
        if server_args.max_running_requests is None:
            server_args.max_running_requests = DEFAULT_MAX_RUNNING_REQUESTS
        if server_args.max_mamba_cache_size is None:
            server_args.max_mamba_cache_size = DEFAULT_MAX_RECURRENT_STATES
        # For --enable-hierarchical-cache: SGLang's other I/O backends work only with accelerators.
        server_args.hicache_io_backend, server_args.hicache_mem_layout = "direct", "layer_first"
        # Always on, since no flag could turn it off again. It costs no latency: a new request ends the sleep at once.
        server_args.sleep_on_idle = True
        if server_args.lora_backend != "torch_native":
            if server_args.enable_lora or server_args.lora_paths:
                logger.warning("--lora-backend %s needs Triton; torch_native is used", server_args.lora_backend)
            server_args.lora_backend = "torch_native"

    def init_backend(self) -> None:
        """Apply our replacements. SGLang calls this when it imports `model_runner`.

        With several ranks, that is too late, because SGLang sets the number of threads before. So our plugin applies
        them earlier (`sglang_cpu.register`).
        """
        from sglang_cpu.hooks import register_cpu_hooks

        register_cpu_hooks()

    def get_default_attention_backend(self) -> str:
        return _ATTENTION

    def get_kv_pool_cls(self, *, kind: str) -> Any:
        """The class for a kind of KV pool, or None for SGLang's own.

        SGLang 0.5.22 and later call this, and for every kind, whatever the model is. Earlier versions call the next two
        methods.
        """
        from sglang_cpu.mla_attention import NoSparsePool

        return NoSparsePool if kind == "dsa" else None

    def get_mha_kv_pool_cls(self) -> Any:
        from sglang.srt.mem_cache.memory_pool import MHATokenToKVPool

        return MHATokenToKVPool

    def get_mla_kv_pool_cls(self) -> Any:
        from sglang_cpu.mla_attention import build_pool

        return build_pool

    def get_paged_allocator_cls(self) -> Any:
        """The function that makes the allocator. SGLang passes it the page size, which may be 1."""
        from sglang_cpu.allocator import build_allocator

        return build_allocator

    def supports_speculative_algorithm(self, algorithm: str) -> bool:
        from sglang_cpu.speculation import ALGORITHMS

        return algorithm in ALGORITHMS

    def get_speculative_worker_cls(self, algorithm: str) -> None:
        """SGLang asks for a platform's worker class right before it imports its own."""
        from sglang_cpu import speculation

        speculation.prepare()

    def support_mamba_cache_extra_buffer(self) -> bool:
        """Whether the prefix cache can checkpoint recurrent states while their requests run
        (`recurrent.track_states`)."""
        return True

    def get_compile_backend(self, mode: str | None = None) -> str:
        return "eager"
