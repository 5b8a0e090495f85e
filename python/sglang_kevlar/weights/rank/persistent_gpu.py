"""Weights on a GPU that outlive their rank, so that the next one need not load them.

The large tensors of a model are made in memory that outlives this process, and loading fills them. The next rank makes
the same model over the same memory. It loads nothing if each tensor has the checksum that this rank has noted
(`weights.rank.gpu_manifest`). So what a process that went wild has changed since then is loaded again.

An update writes to the same memory. It begins by taking the note away, and when the frontend has named the new weights,
they are noted under that name. A rank that waits maps the same memory, and so it has the new weights, too.
"""

from __future__ import annotations

import gc
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import msgspec
import torch
from sglang.srt.model_loader import loader as upstream

from sglang_kevlar.core.weights_name import AT_START, CHANGING, WeightsName
from sglang_kevlar.kv.persistent.allocation import TensorsBy
from sglang_kevlar.kv.persistent.device_memory import DeviceTensors
from sglang_kevlar.kv.persistent.standby_memory import BorrowedTensors, StandbyUnavailableError
from sglang_kevlar.weights.layout import difference
from sglang_kevlar.weights.protocol import WeightLayout
from sglang_kevlar.weights.rank import gpu_manifest
from sglang_kevlar.weights.rank.memory import LoadedModules, WeightMemory

logger = logging.getLogger(__name__)

#: Smaller tensors are kept on the host, because memory on a GPU is given out in pieces of 2 MiB.
_LARGE = 1 << 20
#: bytes that all smaller ones may have together
_MOST_SMALL = 512 << 20
#: so many words are added up in one go
_WORDS = 1 << 24
#: Seconds after the last change of the weights in which more may come. Then their checksums are computed once for all.
_QUIET = 0.5


class _Head(msgspec.Struct, frozen=True):
    #: of which files the weights were that this memory had first
    owner: str
    name: WeightsName
    layout: WeightLayout
    #: of each storage: the checksum, or all bytes if it is not in kept memory
    content: list[int | bytes]


class _Model:
    """Where the weights of a model lie that was just loaded."""

    def __init__(self, model: torch.nn.Module) -> None:
        self._modules = LoadedModules(model)
        self.memory = WeightMemory({"": self._modules}, just_loaded=True)

    def what_moved(self) -> str | None:
        """The name of a tensor that lies elsewhere now, or of a number beside the tensors that has changed."""
        now = WeightMemory({"": self._modules})
        before, after = _places(self.memory), _places(now)
        numbers = self.memory.layout.numbers
        changed = (name for name, value in now.layout.numbers.items() if numbers.get(name, value) != value)
        return next((name for name, place in before.items() if after.get(name) != place), next(changed, None))


