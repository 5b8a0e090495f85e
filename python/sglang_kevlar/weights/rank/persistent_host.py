"""Weights in memory that outlives the ranks, and that all ranks of this host with one number map.

The first rank loads the model as ever, packed for speed or quantised, and puts the weights there. The next one makes
the model without weights, checks that it is laid out as the first one, and maps them. The mapping is private: a rank
that changes its weights later gets its own copy of what it changes, and nobody else sees that.
"""

from __future__ import annotations

import fcntl
import gc
import logging
import mmap
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import msgspec
import torch

from sglang_kevlar.weights.layout import difference
from sglang_kevlar.weights.protocol import WeightLayout
from sglang_kevlar.weights.rank.memory import PIECE_BYTES, WeightMemory, tensors_of

logger = logging.getLogger(__name__)

#: bytes in front of the weights: the length of a `_Head`, and the `_Head`
_HEAD_BYTES = 16 << 20
_LENGTH_BYTES = 8
#: seconds between two tries to get the lock
_LOOK = 0.05


class _Head(msgspec.Struct, frozen=True):
    #: of which files these weights are; empty if they are not whole, and nobody may put others there
    owner: str
    layout: WeightLayout


class SharedWeights:
    """The memory at one path. `runtime.processes.persistent_memory` has made it."""

    def __init__(self, path: str, patience: float) -> None:
        """``patience``: so many seconds another rank has to put its weights there. Then this one loads its own."""
        self._path = path
        self._patience = patience

    def take(self, owner: str, load: Callable[[], Any], without_weights: Callable[[], Any]) -> tuple[Any, bool]:
        """The loaded model, and whether its weights were there.

        ``owner`` says whose weights these are; empty if nobody knows, as when the files are gone.
        The other arguments make what upstream's loader returns.
        """
        with self._locked() as file:
            if file is None:
                problem = "another rank takes too long to load them"
            elif (head := _head(file)) is None:
                loaded = load()
                _put(file, owner or "unknown", loaded.model)
                return loaded, False
            elif not head.owner:
                problem = "the first rank could not put them into shared memory"
            elif owner and head.owner != owner:
                problem = "the model's files have changed since the others loaded them"
            else:
                loaded = without_weights()
                try:
                    _map(file, head.layout, loaded.model)
                    return loaded, True
                except (ValueError, OSError) as error:
                    problem = str(error)
                del loaded
        gc.collect()  # modules refer to each other, so what was made in vain is not free by itself
        logger.warning("This rank has the weights for itself alone: %s", problem)
        return load(), False

    @contextmanager
    def _locked(self) -> Iterator[int | None]:
        """Alone with the file; None if another rank is, for too long. The kernel takes the lock from a holder that
        dies."""
        file = os.open(self._path, os.O_RDWR | os.O_CLOEXEC)
        try:
            deadline = time.monotonic() + self._patience
            while not _lock(file):
                if time.monotonic() > deadline:
                    yield None
                    return
                time.sleep(_LOOK)
            yield file
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # or each mapping would hold it, which has a duplicate of the descriptor
            os.close(file)


def _lock(file: int) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _put(file: int, owner: str, model: torch.nn.Module) -> None:
    """Move the weights of a model that was just loaded into the file, piece by piece, so that they never take their
    memory twice. If that fails, the model has its weights all the same."""
    began = time.monotonic()
    try:
        memory = WeightMemory({"": model}, just_loaded=True)
        text = msgspec.msgpack.encode(_Head(owner, memory.layout))
        if len(text) > _HEAD_BYTES - _LENGTH_BYTES:
            raise ValueError("it has too many tensors")
        places = _Places([storage.nbytes() for storage in memory.storages])
        os.ftruncate(file, places.end)
        whole = mmap.mmap(file, places.end, access=mmap.ACCESS_COPY)
        tensors = _by_storage(model, memory)
        storages = memory.storages
        del memory
        for number in range(len(storages)):
            _write(file, places.begins[number], storages[number])
            _bind(tensors[number], places.storage(whole, number))
            storages[number] = torch.UntypedStorage(0)  # the last reference to its old memory
        _write_head(file, text)
    except Exception as error:
        logger.warning("Other ranks cannot share these weights: %s", error)
        # This model may have some of them there already, so nobody may write there again.
        _write_head(file, msgspec.msgpack.encode(_Head("", WeightLayout([], {}))))
        return
    logger.info(
        "Other ranks share these weights, %.1f MB in %.2f s.",
        (places.end - _HEAD_BYTES) / 1e6,
        time.monotonic() - began,
    )


def _map(file: int, there: WeightLayout, model: torch.nn.Module) -> None:
    """Raises ValueError if the model is not the one whose weights are there."""
    began = time.monotonic()
    memory = WeightMemory({"": model}, just_loaded=True)
    if (reason := difference(there, memory.layout)) is not None:
        raise ValueError(f"they are laid out otherwise: {reason}")
    places = _Places([storage.nbytes() for storage in memory.storages])
    whole = mmap.mmap(file, places.end, access=mmap.ACCESS_COPY)
    whole.madvise(mmap.MADV_WILLNEED)
    for number, tensors in enumerate(_by_storage(model, memory)):
        _bind(tensors, places.storage(whole, number))
    logger.info(
        "Weights are shared with other ranks, %.1f MB in %.2f s.",
        (places.end - _HEAD_BYTES) / 1e6,
        time.monotonic() - began,
    )


class _Places:
    """Where each storage lies in the file."""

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
    """None if no weights are there, or not all."""
    length = int.from_bytes(os.pread(file, _LENGTH_BYTES, 0), "little")
    return msgspec.msgpack.decode(os.pread(file, length, _LENGTH_BYTES), type=_Head) if length else None


def _write_head(file: int, text: bytes) -> None:
    os.pwrite(file, text, _LENGTH_BYTES)
    os.pwrite(file, len(text).to_bytes(_LENGTH_BYTES, "little"), 0)  # last, because it makes the weights count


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
    data = memoryview(torch.empty(0, dtype=torch.uint8).set_(storage).numpy())
    for at in range(0, len(data), PIECE_BYTES):
        piece = data[at : at + PIECE_BYTES]
        if os.pwrite(file, piece, begin + at) < len(piece):
            raise OSError("there is no more memory")


def _bind(tensors: list[torch.Tensor], storage: torch.UntypedStorage) -> None:
    with torch.no_grad():
        for tensor in tensors:
            place = tensor.storage_offset(), tensor.shape, tensor.stride()
            tensor.data = torch.empty(0, dtype=tensor.dtype).set_(storage, *place)


def numa_nodes() -> int:
    """How many there are. Weights are read from the own one several times as fast as from another one."""
    try:
        nodes = os.listdir("/sys/devices/system/node")
    except OSError:
        return 1
    return max(1, sum(name.removeprefix("node").isdecimal() for name in nodes))
