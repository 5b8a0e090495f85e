"""Lets the ranks of a worker group agree on numbers. Every rank concerned must make the same call in the same step."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import numpy as np
import torch
from sglang.srt.runtime_context import get_parallel

T = TypeVar("T")
#: the element-wise minimum over some ranks, such as `min_over_ranks`
Least = Callable[[np.ndarray], np.ndarray]


def min_over_ranks(numbers: np.ndarray) -> np.ndarray:
    """The element-wise minimum over all ranks of the worker group."""
    parallel = get_parallel()
    return _all_reduce_min(numbers, parallel.world_group, parallel.tp_size * parallel.pp_size)


def min_over_dp_rank(numbers: np.ndarray) -> np.ndarray:
    """The element-wise minimum over all ranks that have the same requests: with DP attention, those of one DP rank."""
    parallel = get_parallel()
    if parallel.attn_dp_size == 1:
        return min_over_ranks(numbers)
    return _all_reduce_min(numbers, parallel.attn_tp_group, parallel.attn_tp_size)


def gather_from_ranks(value: T) -> list[T]:
    """The value of each rank of the worker group."""
    parallel = get_parallel()
    values = [value] * (parallel.tp_size * parallel.pp_size)
    if len(values) > 1:
        torch.distributed.all_gather_object(values, value, group=parallel.world_group.cpu_group)
    return values


def _all_reduce_min(numbers: np.ndarray, group: Any, ranks: int) -> np.ndarray:
    if ranks == 1:
        return numbers
    result = torch.from_numpy(numbers.copy())
    torch.distributed.all_reduce(result, op=torch.distributed.ReduceOp.MIN, group=group.cpu_group)
    return result.numpy()
