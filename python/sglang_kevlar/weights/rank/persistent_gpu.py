"""Persistent GPU weights: they outlive their rank, so that its successor need not load them.

A model's large tensors are allocated in persistent GPU memory, and loading fills them. The successor builds the same
model over the same memory, and skips loading if each tensor matches its checksum in the manifest
(`weights.rank.gpu_manifest`). So weights that a faulty process has corrupted are loaded again.

A weight update writes to the same memory. It first invalidates the manifest, which is rewritten once the frontend has
named the new weights. A warm standby maps the same memory, so it has the new weights too.
"""

from __future__ import annotations

import gc
import logging
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from unittest.mock import patch

import msgspec
import torch
from sglang.srt.model_loader import loader as upstream

from sglang_kevlar.core import clock
from sglang_kevlar.core.weights_name import AT_START, CHANGING, PRELOADED, WeightsName
from sglang_kevlar.kv.persistent.allocation import TensorsBy
from sglang_kevlar.kv.persistent.device_memory import DeviceTensors, Piece
from sglang_kevlar.kv.persistent.standby_memory import BorrowedTensors
from sglang_kevlar.weights.layout import difference
from sglang_kevlar.weights.protocol import WeightLayout
from sglang_kevlar.weights.rank import gpu_manifest
from sglang_kevlar.weights.rank.memory import LoadedModules, WeightMemory
from sglang_kevlar.worker.interfaces import StandbyUnavailableError

logger = logging.getLogger(__name__)

#: Smaller tensors are saved in host memory, because GPU memory is allocated in units of 2 MiB.
_MIN_LARGE_BYTES = 1 << 20
#: limit for all smaller tensors together
_MAX_SMALL_TOTAL_BYTES = 512 << 20
#: 32-bit words summed at a time
_CHECKSUM_CHUNK_WORDS = 1 << 24
#: Checksums are computed only after this long without a change, so that a series of updates needs one computation.
_DEBOUNCE_S = 0.5


class _Manifest(msgspec.Struct, frozen=True):
    #: identifies the model files that were first loaded into this memory
    owner: str
    name: WeightsName
    layout: WeightLayout
    #: for each storage: its checksum, or all its bytes if it is not in persistent memory
    content: list[int | bytes]


class _Model:
    """The location of a model's weights right after loading."""

    def __init__(self, model: torch.nn.Module) -> None:
        self._modules = LoadedModules(model)
        self.memory = WeightMemory({"": self._modules}, just_loaded=True)

    def first_change(self) -> str | None:
        """The name of a tensor that has moved or of a scalar that has changed since loading, if there is one."""
        now = WeightMemory({"": self._modules})
        before, after = _locations(self.memory), _locations(now)
        numbers = self.memory.layout.numbers
        changed = (name for name, value in now.layout.numbers.items() if numbers.get(name, value) != value)
        return next((name for name, place in before.items() if after.get(name) != place), next(changed, None))


