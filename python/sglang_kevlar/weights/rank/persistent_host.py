"""Weights in persistent host memory, shared by the same rank of all groups on this host.

The first rank loads the model as usual, including packing or quantization, and moves the weights into that memory.
Later ranks build the model without weights, check that its layout matches, and map them. The mapping is copy-on-write:
a rank that updates its weights gets private copies of the changed pages, which no other rank sees.

Each rank verifies the checksums before it maps the weights. If they are corrupt, it loads the model and overwrites
them, which also repairs the ranks that have mapped them already.
"""

from __future__ import annotations

import fcntl
import gc
import glob
import logging
import mmap
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import msgspec
import torch
import xxhash

from sglang_kevlar.core import clock
from sglang_kevlar.runtime.processes import linux
from sglang_kevlar.weights.layout import difference
from sglang_kevlar.weights.protocol import WeightLayout
from sglang_kevlar.weights.rank.memory import PIECE_BYTES, WeightMemory, tensors_of

logger = logging.getLogger(__name__)

#: size of the header before the weights: the length of a `_Head`, and the `_Head`
_HEAD_BYTES = 16 << 20
_LENGTH_BYTES = 8
_UNKNOWN_OWNER = "unknown"
#: how often a waiting rank retries the lock
_LOCK_POLL_INTERVAL_S = 0.05


class _Head(msgspec.Struct, frozen=True):
    #: identifies the model files; empty if the weights are incomplete, and the memory must not be written again
    owner: str
    layout: WeightLayout
    #: the size and the checksum of each storage
    checksums: list[tuple[int, int]] = []


class SharedWeights:
    """The shared weights at one path, which `runtime.processes.persistent_memory` has created."""

    def __init__(self, path: str, lock_timeout_s: float) -> None:
        """``lock_timeout_s``: seconds to wait for another rank that is loading the weights, before loading a private
        copy."""
        self._path = path
        self._lock_timeout_s = lock_timeout_s
        #: the id of the weights that `take` has mapped; empty if it is unknown
        self.mapped_id = ""

    def take(self, owner: str, load: Callable[[], Any], without_weights: Callable[[], Any]) -> tuple[Any, bool]:
        """Returns the loaded model, and whether its weights were mapped instead of loaded.

        ``owner`` identifies the model files; it is empty if unknown, as when the files are gone. ``load`` and
        ``without_weights`` build the model with and without loading, and return the result of SGLang's loader.
        """
        with self._locked() as file:
            if file is None:
                problem = "another rank takes too long to load them"
            elif (head := _head(file)) is None:
                loaded = load()
                _put(file, owner or _UNKNOWN_OWNER, loaded.model)
                return loaded, False
            elif not head.owner:
                problem = "the first rank could not put them into shared memory"
            elif owner and head.owner != owner:
                problem = "the model's files have changed since the others loaded them"
            else:
                corrupt = _corrupt_storages(file, head)
                loaded = load() if corrupt else without_weights()
                try:
                    if corrupt:
                        _repair(file, head, corrupt, loaded.model)
                    _map(file, head.layout, loaded.model)
                    self.mapped_id = "" if head.owner == _UNKNOWN_OWNER else head.owner
                    return loaded, not corrupt
                except (ValueError, OSError) as error:
                    problem = str(error)
                del loaded
        gc.collect()  # modules have reference cycles, so the discarded model is not freed otherwise
        logger.warning("This rank loads a private copy of the weights: %s", problem)
        return load(), False

    def can_map(self, owner: str) -> bool:
        """Whether `take` would map the weights, and so would not call its ``load``."""
        with self._locked() as file:
            head = None if file is None else _head(file)
            if file is None or head is None or not head.owner or owner not in ("", head.owner):
                return False
            return not _corrupt_storages(file, head)

    @contextmanager
    def _locked(self) -> Iterator[int | None]:
        """Lock the file and yield its descriptor, or None on timeout. The kernel unlocks it if the holder crashes."""
        file = os.open(self._path, os.O_RDWR | os.O_CLOEXEC)
        try:
            deadline = clock.monotonic() + self._lock_timeout_s
            while not _lock(file):
                if clock.monotonic() > deadline:
                    yield None
                    return
                time.sleep(_LOCK_POLL_INTERVAL_S)
            yield file
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # each mapping has a duplicate descriptor, which would keep the lock
            os.close(file)


def _lock(file: int) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _put(file: int, owner: str, model: torch.nn.Module) -> None:
    """Move a freshly loaded model's weights into the file, one storage at a time to avoid doubling their memory.

    If that fails, the model still has its weights.
    """
    began = clock.monotonic()
    try:
        memory = WeightMemory({"": model}, just_loaded=True)
        checksums = [(storage.nbytes(), _checksum(storage)) for storage in memory.storages]
        text = msgspec.msgpack.encode(_Head(owner, memory.layout, checksums))
        if len(text) > _HEAD_BYTES - _LENGTH_BYTES:
            raise ValueError("it has too many tensors")
        offsets = _Offsets([storage.nbytes() for storage in memory.storages])
        os.ftruncate(file, offsets.end)
        whole = mmap.mmap(file, offsets.end, access=mmap.ACCESS_COPY)
        tensors = _by_storage(model, memory)
        storages = memory.storages
        del memory
        for number in range(len(storages)):
            _write(file, offsets.begins[number], storages[number])
            _bind(tensors[number], offsets.storage(whole, number))
            storages[number] = torch.UntypedStorage(0)  # the last reference to its old memory
        _write_head(file, text)
    except Exception as error:
        logger.warning("Other ranks cannot share these weights: %s", error)
        # This model may already map some of its weights from the file, so the file must never be written again.
        _write_head(file, msgspec.msgpack.encode(_Head("", WeightLayout([], {}))))
        return
    logger.info(
        "Moved the weights to shared memory for other ranks, %.1f MB in %.2f s.",
        (offsets.end - _HEAD_BYTES) / 1e6,
        clock.monotonic() - began,
    )