class PersistentGpuWeights:
    """Of one rank."""

    def __init__(self, path: str, keeper: str, name: str) -> None:
        """``path``: memory of the host that outlives this process. ``keeper``, ``name``: as for `DeviceTensors`."""
        self._path = path
        self._place = keeper, name
        self._tensors = DeviceTensors(*self._place, on_new=self._disown)
        self._owner = ""
        #: None if no other rank can find the weights
        self._model: _Model | None = None
        #: the name under which others find them; empty if they do not
        self.name = CHANGING
        #: what the frontend calls the weights that are there, and since when
        self._told, self._told_at = CHANGING, 0.0

    def borrow(self) -> None:
        """Another rank uses them while this one is made."""
        self._tensors = BorrowedTensors(*self._place, on_new=self._disown, readable=True)

    def go_on(self) -> None:
        """The other rank is gone. Raises RuntimeError if it has not left the weights whole."""
        if not isinstance(self._tensors, BorrowedTensors) or self._model is None:
            return
        if (head := self._read()) is None:
            raise RuntimeError("the last rank ended while its weights changed")
        problem = None if head.name == self.name else self._model.what_moved()
        if problem := problem or _fill(self._model.memory, head, checked=True):
            raise RuntimeError(f"the weights that the last rank has left cannot be used: {problem}")
        self.name = self._told = head.name
        self._tensors.go_on()

    def take(self, owner: str, load: Callable[[], Any], without_weights: Callable[[], Any]) -> tuple[Any, bool]:
        """The loaded model, and whether its weights were there. The arguments are those of `SharedWeights.take`."""
        were_left = self._tensors.is_left()
        loaded, were_there = self._take_model(owner, load, without_weights)
        if were_left:
            # SGLang sizes the KV pool by the memory that was free before loading, when these weights took theirs.
            loaded.loader.preloaded_weights_bytes = self._tensors.allocated_bytes
        return loaded, were_there

    def _take_model(self, owner: str, load: Callable[[], Any], without_weights: Callable[[], Any]) -> tuple[Any, bool]:
        head, self._owner = self._read(), owner
        if isinstance(self._tensors, BorrowedTensors):
            return self._take_borrowed(head, without_weights), True
        if head is not None and head.name == AT_START and owner and head.owner == owner:
            began = time.monotonic()
            with self._holds_new_models():
                loaded = without_weights()
            self._model = _Model(loaded.model)
            if (problem := _fill(self._model.memory, head, checked=True)) is None:
                logger.info("Weights were there already, found in %.2f s.", time.monotonic() - began)
                self.name = self._told = AT_START
                return loaded, True
            logger.warning("The weights that were there already are not used: %s", problem)
            self._model = None
            del loaded
            gc.collect()  # modules refer to each other
        self._disown()
        self._tensors.forget()
        with self._holds_new_models():
            loaded = load()
        if not self._tensors.problem:
            try:
                self._model = _Model(loaded.model)
                self._write(AT_START)
            except (ValueError, OSError) as error:
                self.give_up(str(error))
        return loaded, False

    def _take_borrowed(self, head: _Head | None, without_weights: Callable[[], Any]) -> Any:
        if head is None:
            raise StandbyUnavailableError("the weights that serve are just being changed")
        if head.name == AT_START and self._owner and head.owner != self._owner:
            raise StandbyUnavailableError("the weights that serve are not those of the model's files")
        with self._holds_new_models():
            loaded = without_weights()
        self._model, self.name = _Model(loaded.model), head.name
        # They may change until this rank goes on, so their checksums are compared then.
        if (problem := _fill(self._model.memory, head, checked=False)) is not None:
            raise StandbyUnavailableError(f"the weights that serve cannot be used: {problem}")
        return loaded

    @contextmanager
    def _holds_new_models(self) -> Iterator[None]:
        make = upstream._initialize_model

        def make_there(*args: Any, **kwargs: Any) -> Any:
            with TensorsBy(self._take, "cuda", default="cuda"):
                return make(*args, **kwargs)

        upstream._initialize_model = make_there
        try:
            yield
        finally:
            upstream._initialize_model = make

    def _take(self, shape: Sequence[int], kind: torch.dtype) -> torch.Tensor | None:
        return self._tensors.take(shape, kind) if torch.Size(shape).numel() * kind.itemsize >= _LARGE else None

    # -- when they change

    def change(self) -> None:
        """To be called before anything writes to the weights. Nobody finds them until `follow` names the new ones."""
        if self._model is not None:
            gpu_manifest.hide(self._path)
            self.name = self._told = CHANGING

    def follow(self, name: WeightsName) -> None:
        """The frontend has named the weights that are there now. The name is empty while they change."""
        if self._model is not None and name != self._told:
            self.change()
            self._told, self._told_at = name, time.monotonic()

    @property
    def are_due(self) -> bool:
        """Whether `keep` is to be called, once nothing writes to the weights."""
        return self.name != self._told and time.monotonic() - self._told_at >= _QUIET

    def keep(self) -> None:
        """The next rank finds the weights that are there now."""
        assert self._model is not None
        began = time.monotonic()
        try:
            if (moved := self._model.what_moved()) is not None:
                raise ValueError(f"{moved} is not where it was")
            self._write(self._told)
        except (ValueError, OSError, torch.OutOfMemoryError) as error:
            self.give_up(str(error))
        else:
            logger.info("The next rank finds the changed weights, which were read in %.2f s.", time.monotonic() - began)

    def give_up(self, reason: str) -> None:
        """No other rank finds these weights any more."""
        logger.info("The next rank loads its weights anew: %s", reason)
        self._model, self.name, self._told = None, CHANGING, CHANGING
        self._disown()
        self._tensors.let_go()

    # -- what is noted of them

    def _write(self, name: WeightsName) -> None:
        """Raises ValueError if they do not lie where another rank would find them."""
        assert self._model is not None
        kept = {piece.address for piece in self._tensors.pieces}
        storages = self._model.memory.storages
        small = [storage.nbytes() for storage in storages if storage.data_ptr() not in kept]
        if len(small) + len(kept) > len(storages) or sum(small) > _MOST_SMALL:
            raise ValueError("loading has put other tensors in the place of some")
        content = [_sum(each) if each.data_ptr() in kept else _bytes(each) for each in storages]
        head = _Head(self._owner, name, self._model.memory.layout, content)
        gpu_manifest.write(self._path, name, msgspec.msgpack.encode(head))
        self.name = self._told = name

    def _read(self) -> _Head | None:
        text = gpu_manifest.read(self._path)
        try:
            return None if text is None else msgspec.msgpack.decode(text, type=_Head)
        except msgspec.DecodeError:
            return None  # another rank is just writing it

    def _disown(self) -> None:
        gpu_manifest.remove(self._path)


def _fill(memory: WeightMemory, head: _Head, checked: bool) -> str | None:
    """Complete the weights, of which the large ones are there. Returns why they cannot be used.

    ``checked``: the large ones are compared, too."""
    if (reason := difference(head.layout, memory.layout)) is not None:
        return f"they are laid out otherwise: {reason}"
    for storage, content in zip(memory.storages, head.content, strict=True):
        if isinstance(content, bytes):
            if content:
                _flat(storage).copy_(torch.frombuffer(bytearray(content), dtype=torch.uint8))
        elif checked and _sum(storage) != content:
            return "something else has changed them"
    return None


def _places(memory: WeightMemory) -> dict[str, tuple[object, ...]]:
    """Where each tensor lies."""
    addresses = [storage.data_ptr() for storage in memory.storages]
    return {
        each.name: (addresses[each.storage], each.offset, each.dtype, each.shape, each.stride)
        for each in memory.layout.tensors
    }


def _flat(storage: torch.UntypedStorage) -> torch.Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)


def _bytes(storage: torch.UntypedStorage) -> bytes:
    return _flat(storage).cpu().numpy().tobytes()


def _sum(storage: torch.UntypedStorage) -> int:
    """Each word counts by its place, so that words which have changed places are noticed."""
    flat = _flat(storage)
    words = flat[: len(flat) // 4 * 4].view(torch.int32)
    places = torch.arange(1, min(len(words), _WORDS) + 1, device=flat.device)
    total = flat[len(words) * 4 :].sum(dtype=torch.int64)
    for part in words.split(_WORDS):
        total = total * 31 + (part * places[: len(part)]).sum()
    return int(total)
