"""Memory on a GPU that outlives the process that made it, by CUDA's virtual memory management.

A descriptor keeps such memory. Any process may hold it, also one that does not use the GPU.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable, Sequence
from math import prod
from typing import Any, NamedTuple

import torch

from sglang_kevlar.runtime.processes import persistent_memory

logger = logging.getLogger(__name__)


class Piece(NamedTuple):
    """Memory that this process has mapped."""

    address: int
    size: int


class DeviceMemory:
    """Raises OSError for what CUDA's driver refuses."""

    def __init__(self, device: int) -> None:
        from cuda.bindings import driver

        self._cuda, self._device = driver, device
        self._do(driver.cuInit(0))
        self._kind = driver.CUmemAllocationHandleType.CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR
        self._what = driver.CUmemAllocationProp()
        self._what.type = driver.CUmemAllocationType.CU_MEM_ALLOCATION_TYPE_PINNED
        self._what.location.type = driver.CUmemLocationType.CU_MEM_LOCATION_TYPE_DEVICE
        self._what.location.id = device
        self._what.requestedHandleTypes = self._kind
        least = driver.CUmemAllocationGranularity_flags.CU_MEM_ALLOC_GRANULARITY_MINIMUM
        #: memory is given out in multiples of so many bytes
        self.unit = self._do(driver.cuMemGetAllocationGranularity(self._what, least))

    def allocate(self, size: int) -> tuple[Piece, int]:
        """New memory, and the descriptor that keeps it, which the caller closes."""
        handle = self._do(self._cuda.cuMemCreate(self.rounded(size), self._what, 0))
        try:
            descriptor = self._do(self._cuda.cuMemExportToShareableHandle(handle, self._kind, 0))
            address = self._addresses(size)
            self._map(address, handle, size)
            return Piece(address, size), descriptor
        finally:
            self._do(self._cuda.cuMemRelease(handle))  # the mapping and the descriptor keep the memory

    def adopt(self, descriptor: int, size: int, writes: bool = True) -> Piece:
        """Map what a descriptor keeps. Without ``writes`` an operation that writes there fails, and changes nothing."""
        piece = Piece(self._addresses(size), size)
        try:
            self.place(piece, descriptor, size, writes)
        except OSError:
            self._cuda.cuMemAddressFree(piece.address, self.rounded(size))
            raise
        return piece

    def reserve(self, size: int, descriptor: int) -> Piece:
        """Addresses that have no memory yet, except behind the first slots. Those get the `unit` bytes that
        ``descriptor`` keeps."""
        piece = Piece(self._addresses(size), size)
        for first_slots in self._first_slots(piece):
            self.place(first_slots, descriptor, self.unit)
        return piece

    def fill(self, piece: Piece, descriptor: int) -> None:
        """Map what a descriptor keeps at addresses that were reserved. No operation may use them now."""
        for first_slots in self._first_slots(piece):
            self._do(self._cuda.cuMemUnmap(first_slots.address, self.unit))
        self.place(piece, descriptor, piece.size)

    def _first_slots(self, piece: Piece) -> list[Piece]:
        """The units in which a buffer of the KV pool may begin. SGLang makes K and V as the halves of one tensor."""
        middle = piece.size // 2 // self.unit * self.unit
        offsets = {offset for offset in (0, middle, middle + self.unit) if offset < piece.size}
        return [Piece(piece.address + offset, self.unit) for offset in sorted(offsets)]

    def place(self, piece: Piece, descriptor: int, size: int, writes: bool = True) -> None:
        handle = self._do(self._cuda.cuMemImportFromShareableHandle(descriptor, self._kind))
        try:
            self._map(piece.address, handle, size, writes)
        finally:
            self._do(self._cuda.cuMemRelease(handle))

    def release(self, piece: Piece) -> None:
        """Unmap it. What it holds stays while anybody has the descriptor. No operation may use it any more."""
        room = self.rounded(piece.size)
        self._do(self._cuda.cuMemUnmap(piece.address, room))
        self._do(self._cuda.cuMemAddressFree(piece.address, room))

    def tensor(self, piece: Piece, shape: Sequence[int], kind: torch.dtype) -> torch.Tensor:
        """It does not keep the piece mapped."""
        device = torch.device("cuda", self._device)
        storage = torch._C._construct_storage_from_data_pointer(piece.address, device, piece.size)
        return torch.empty(0, dtype=kind, device=device).set_(storage, 0, tuple(shape))

    def allow(self, piece: Piece, writes: bool = True) -> None:
        """Let operations of this process read there, and write."""
        access, kinds = self._cuda.CUmemAccessDesc(), self._cuda.CUmemAccess_flags
        access.location = self._what.location
        access.flags = kinds.CU_MEM_ACCESS_FLAGS_PROT_READWRITE if writes else kinds.CU_MEM_ACCESS_FLAGS_PROT_READ
        self._do(self._cuda.cuMemSetAccess(piece.address, self.rounded(piece.size), [access], 1))

    def _addresses(self, size: int) -> int:
        return self._do(self._cuda.cuMemAddressReserve(self.rounded(size), self.unit, 0, 0))

    def _map(self, address: int, handle: int, size: int, writes: bool = True) -> None:
        self._do(self._cuda.cuMemMap(address, self.rounded(size), 0, handle, 0))
        try:
            self.allow(Piece(address, size), writes)
        except OSError:  # as between GPUs without peer access; the mapping would keep the other GPU's memory
            self._cuda.cuMemUnmap(address, self.rounded(size))
            raise

    def rounded(self, size: int) -> int:
        return -(-size // self.unit) * self.unit

    def _do(self, result: tuple[Any, ...]) -> int:
        error, *value = result
        if error != self._cuda.CUresult.CUDA_SUCCESS:
            raise OSError(f"CUDA's driver refuses memory for KV: {error}")
        return int(value[0]) if value else 0


class DeviceTensors:
    """Tensors of one rank, which takes them in the same order each time, so that it finds what the last one has left.

    They stay mapped as long as this process lives.
    """

    def __init__(self, keeper: str, name: str, on_new: Callable[[], None]) -> None:
        """``keeper`` has the descriptors (`runtime.processes.persistent_memory`), under names that begin with ``name``.

        ``on_new`` is called before a tensor is made that was not there. What the others hold has to be
        forgotten by then, because the next rank will find them all.
        """
        self._keeper, self._name = keeper, name
        self._memory: DeviceMemory | None = None
        self._on_new = on_new
        #: where each lies
        self.pieces: list[Piece] = []
        #: why nothing of this rank outlives it; empty if it does
        self.problem = ""

    def forget(self) -> None:
        """Begin anew. Nobody may use those any more that were taken, and what an earlier rank has left is freed."""
        self.let_go()
        for piece in self.pieces:
            assert self._memory is not None
            self._memory.release(piece)
        self.pieces = []

    @property
    def allocated_bytes(self) -> int:
        """The GPU memory that these tensors take. The driver rounds each allocation up to its granularity."""
        return 0 if self._memory is None else sum(self._memory.rounded(piece.size) for piece in self.pieces)

    def is_left(self) -> bool:
        """Whether an earlier rank has left tensors, which take memory of the GPU."""
        with contextlib.suppress(OSError):
            if (found := persistent_memory.find(self._keeper, f"{self._name}.0.")) is not None:
                os.close(found[0])
                return True
        return False

    def let_go(self) -> None:
        """The next rank does not find them. Those that were taken stay as they are."""
        with contextlib.suppress(OSError):  # the launcher has ended, and nobody finds anything any more
            persistent_memory.drop(self._keeper, f"{self._name}.")

    def take(self, shape: Sequence[int], kind: torch.dtype) -> torch.Tensor | None:
        """The next one. It is zero, or has what an earlier rank wrote there.

        None if there is a `problem`. Then the caller makes an ordinary tensor."""
        if not self.problem:
            try:
                return self._next(shape, kind)
            except (OSError, ImportError) as error:
                self.problem = str(error)
                logger.warning("Tensors of this rank do not outlive it: %s", error)
                self._on_new()
                self.let_go()
        return None

    def of_other(self, name: str, number: int) -> tuple[int, int]:
        """The descriptor of what the rank with this ``name`` has taken as the one with this number, and its size.

        The caller closes it. Raises FileNotFoundError if there is none, and OSError."""
        if (found := persistent_memory.find(self._keeper, f"{name}.{number}.")) is None:
            raise FileNotFoundError(f"{name} has left nothing")
        return found

    def _next(self, shape: Sequence[int], kind: torch.dtype) -> torch.Tensor:
        memory = self._memory = self._memory or DeviceMemory(torch.cuda.current_device())
        name, size = f"{self._name}.{len(self.pieces)}.", prod(shape) * kind.itemsize
        found = persistent_memory.find(self._keeper, name)
        if found is not None:
            descriptor, had = found
            try:
                if had == size:
                    self.pieces.append(memory.adopt(descriptor, size))
                    return memory.tensor(self.pieces[-1], shape, kind)
            finally:
                os.close(descriptor)
        self._on_new()
        if found is not None:
            persistent_memory.drop(self._keeper, name)  # the new one may need its room
        piece, descriptor = memory.allocate(size)
        try:
            persistent_memory.keep(self._keeper, name, size, descriptor)
        except OSError:
            memory.release(piece)
            raise
        finally:
            os.close(descriptor)
        self.pieces.append(piece)
        return memory.tensor(piece, shape, kind).zero_()