class PersistentGpuWeights:
    """The persistent GPU weights of one rank."""

    def __init__(self, path: str, keeper: str, name: str) -> None:
        """``path`` is persistent host memory for the manifest. For ``keeper`` and ``name`` see `DeviceTensors`."""
        self._path = path
        self._place = keeper, name
        self._tensors = DeviceTensors(*self._place, on_new=self._disown)
        self._owner = ""
        #: None if the weights are not persistent
        self._model: _Model | None = None
        #: the weights' name in the manifest; empty while there is no valid manifest
        self.name = CHANGING
        #: the frontend's name for the current weights, and when it arrived
        self._announced, self._announced_at = CHANGING, 0.0
        #: one for each persistent tensor; None unless the model is being loaded
        self._finalizers: list[weakref.finalize[..., torch.UntypedStorage]] | None = None

    def borrow(self) -> None:
        """Start as a warm standby: the serving rank still uses the weights while this rank initializes."""
        self._tensors = BorrowedTensors(*self._place, on_new=self._disown, readable=True)

    def promote(self) -> None:
        """Take over the weights on promotion. Raises RuntimeError if the previous rank did not leave them intact."""
        if not isinstance(self._tensors, BorrowedTensors) or self._model is None:
            return
        if (manifest := self._read()) is None:
            raise RuntimeError("the previous rank exited during a weight update")
        problem = None if manifest.name == self.name else self._model.first_change()
        if problem := problem or _fill(self._model.memory, manifest, checked=True):
            raise RuntimeError(f"the previous rank's weights cannot be used: {problem}")
        self.name = self._announced = manifest.name
        self._tensors.promote()

    @property
    def is_borrowed(self) -> bool:
        return isinstance(self._tensors, BorrowedTensors)

    @property
    def mapped_id(self) -> str:
        """See `SharedWeights.mapped_id`."""
        manifest = self._read()
        return "" if manifest is None else manifest.owner

    def take(self, owner: str, load: Callable[[], Any], without_weights: Callable[[], Any]) -> tuple[Any, bool]:
        """Returns the loaded model, and whether its weights were restored. For the arguments see
        `SharedWeights.take`."""
        were_left = self._tensors.is_left()
        loaded, were_restored = self._take_model(owner, load, without_weights)
        return self._accounted(loaded, were_left), were_restored

    def take_preloaded(self, owner: str, load: Callable[[], Any]) -> Any:
        """Like `take`, if ``load`` reads the files of an update (`weights.rank.preload`)."""
        were_left, self._owner = self._tensors.is_left(), owner
        return self._accounted(self._load_into_memory(load, PRELOADED), were_left)

    def _accounted(self, loaded: Any, were_left: bool) -> Any:
        if were_left:
            # SGLang sizes the KV pool by the free memory before loading, which these weights had already reduced.
            loaded.loader.preloaded_weights_bytes = self._tensors.allocated_bytes
        return loaded

    def _take_model(self, owner: str, load: Callable[[], Any], without_weights: Callable[[], Any]) -> tuple[Any, bool]:
        manifest, self._owner = self._read(), owner
        if isinstance(self._tensors, BorrowedTensors):
            return self._take_borrowed(manifest, without_weights), True
        if manifest is not None and manifest.name == AT_START and owner and manifest.owner == owner:
            began = clock.monotonic()
            with self._persistent_allocation():
                loaded = without_weights()
            self._model = _Model(loaded.model)
            if (problem := _fill(self._model.memory, manifest, checked=True)) is None:
                logger.info("Restored the weights from persistent GPU memory in %.2f s.", clock.monotonic() - began)
                self.name = self._announced = AT_START
                return loaded, True
            logger.warning("Cannot use the persistent GPU weights; loading the model instead: %s", problem)
            self._model = None
            del loaded
            gc.collect()  # modules refer to each other
        return self._load_into_memory(load, AT_START), False

    def _load_into_memory(self, load: Callable[[], Any], name: WeightsName) -> Any:
        self._disown()
        self._tensors.forget()
        with self._persistent_allocation(), self._freeing_replaced_tensors():
            loaded = load()
        if not self._tensors.problem:
            try:
                self._model = _Model(loaded.model)
                self._write(name)
            except (ValueError, OSError) as error:
                self.give_up(str(error))
        return loaded

    def _take_borrowed(self, manifest: _Manifest | None, without_weights: Callable[[], Any]) -> Any:
        if manifest is None:
            raise StandbyUnavailableError("the serving rank's weights are being updated")
        if manifest.name == AT_START and self._owner and manifest.owner != self._owner:
            raise StandbyUnavailableError("the serving rank's weights do not match the model's files")
        with self._persistent_allocation():
            loaded = without_weights()
        self._model, self.name = _Model(loaded.model), manifest.name
        # The weights may change until this rank is promoted, so their checksums are verified then.
        if (problem := _fill(self._model.memory, manifest, checked=False)) is not None:
            raise StandbyUnavailableError(f"the serving rank's weights cannot be used: {problem}")
        return loaded

    def _persistent_allocation(self) -> AbstractContextManager[object]:
        make = upstream._initialize_model

        def make_persistent(*args: Any, **kwargs: Any) -> Any:
            with TensorsBy(self._take, "cuda", default="cuda"):
                return make(*args, **kwargs)

        return patch.object(upstream, "_initialize_model", make_persistent)

    def _take(self, shape: Sequence[int], kind: torch.dtype) -> torch.Tensor | None:
        is_large = torch.Size(shape).numel() * kind.itemsize >= _MIN_LARGE_BYTES
        tensor = self._tensors.take(shape, kind) if is_large else None
        if tensor is not None and self._finalizers is not None:
            self._finalizers.append(weakref.finalize(tensor.untyped_storage(), self._free, self._tensors.pieces[-1]))
        return tensor

    @contextmanager
    def _freeing_replaced_tensors(self) -> Iterator[None]:
        """SGLang replaces some tensors after loading them, such as FP4 experts. A GPU has no capacity for both, so each
        original is freed as soon as SGLang drops it, as torch would do."""
        self._finalizers = []
        try:
            yield
        finally:
            for finalizer in self._finalizers:
                finalizer.detach()
            self._finalizers = None

    def _free(self, piece: Piece) -> None:
        if not self._tensors.problem:
            self._tensors.problem = "SGLang replaces some of their tensors after loading"
            self.give_up(self._tensors.problem)
        torch.cuda.synchronize()  # a kernel may still be reading the original
        self._tensors.release(piece)

    # -- weight updates

    def change(self) -> None:
        """Invalidate the manifest until `follow` names the new weights. Call this before any write to the weights."""
        if self._model is not None:
            gpu_manifest.hide(self._path)
            self.name = self._announced = CHANGING

    def follow(self, name: WeightsName) -> None:
        """Record the frontend's name for the current weights. The name is empty during an update."""
        if self._model is not None and name != self._announced:
            self.change()
            self._announced, self._announced_at = name, clock.monotonic()

    @property
    def are_outdated(self) -> bool:
        """Whether the manifest is that of other weights."""
        return self.name != self._announced

    @property
    def are_due(self) -> bool:
        """Whether `keep` should be called as soon as nothing writes to the weights."""
        return self.are_outdated and clock.monotonic() - self._announced_at >= _DEBOUNCE_S

    def keep(self) -> None:
        """Write the manifest for the current weights, so that the next rank can restore them."""
        assert self._model is not None
        began = clock.monotonic()
        try:
            if (moved := self._model.first_change()) is not None:
                raise ValueError(f"{moved} has moved or changed since loading")
            self._write(self._announced)
        except (ValueError, OSError, torch.OutOfMemoryError) as error:
            self.give_up(str(error))
        else:
            logger.info("Persisted the updated weights; their checksums took %.2f s.", clock.monotonic() - began)

    def give_up(self, reason: str) -> None:
        """Stop persisting the weights: the next rank will load its own."""
        logger.info("GPU weights are not persistent; a restarted rank will load them again: %s", reason)
        self._model, self.name, self._announced = None, CHANGING, CHANGING
        self._disown()
        self._tensors.let_go()

    # -- the manifest

    def _write(self, name: WeightsName) -> None:
        """Write the manifest. Raises ValueError if the weights are not where the next rank would find them."""
        assert self._model is not None
        persistent = {piece.address for piece in self._tensors.pieces}
        storages = self._model.memory.storages
        small = [storage.nbytes() for storage in storages if storage.data_ptr() not in persistent]
        if len(small) + len(persistent) > len(storages) or sum(small) > _MAX_SMALL_TOTAL_BYTES:
            raise ValueError("loading has replaced some of the persistent tensors")
        content = [_checksum(each) if each.data_ptr() in persistent else _bytes(each) for each in storages]
        manifest = _Manifest(self._owner, name, self._model.memory.layout, content)
        gpu_manifest.write(self._path, name, msgspec.msgpack.encode(manifest))
        self.name = self._announced = name

    def _read(self) -> _Manifest | None:
        text = gpu_manifest.read(self._path)
        try:
            return None if text is None else msgspec.msgpack.decode(text, type=_Manifest)
        except msgspec.DecodeError:
            return None  # another rank is writing the manifest

    def _disown(self) -> None:
        gpu_manifest.remove(self._path)


