"""Finds the weights of a model in memory, and reads and writes them in pieces.

This covers everything that loading or an update may have produced: parameters, buffers, and tensors that are plain
attributes of modules. A state dict lacks the last kind, in which MLA keeps values derived from its weights (``w_kc``,
``w_vc``).
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from typing import Any, Protocol

import numpy as np
import torch
from sglang.srt.lora.layers import BaseLayerWithLoRA
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import is_traceable_wrapper_subclass

from sglang_kevlar.weights.layout import Region, extent, regions
from sglang_kevlar.weights.protocol import TensorLayout, WeightLayout

#: Bytes read or written at a time. One piece takes a few milliseconds.
PIECE_BYTES = 4 << 20


class NotCopyableError(ValueError):
    """A tensor cannot be copied byte by byte. The message names the tensor."""


class Modules(Protocol):
    """A model, or `LoadedModules`."""

    def named_modules(self) -> Iterable[tuple[str, torch.nn.Module]]: ...


class LoadedModules:
    """A model's modules under the names that they had after loading. LoRA adapters later wrap some of them."""

    def __init__(self, model: torch.nn.Module) -> None:
        self._modules = list(model.named_modules())

    def named_modules(self) -> Iterable[tuple[str, torch.nn.Module]]:
        return self._modules


class WeightMemory:
    """The memory with the weights of one rank.

    Create a new object after anything has changed the models. Only one thread may read or write at a time, and the
    caller has to make sure that nothing changes the weights while they are read, or uses them while they are written.
    """

    def __init__(self, models: Mapping[str, Modules], just_loaded: bool = False) -> None:
        """``models`` are the rank's models, keyed by the names of their runners. Raises NotCopyableError.

        For ``just_loaded`` see `LoadedWeights`.
        """
        storages: dict[tuple[str, int], int] = {}
        self.storages: list[torch.UntypedStorage] = []
        tensors: list[TensorLayout] = []
        numbers: dict[str, float] = {}
        for role, model in models.items():
            for name, value in _state_of(model, f"{role}.", just_loaded):
                if isinstance(value, float):
                    numbers[name] = value
                    continue
                _check(name, value)
                storage = value.untyped_storage()
                number = storages.setdefault((str(value.device), storage.data_ptr()), len(storages))
                if number == len(self.storages):
                    self.storages.append(storage)
                shape, stride, size = tuple(value.shape), tuple(value.stride()), value.element_size()
                tensors.append(
                    TensorLayout(
                        name=name,
                        dtype=str(value.dtype).removeprefix("torch."),
                        shape=shape,
                        stride=stride,
                        storage=number,
                        offset=value.storage_offset() * size,
                        extent=extent(shape, stride, size),
                    )
                )
        self.layout = WeightLayout(tensors, numbers)
        for region in regions(self.layout):
            if region.end > self.storages[region.storage].nbytes():
                raise NotCopyableError(f"storage {region.storage} is smaller than its tensors")
        if any(storage.device.type == "cuda" for storage in self.storages):
            # The streams below would not wait for work on other streams, for example for an update that has just begun.
            torch.cuda.synchronize()
        self._init_staging()

    @classmethod
    def of(cls, layout: WeightLayout, storages: list[torch.UntypedStorage]) -> WeightMemory:
        """Rebuild the object from a known layout and its storages. No weight update may be in progress."""
        memory = cls.__new__(cls)
        memory.layout, memory.storages = layout, storages
        memory._init_staging()
        return memory

    def _init_staging(self) -> None:
        #: Pinned host buffer for copies to and from a GPU. The copies use their own streams, concurrently with forward
        #: passes.
        self._staging: torch.Tensor | None = None
        self._streams: dict[torch.device, torch.cuda.Stream] = {}

    def read(self, piece: Region) -> np.ndarray:
        """The bytes of a piece. They are valid until the next call. On a CPU, they are the weights themselves."""
        memory = self._at(piece)
        if memory.device.type == "cpu":
            return memory.numpy()
        torch.cuda.set_device(memory.device)  # a new thread uses the first GPU otherwise
        staged = self._staged(len(memory))
        with torch.cuda.stream(self._stream(memory.device)):
            staged.copy_(memory, non_blocking=True)
        self._stream(memory.device).synchronize()
        return staged.numpy()

    def write(self, piece: Region, data: memoryview) -> None:
        """Replace the bytes of a piece by ``data``, which must have the same length."""
        memory = self._at(piece)
        if memory.device.type == "cpu":
            np.copyto(memory.numpy(), np.frombuffer(data, dtype=np.uint8))
            return
        torch.cuda.set_device(memory.device)
        staged = self._staged(len(memory))
        np.copyto(staged.numpy(), np.frombuffer(data, dtype=np.uint8))
        with torch.cuda.stream(self._stream(memory.device)):
            memory.copy_(staged, non_blocking=True)
        self._stream(memory.device).synchronize()

    def _at(self, piece: Region) -> torch.Tensor:
        storage = self.storages[piece.storage]
        flat = torch.empty(0, dtype=torch.uint8, device=storage.device)
        return flat.set_(storage, piece.start, (piece.end - piece.start,))

    def _staged(self, size: int) -> torch.Tensor:
        if self._staging is None:
            self._staging = torch.empty(PIECE_BYTES, dtype=torch.uint8, pin_memory=True)
        return self._staging[:size]

    def _stream(self, device: torch.device) -> torch.cuda.Stream:
        if device not in self._streams:
            self._streams[device] = torch.cuda.Stream(device)
        return self._streams[device]


