"""Lets SGLang, which is imported already, serve on the simulated GPU: as on a CPU, with its tensors on "cuda"."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import torch
from sglang.kernels.ops.memory import small_copy
from sglang.srt.layers import logsumexp
from sglang.srt.mem_cache.allocator import swa
from sglang.srt.platforms import current_platform
from sglang.srt.platforms.cuda import CudaDeviceMixin
from triton.runtime.interpreter import InterpretedFunction
from triton.runtime.jit import JITFunction

from kevlar_testing.gpu_simulated import simulated_gpu
from sglang_cpu.platform import TorchCpuPlatform


class _Simulated(TorchCpuPlatform):
    device_name = device_type = "cuda"
    get_device_total_memory = CudaDeviceMixin.get_device_total_memory
    get_current_memory_usage = CudaDeviceMixin.get_current_memory_usage
    get_device_uuid = CudaDeviceMixin.get_device_uuid
    get_device_capability = CudaDeviceMixin.get_device_capability
    get_available_memory = CudaDeviceMixin.get_available_memory
    set_device = CudaDeviceMixin.set_device
    empty_cache = CudaDeviceMixin.empty_cache
    synchronize = CudaDeviceMixin.synchronize

    def get_device(self, local_rank: int | None = 0) -> Any:
        return "cuda" if local_rank is None else torch.device("cuda", local_rank)

    def get_group_coordinator_device(self, local_rank: int) -> torch.device:
        return torch.device("cuda", local_rank)

    def is_pin_memory_available(self, device: Any = None) -> bool:
        return device is None or str(device) != "cpu"

    def apply_server_args_defaults(self, server_args: Any) -> None:
        device, server_args.device = server_args.device, "cpu"
        super().apply_server_args_defaults(server_args)
        server_args.device = device


class _Interpreted:
    """Runs a Triton kernel in Triton's interpreter, on copies in host memory. Unlike a launch, that waits."""

    def __init__(self, kernel: JITFunction, outputs: slice) -> None:
        """``outputs``: the arguments that the kernel writes."""
        self._kernel, self._outputs = InterpretedFunction(kernel.fn), outputs

    def __getitem__(self, grid: tuple[int, ...]) -> Callable[..., None]:
        def launch(*args: Any, **options: Any) -> None:
            on_host = [_on_host(each) if isinstance(each, torch.Tensor) else each for each in args]
            with patch.object(JITFunction, "__call__", lambda inner, *a, **k: InterpretedFunction(inner.fn)(*a, **k)):
                self._kernel[grid](*on_host, **options)
            for output, result in zip(args[self._outputs], on_host[self._outputs], strict=True):
                output.copy_(result)

        return launch


def _on_host(tensor: torch.Tensor) -> torch.Tensor:
    return torch.empty_strided(tensor.shape, tensor.stride()).copy_(tensor.float().cpu())


def prepare() -> None:
    simulated_gpu.install()
    # SGLang's modules have imported this object by name.
    current_platform.__class__ = _Simulated
    # The CPU platform replaces this method with a no-op.
    del torch.Tensor.pin_memory
    # The interpreter's waits would hide missing synchronization in this Triton kernel. SGLang falls back to torch.
    small_copy.try_small_copy = lambda *_: False
    # The same goes for the kernel that frees the slots of a sliding window.
    if hasattr(allocator := swa.SWATokenToKVPoolAllocator, "_free_swa_pages_cuda"):
        allocator._free_swa_pages_cuda = allocator._free_swa_pages_none_cuda
        allocator._warmup_swa_page_free_kernel = lambda _: None
    # SGLang has no fallback for the log-probs of prompts, which an audit may ask for at any time.
    if isinstance(logsumexp._row_logsumexp_kernel, JITFunction):
        logsumexp._row_logsumexp_kernel = _Interpreted(logsumexp._row_logsumexp_kernel, outputs=slice(1, 3))
    # As with CUDA. Without the barrier the scheduler overwrites what a forward pass still reads.
    os.environ["SGLANG_ENABLE_WAR_BARRIER"] = "1"
