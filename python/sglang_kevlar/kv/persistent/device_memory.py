"""GPU memory that outlives the process that allocated it, through CUDA's virtual memory management (VMM).

An open file descriptor keeps the memory alive. Any process may hold the descriptor, even one that does not use CUDA.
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
    """Allocates and maps shareable memory on one GPU. CUDA driver errors are raised as OSError."""

    def __init__(self, device: int) -> None:
        from cuda.bindings import driver

        self._cuda, self._device = driver, device
        self._checked(driver.cuInit(0))
        self._handle_type = driver.CUmemAllocationHandleType.CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR
        self._properties = driver.CUmemAllocationProp()
        self._properties.type = driver.CUmemAllocationType.CU_MEM_ALLOCATION_TYPE_PINNED
        self._properties.location.type = driver.CUmemLocationType.CU_MEM_LOCATION_TYPE_DEVICE
        self._properties.location.id = device
        self._properties.requestedHandleTypes = self._handle_type
        minimum = driver.CUmemAllocationGranularity_flags.CU_MEM_ALLOC_GRANULARITY_MINIMUM
        #: allocation granularity in bytes
        self.unit = self._checked(driver.cuMemGetAllocationGranularity(self._properties, minimum))

    def allocate(self, size: int) -> tuple[Piece, int]:
        """Allocate and map memory. Also returns its file descriptor, which the caller must close."""
        handle = self._checked(self._cuda.cuMemCreate(self.rounded(size), self._properties, 0))
        try:
            descriptor = self._checked(self._cuda.cuMemExportToShareableHandle(handle, self._handle_type, 0))
            address = self._reserve_addresses(size)
            self._map(address, handle, size)
            return Piece(address, size), descriptor
        finally:
            self._checked(self._cuda.cuMemRelease(handle))  # the mapping and the descriptor keep the memory

    def adopt(self, descriptor: int, size: int, writes: bool = True) -> Piece:
        """Map the memory behind a descriptor. Without ``writes`` the mapping is read-only: a write fails."""
        piece = Piece(self._reserve_addresses(size), size)
        try:
            self.place(piece, descriptor, size, writes)
        except OSError:
            self._cuda.cuMemAddressFree(piece.address, self.rounded(size))
            raise
        return piece

    def reserve(self, size: int, descriptor: int) -> Piece:
        """Reserve an address range in which only the first slots are backed, by the `unit` bytes of ``descriptor``."""
        piece = Piece(self._reserve_addresses(size), size)
        for first_slots in self._first_slots(piece):
            self.place(first_slots, descriptor, self.unit)
        return piece

    def fill(self, piece: Piece, descriptor: int) -> None:
        """Back a reserved range with the memory behind ``descriptor``. No GPU operation may be using the range."""
        for first_slots in self._first_slots(piece):
            self._checked(self._cuda.cuMemUnmap(first_slots.address, self.unit))
        self.place(piece, descriptor, piece.size)

    def _first_slots(self, piece: Piece) -> list[Piece]:
        """The units in which a buffer of the KV pool may begin. SGLang allocates K and V as halves of one tensor."""
        middle = piece.size // 2 // self.unit * self.unit
        offsets = {offset for offset in (0, middle, middle + self.unit) if offset < piece.size}
        return [Piece(piece.address + offset, self.unit) for offset in sorted(offsets)]

    def place(self, piece: Piece, descriptor: int, size: int, writes: bool = True) -> None:
        handle = self._checked(self._cuda.cuMemImportFromShareableHandle(descriptor, self._handle_type))
        try:
            self._map(piece.address, handle, size, writes)
        finally:
            self._checked(self._cuda.cuMemRelease(handle))

    def release(self, piece: Piece) -> None:
        """Unmap a piece that no operation uses any more. Its content survives while any process holds the
        descriptor."""
        rounded_size = self.rounded(piece.size)
        self._checked(self._cuda.cuMemUnmap(piece.address, rounded_size))
        self._checked(self._cuda.cuMemAddressFree(piece.address, rounded_size))

    def tensor(self, piece: Piece, shape: Sequence[int], kind: torch.dtype) -> torch.Tensor:
        """A tensor view of the piece. The view does not keep the piece mapped."""
        device = torch.device("cuda", self._device)
        storage = torch._C._construct_storage_from_data_pointer(piece.address, device, piece.size)
        return torch.empty(0, dtype=kind, device=device).set_(storage, 0, tuple(shape))

    def allow(self, piece: Piece, writes: bool = True) -> None:
        """Grant this process read access to the piece, and write access if ``writes``."""
        access, kinds = self._cuda.CUmemAccessDesc(), self._cuda.CUmemAccess_flags
        access.location = self._properties.location
        access.flags = kinds.CU_MEM_ACCESS_FLAGS_PROT_READWRITE if writes else kinds.CU_MEM_ACCESS_FLAGS_PROT_READ
        self._checked(self._cuda.cuMemSetAccess(piece.address, self.rounded(piece.size), [access], 1))

    def _reserve_addresses(self, size: int) -> int:
        return self._checked(self._cuda.cuMemAddressReserve(self.rounded(size), self.unit, 0, 0))

    def _map(self, address: int, handle: int, size: int, writes: bool = True) -> None:
        self._checked(self._cuda.cuMemMap(address, self.rounded(size), 0, handle, 0))
        try:
            self.allow(Piece(address, size), writes)
        except OSError:  # the mapping would pin the memory
            self._cuda.cuMemUnmap(address, self.rounded(size))
            raise

    def rounded(self, size: int) -> int:
        return -(-size // self.unit) * self.unit

    def _checked(self, result: tuple[Any, ...]) -> int:
        error, *value = result
        if error != self._cuda.CUresult.CUDA_SUCCESS:
            raise OSError(f"a CUDA driver call for persistent GPU memory failed: {error}")
        return int(value[0]) if value else 0


class DeviceTensors:
    """The persistent GPU tensors of one rank.

    Every rank requests its tensors in the same order, and so finds those of its predecessor. They stay mapped for the
    life of the process.
    """

    def __init__(self, keeper: str, name: str, on_new: Callable[[], None]) -> None:
        """``keeper`` holds the descriptors (`runtime.processes.persistent_memory`), under names with prefix ``name``.

        ``on_new`` is called before a tensor is allocated that the predecessor did not leave. The callback must
        invalidate the content of the other tensors, because the next rank will find a complete set.
        """
        self._keeper, self._name = keeper, name
        self._memory: DeviceMemory | None = None
        self._on_new = on_new
        #: the mapping of each tensor, in the order of `take`
        self.pieces: list[Piece] = []
        #: why the tensors are not persistent; empty if they are
        self.problem = ""

    def forget(self) -> None:
        """Free all tensors, including the predecessor's. Tensors returned by `take` must not be used afterwards."""
        self.let_go()
        for piece in [*self.pieces]:
            self.release(piece)

    def release(self, piece: Piece) -> None:
        """Unmap one tensor that no operation uses any more. After `let_go`, that frees its memory."""
        assert self._memory is not None
        self.pieces.remove(piece)
        self._memory.release(piece)

    @property
    def allocated_bytes(self) -> int:
        """The GPU memory that these tensors take. The driver rounds each allocation up to its granularity."""
        return 0 if self._memory is None else sum(self._memory.rounded(piece.size) for piece in self.pieces)

    def is_left(self) -> bool:
        """Whether a predecessor has left tensors, which occupy GPU memory."""
        with contextlib.suppress(OSError):
            if (found := persistent_memory.find(self._keeper, f"{self._name}.0.")) is not None:
                os.close(found[0])
                return True
        return False

    def let_go(self) -> None:
        """Stop persisting the tensors: the next rank will not find them. This process can still use them."""
        with contextlib.suppress(OSError):  # the launcher has exited, so its descriptors are closed anyway
            persistent_memory.drop(self._keeper, f"{self._name}.")

    def take(self, shape: Sequence[int], kind: torch.dtype) -> torch.Tensor | None:
        """The next tensor, either zeroed or with the predecessor's content.

        Returns None if there is a `problem`; the caller then allocates an ordinary tensor.
        """
        if not self.problem:
            try:
                return self._next(shape, kind)
            except (OSError, ImportError) as error:
                self.problem = str(error)
                logger.warning("GPU tensors of this rank will not survive a restart: %s", error)
                self._on_new()
                self.let_go()
        return None

    def _next(self, shape: Sequence[int], kind: torch.dtype) -> torch.Tensor:
        memory = self._memory = self._memory or DeviceMemory(torch.cuda.current_device())
        name, size = f"{self._name}.{len(self.pieces)}.", prod(shape) * kind.itemsize
        found = persistent_memory.find(self._keeper, name)
        if found is not None:
            descriptor, found_size = found
            try:
                if found_size == size:
                    self.pieces.append(memory.adopt(descriptor, size))
                    return memory.tensor(self.pieces[-1], shape, kind)
            finally:
                os.close(descriptor)
        self._on_new()
        if found is not None:
            persistent_memory.drop(self._keeper, name)  # the new tensor may need that memory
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