def _map(file: int, there: WeightLayout, model: torch.nn.Module) -> None:
    """Map the file's weights into ``model``. Raises ValueError if the layouts differ."""
    began = clock.monotonic()
    memory = WeightMemory({"": model}, just_loaded=True)
    if (reason := difference(there, memory.layout)) is not None:
        raise ValueError(f"their layout differs: {reason}")
    offsets = _Offsets([storage.nbytes() for storage in memory.storages])
    whole = mmap.mmap(file, offsets.end, access=mmap.ACCESS_COPY)
    linux.advise(whole, "MADV_WILLNEED")
    for number, tensors in enumerate(_by_storage(model, memory)):
        _bind(tensors, offsets.storage(whole, number))
    logger.info(
        "Weights are shared with other ranks, %.1f MB in %.2f s.",
        (offsets.end - _HEAD_BYTES) / 1e6,
        clock.monotonic() - began,
    )


def _corrupt_storages(file: int, head: _Head) -> list[int]:
    """The numbers of the storages in the file that do not match their checksums."""
    offsets = _Offsets([size for size, _ in head.checksums])
    whole = mmap.mmap(file, offsets.end, access=mmap.ACCESS_COPY)
    return [n for n, (_, checksum) in enumerate(head.checksums) if _checksum(offsets.storage(whole, n)) != checksum]


def _repair(file: int, head: _Head, corrupt: list[int], model: torch.nn.Module) -> None:
    """Overwrite these storages in the file with those of a freshly loaded model. Raises ValueError."""
    logger.error("The shared weights do not match their checksums, and are loaded again. Check this host's memory")
    storages = WeightMemory({"": model}, just_loaded=True).storages
    if len(storages) != len(head.checksums) or any(
        (storages[number].nbytes(), _checksum(storages[number])) != head.checksums[number] for number in corrupt
    ):
        raise ValueError("the shared weights are corrupt, and the model's files do not have the original ones")
    offsets = _Offsets([size for size, _ in head.checksums])
    for number in corrupt:
        _write(file, offsets.begins[number], storages[number])


def _checksum(storage: torch.UntypedStorage) -> int:
    return xxhash.xxh3_64_intdigest(_bytes_of(storage))


def _bytes_of(storage: torch.UntypedStorage) -> memoryview:
    return memoryview(torch.empty(0, dtype=torch.uint8).set_(storage).numpy())


class _Offsets:
    """The offset of each storage in the file."""

    def __init__(self, sizes: list[int]) -> None:
        self._sizes = sizes
        self.begins: list[int] = []
        self.end = _HEAD_BYTES
        for size in sizes:
            self.begins.append(self.end)
            self.end += -(-size // mmap.ALLOCATIONGRANULARITY) * mmap.ALLOCATIONGRANULARITY

    def storage(self, whole: mmap.mmap, number: int) -> torch.UntypedStorage:
        if not self._sizes[number]:
            return torch.UntypedStorage(0)
        piece = torch.frombuffer(whole, dtype=torch.uint8, offset=self.begins[number], count=self._sizes[number])
        return piece.untyped_storage()


def _head(file: int) -> _Head | None:
    """The file's header, or None if the weights are missing or incomplete."""
    length = int.from_bytes(os.pread(file, _LENGTH_BYTES, 0), "little")
    return msgspec.msgpack.decode(os.pread(file, length, _LENGTH_BYTES), type=_Head) if length else None


def _write_head(file: int, text: bytes) -> None:
    os.pwrite(file, text, _LENGTH_BYTES)
    os.pwrite(file, len(text).to_bytes(_LENGTH_BYTES, "little"), 0)  # last, because this makes the weights valid


def _by_storage(model: torch.nn.Module, memory: WeightMemory) -> list[list[torch.Tensor]]:
    """The tensors of the model that lie in each storage of ``memory``."""
    numbers = {storage.data_ptr(): number for number, storage in enumerate(memory.storages)}
    found: list[list[torch.Tensor]] = [[] for _ in memory.storages]
    for tensor in tensors_of(model):
        found[numbers[tensor.untyped_storage().data_ptr()]].append(tensor)
    return found


def _write(file: int, begin: int, storage: torch.UntypedStorage) -> None:
    if not storage.nbytes():
        return
    data = _bytes_of(storage)
    for at in range(0, len(data), PIECE_BYTES):
        piece = data[at : at + PIECE_BYTES]
        if os.pwrite(file, piece, begin + at) < len(piece):
            raise OSError("out of memory")


def _bind(tensors: list[torch.Tensor], storage: torch.UntypedStorage) -> None:
    with torch.no_grad():
        for tensor in tensors:
            place = tensor.storage_offset(), tensor.shape, tensor.stride()
            tensor.data = torch.empty(0, dtype=tensor.dtype).set_(storage, *place)


def numa_nodes() -> int:
    """The number of NUMA nodes. Reading weights from the local node is several times as fast as from another."""
    return max(1, len(glob.glob("/sys/devices/system/node/node[0-9]*")))
