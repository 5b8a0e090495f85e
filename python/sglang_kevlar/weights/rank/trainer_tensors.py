"""Tensors that a trainer has broadcast, in shared memory that all ranks of this host read.

A helper process has received them from the trainer. A rank passes them to SGLang instead of receiving them itself.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Sequence
from typing import Any

import torch

from sglang_kevlar.config.plan import Paths
from sglang_kevlar.weights.trainer_protocol import Broadcast

#: Each tensor begins at a multiple of this many bytes, unless the tensors are flattened into one.
_ALIGNMENT = 64


class TensorPlaces:
    """The offset of each tensor in the shared memory."""

    def __init__(self, broadcast: Broadcast) -> None:
        """Raises ValueError for an invalid dtype or shape."""
        self._places: list[tuple[int, int, torch.dtype, Sequence[int]]] = []
        end = 0
        for name, shape in zip(broadcast.dtypes, broadcast.shapes, strict=False):
            dtype = getattr(torch, name, None)
            if not isinstance(dtype, torch.dtype) or any(size < 0 for size in shape):
                raise ValueError(f"there is no tensor of type {name} and shape {list(shape)}")
            begin = end if broadcast.flattened else -(-end // _ALIGNMENT) * _ALIGNMENT
            end = begin + torch.Size(shape).numel() * dtype.itemsize
            self._places.append((begin, end, dtype, shape))
        #: in bytes; at least 1, because an empty file cannot be mapped
        self.size = max(1, end)

    def map(self, path: str, access: int) -> torch.Tensor:
        """The whole memory as a byte tensor. The mapping lasts as long as a tensor uses it."""
        with open(path, "r+b") as file:
            return torch.frombuffer(mmap.mmap(file.fileno(), self.size, access=access), dtype=torch.uint8)

    def tensors(self, whole: torch.Tensor) -> list[torch.Tensor]:
        return [whole[begin:end].view(dtype).view(shape) for begin, end, dtype, shape in self._places]


def install(paths: Paths) -> None:
    from sglang.srt.model_executor.model_runner_components.weight_updater import WeightUpdater

    receive = WeightUpdater.receive_weights_from_distributed

    def receive_weights_from_distributed(
        self: Any, *, names: Any, dtypes: Any, shapes: Any, group_name: str, load_format: str | None = None
    ) -> Any:
        path = paths.received(group_name)
        if not os.path.exists(path):  # this rank itself is in the process group
            more = {"group_name": group_name, "load_format": load_format}
            return receive(self, names=names, dtypes=dtypes, shapes=shapes, **more)
        places = TensorPlaces(Broadcast.of(names, dtypes, shapes, load_format))
        tensors = places.tensors(places.map(path, mmap.ACCESS_COPY))
        return [(name, tensor.to(self.device)) for name, tensor in zip(names, tensors, strict=False)]

    WeightUpdater.receive_weights_from_distributed = receive_weights_from_distributed