class LoadedWeights:
    """The layout and the storages of a model's weights right after loading.

    An identically constructed model can copy these weights instead of loading. The layout rules out other differences:
    it includes the scalar attributes of modules and parameters, and checksums of the tables that each model computes
    itself, such as rotary embeddings. The model may gain more tensors later.
    """

    def __init__(self, model: torch.nn.Module) -> None:
        """Raises NotCopyableError."""
        memory = WeightMemory({"": model}, just_loaded=True)
        self._layout = memory.layout
        # Weak references, because the model may be dropped or its weights replaced.
        self._storages = [StorageWeakRef(storage) for storage in memory.storages]

    def memory(self) -> WeightMemory:
        """Raises NotCopyableError if the weights have been replaced since loading."""
        found = [torch.UntypedStorage._new_with_weak_ptr(storage.cdata) for storage in self._storages]
        storages = [storage for storage in found if storage is not None]
        if len(storages) < len(found):
            raise NotCopyableError("its weights were replaced after they had been loaded")
        return WeightMemory.of(self._layout, storages)


def tensors_of(model: torch.nn.Module) -> Iterator[torch.Tensor]:
    """The tensors of a freshly loaded model, as `WeightMemory` finds them."""
    for _, value in _state_of(model, "", just_loaded=True):
        if isinstance(value, torch.Tensor):
            yield value


def _state_of(model: Modules, prefix: str, just_loaded: bool) -> Iterator[tuple[str, torch.Tensor | float]]:
    for path, module in model.named_modules():
        before = prefix + (f"{path}." if path else "")
        for tensors in (module._parameters, module._buffers):
            for name, value in tensors.items():
                if value is None:
                    continue
                if just_loaded and name in module._non_persistent_buffers_set:
                    # Only a checksum, because SGLang may later replace this buffer with a longer one.
                    yield before + name, float(zlib.crc32(value.cpu().reshape(-1).view(torch.uint8).numpy()))
                    continue
                yield before + name, value
                if just_loaded:
                    yield from _small_values(f"{before}{name}.", value)
        if just_loaded:
            yield from _small_values(before, module)
        # Other attributes of such a layer belong to LoRA adapters, which each group loads by itself.
        if not isinstance(module, BaseLayerWithLoRA):
            for name, value in vars(module).items():
                yield from _values(before + name, value)


def _small_values(prefix: str, owner: Any) -> Iterator[tuple[str, float]]:
    for name, value in getattr(owner, "__dict__", {}).items():
        # Skip cached properties, which the other model will compute too. `_values` covers the floats of modules.
        if isinstance(value, int) and not isinstance(getattr(type(owner), name, None), cached_property):
            yield prefix + name, float(value)


def _values(name: str, value: Any) -> Iterator[tuple[str, torch.Tensor | float]]:
    if isinstance(value, torch.Tensor | float):
        yield name, value
    elif isinstance(value, list | tuple):
        for index, item in enumerate(value):
            if isinstance(item, torch.Tensor):
                yield f"{name}[{index}]", item


def _check(name: str, tensor: torch.Tensor) -> None:
    if is_traceable_wrapper_subclass(tensor) or tensor.layout is not torch.strided or tensor.is_quantized:
        raise NotCopyableError(f"{name} is a {type(tensor).__name__}, which is not one piece of memory")
    if tensor.device.type not in ("cpu", "cuda"):
        raise NotCopyableError(f"{name} is on device {tensor.device}")