def _fill(memory: WeightMemory, manifest: _Manifest, checked: bool) -> str | None:
    """Restore the small tensors from the manifest. Returns why the weights are unusable, or None.

    With ``checked``, the checksums of the large tensors are verified too.
    """
    if (reason := difference(manifest.layout, memory.layout)) is not None:
        return f"their layout differs: {reason}"
    for storage, content in zip(memory.storages, manifest.content, strict=True):
        if isinstance(content, bytes):
            if content:
                _flat(storage).copy_(torch.frombuffer(bytearray(content), dtype=torch.uint8))
        elif checked and _checksum(storage) != content:
            return "they do not match their checksums"
    return None


def _locations(memory: WeightMemory) -> dict[str, tuple[object, ...]]:
    """The address and the layout of each tensor, by name."""
    addresses = [storage.data_ptr() for storage in memory.storages]
    return {
        each.name: (addresses[each.storage], each.offset, each.dtype, each.shape, each.stride)
        for each in memory.layout.tensors
    }


def _flat(storage: torch.UntypedStorage) -> torch.Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)


def _bytes(storage: torch.UntypedStorage) -> bytes:
    return _flat(storage).cpu().numpy().tobytes()


def _checksum(storage: torch.UntypedStorage) -> int:
    """A checksum that weights each word by its position, so that swapped words are detected."""
    flat = _flat(storage)
    words = flat[: len(flat) // 4 * 4].view(torch.int32)
    places = torch.arange(1, min(len(words), _CHECKSUM_CHUNK_WORDS) + 1, device=flat.device)
    total = flat[len(words) * 4 :].sum(dtype=torch.int64)
    for chunk in words.split(_CHECKSUM_CHUNK_WORDS):
        total = total * 31 + (chunk * places[: len(chunk)]).sum()
    return int(total)
