"""Has upstream make its KV pool in memory that outlives this process, and as large as the last one."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from math import prod
from typing import Any

import numpy as np
import torch
from torch.overrides import TorchFunctionMode

from sglang_kevlar.kv.persistent.memory import PoolMemory
from sglang_kevlar.worker.kv_pools import is_plain_pool as is_plain_pool
from sglang_kevlar.worker.kv_pools import plain_pool_classes

_FACTORIES = (torch.zeros, torch.empty)

#: the least of each number, over all ranks of the group
Least = Callable[[np.ndarray], np.ndarray]


def buffers_of(pool: Any) -> list[torch.Tensor]:
    """Those of which each slot has a row."""
    from sglang.srt.mem_cache.memory_pool import MLATokenToKVPool

    if isinstance(pool, MLATokenToKVPool):
        return list(pool.kv_buffer)
    return [*pool.k_buffer, *pool.v_buffer]


#: makes a tensor of this shape and kind, or None if it is to be made as ever
Take = Callable[[Sequence[int], torch.dtype], torch.Tensor | None]


class TensorsBy(TorchFunctionMode):
    """New tensors lie in kept memory. They are not cleared, because an earlier rank may have left its KV there."""

    def __init__(self, take: Take, device: str, default: str = "cpu") -> None:
        """``device``: where they lie. Tensors for other devices are made as ever. ``default``: where those belong for
        which no device is named."""
        super().__init__()
        self._default = default
        self._take = take
        self._device = device

    def __torch_function__(
        self, function: Any, types: Sequence[type], args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = dict(kwargs or {})
        if function not in _FACTORIES or torch.device(kwargs.get("device") or self._default).type != self._device:
            return function(*args, **kwargs)
        like = function(*args, **{**kwargs, "device": "meta"})
        made = self._take(like.shape, like.dtype) if like.numel() else None
        return function(*args, **kwargs) if made is None else made


def in_file(memory: PoolMemory) -> Take:
    """Tensors of a CPU."""

    def take(shape: Sequence[int], kind: torch.dtype) -> torch.Tensor:
        piece = memory.take(prod(shape) * kind.itemsize, f"{tuple(shape)} {kind}")
        return torch.frombuffer(piece, dtype=kind).view(*shape)

    return take


#: How many bytes a pool may have. It is told how many the last one had, or 0, how many were measured now, and how many
#: GiB were free before the weights were loaded.
Size = Callable[[int, int, float], int]


def as_before(before: int, measured: int, free_before_load: float) -> int:
    return before or measured


@contextmanager
def pools_in(
    memory: PoolMemory, least: Least, take: Take, device: str = "cpu", size: Size = as_before
) -> Iterator[None]:
    """While upstream's scheduler is made. ``least`` is called when the ranks have their communicators.

    ``take`` makes the pool's tensors on the ``device``.
    """

    def in_memory(create: Callable[[Any], None]) -> Callable[[Any], None]:
        def create_buffers(pool: Any) -> None:
            with TensorsBy(take, device):
                create(pool)

        return create_buffers

    with ExitStack() as stack:
        for pool in plain_pool_classes():
            stack.enter_context(_replaced(pool, "_create_buffers", in_memory))
        stack.enter_context(sized_as_before(memory, least, size))
        yield


@contextmanager
def sized_as_before(memory: PoolMemory, least: Least, size: Size = as_before) -> Iterator[None]:
    """The same for a pool that lies elsewhere: ``memory`` only tells how large the last rank's pool was."""
    from sglang.srt.mem_cache.kv_cache_configurator import KVCacheConfigurator

    def told(profile: Callable[[Any, float], int]) -> Callable[[Any, float], int]:
        def available_bytes(configurator: Any, free_before_load: float) -> int:
            # The last rank's pool is still there, and would be counted as memory that others use.
            before = int(least(np.array([memory.budget]))[0])
            try:
                measured = profile(configurator, free_before_load)
            except ValueError:
                if not before:
                    raise
                measured = before
            budget = memory.budget = size(before, measured, free_before_load)
            return budget

        return available_bytes

    with _replaced(KVCacheConfigurator, "_profile_available_bytes", told):
        yield


@contextmanager
def _replaced(owner: type, name: str, make: Callable[[Any], Any]) -> Iterator[None]:
    original = getattr(owner, name)
    setattr(owner, name, make(original))
    try:
        yield
    finally:
        setattr(owner, name, original)
