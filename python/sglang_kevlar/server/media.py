"""Keeps the features of images, video and audio until their request ends.

A worker group consumes the features that it gets. So the frontend keeps them in shared memory, and gives each attempt
of a request new names for the same memory. That copies nothing. A group deletes its names when it has opened them. What
is left is deleted here, with the last reference to a `SharedFile`.

systemd deletes all names when their user logs out (RemoveIPC=). What is kept then stays mapped, and goes to groups by
value.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import functools
import itertools
import os
from array import array
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from hashlib import blake2b, sha256
from typing import Any, TypeAlias

import fastapi
import numpy as np
import torch
from sglang.srt.environ import envs
from sglang.srt.managers.mm_utils import ShmPointerMMData

from sglang_kevlar.core.failure import Failure
from sglang_kevlar.runtime.processes.run_dir import remove_shared_memory
from sglang_kevlar.server.outcome import RequestOutcome
from sglang_kevlar.upstream.adapter import flags_api

DIRECTORY = "/dev/shm"
#: To hash and copy the features of a megapixel takes tens of milliseconds, in which streams would stand still.
THREADS = 2
#: seconds that a client is told to wait when there is no room for its features
RETRY_AFTER = 5
MIB = 1 << 20

#: upstream's `MultimodalProcessorOutput`, and one of its items
Inputs: TypeAlias = Any
Item: TypeAlias = Any


def identify(inputs: Any) -> None:
    """Name each image, video and audio after all that its KV depends on.

    Upstream hashes only the bytes of an item's features. Two images of one colour have the same bytes if they have the
    same number of pixels, whatever their shapes are, and the second one would get the KV of the first. Items that
    upstream or the client has named keep their names. ``inputs`` is upstream's `MultimodalProcessorOutput`, whose
    features have a ``digest``.
    """
    for item in inputs.mm_items:
        if item.pad_value is not None:
            continue
        if envs.SGLANG_MM_SKIP_COMPUTE_HASH.get():
            item.set_pad_value()  # a random one
            continue
        parts = [item.modality.name, item.hash, item.feature, item.precomputed_embeddings, item.model_specific_data]
        digest = sha256()
        _feed(digest, [*parts, _positions(inputs.mrope_positions, item.offsets)])
        item.set_identity(digest.digest())


def _positions(positions: torch.Tensor | None, offsets: list[tuple[int, int]] | None) -> list[torch.Tensor]:
    """Where the item's tokens are, relative to its first one: the frames of a video may follow each other faster."""
    if positions is None or not offsets:
        return []
    first = positions[:, offsets[0][0]].unsqueeze(1)
    return [positions[:, start : end + 1] - first for start, end in offsets]


def _feed(digest: Any, value: Any) -> None:
    """Hash a value so that different values give different bytes."""
    if isinstance(value, torch.Tensor):
        value = value.detach().cpu().contiguous()
        _feed(digest, [str(value.dtype), *value.shape])
        digest.update(value.reshape(-1).view(torch.uint8).numpy().data)
    elif isinstance(value, np.ndarray):
        _feed(digest, [str(value.dtype), *value.shape, value.tobytes()])
    elif hasattr(value, "digest"):
        _feed(digest, [str(value.dtype), *value.shape, value.digest])
    elif isinstance(value, dict):
        _feed(digest, [part for key in sorted(value, key=str) for part in (key, value[key])])
    elif isinstance(value, list | tuple):
        digest.update(b"[%d" % len(value))
        for part in value:
            _feed(digest, part)
    elif isinstance(value, str | bytes | int | float | np.generic | None):
        text = repr(value).encode("utf-8", "backslashreplace")
        digest.update(b"%d:%b" % (len(text), text))
    else:
        # Its text may name an address in memory, and differ each time.
        _feed(digest, type(value).__qualname__)


class SharedFile:
    """A file in shared memory, which is deleted with this object."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.path = f"{DIRECTORY}/{name}"

    def __del__(self) -> None:
        with contextlib.suppress(OSError):  # a group has deleted what it was given
            os.unlink(self.path)


class KeptTensor:
    """Stands for a tensor in the requests that the frontend keeps."""

    def __init__(self, memory: MediaMemory, tensor: torch.Tensor) -> None:
        self.shape, self.dtype, self.size = tensor.shape, tensor.dtype, tensor.nbytes
        self.digest = b""
        self._memory = memory
        self._tensor = tensor
        self._file: SharedFile | None = None

    def __del__(self) -> None:
        self._memory.returned.append(self.size)

    def store(self) -> None:
        """Hash the tensor, and move it to shared memory. If there is little room, it stays where it is."""
        data = self._tensor.detach().contiguous().reshape(-1).view(torch.uint8).numpy().data
        self.digest = blake2b(data, digest_size=32).digest()
        file = SharedFile(self._memory.new_name())
        with contextlib.suppress(OSError, RuntimeError):  # torch raises the second if it cannot map the file
            # Groups need some shared memory, too, to start again. Many containers have 64 MB.
            if 2 * self.size <= _free(DIRECTORY):
                _write(file.path, data)
                mapped = torch.from_file(file.path, size=self.shape.numel(), dtype=self.dtype)
                self._tensor, self._file = mapped.reshape(self.shape), file

    def named(self, item_hash: int | None, files: list[SharedFile]) -> Any:
        """What a group of this host gets. The file that it is given is added to ``files``."""
        if self._file is None:
            return self._tensor
        file = SharedFile(self._memory.new_name())
        try:
            os.link(self._file.path, file.path)
        except OSError:
            return self._tensor
        files.append(file)
        # Upstream's constructor would copy the tensor.
        pointer = ShmPointerMMData.__new__(ShmPointerMMData)
        pointer.shm_name, pointer.precomputed_hash = file.name, item_hash
        pointer.shape, pointer.dtype = self.shape, self.dtype
        pointer.tensor = pointer._shm_handle = pointer._materialization_error = None
        return pointer

    def value(self) -> torch.Tensor:
        """What a group of another host gets."""
        return self._tensor


class MediaMemory:
    """All features that this frontend keeps."""

    def __init__(
        self,
        launch_id: str,
        limit: int,
        transport: str | None = None,
        owner: str = "",
    ) -> None:
        """``limit``: bytes that all requests may have together. ``transport``: upstream's --mm-feature-transport.
        ``owner``: which of several frontends this is."""
        self._limit = limit
        self._transport = transport
        self._used = 0
        #: Sizes of tensors that are gone. Objects end in any thread, and in the middle of anything.
        self.returned: deque[int] = deque()
        self._prefix = f"kevlar-{launch_id}-media{owner}"
        self._numbers = itertools.count()
        self._threads = ThreadPoolExecutor(THREADS, "media")
        # An earlier frontend of this launch may have been killed.
        remove_shared_memory(launch_id, f"-media{owner}")

    @property
    def used(self) -> int:
        while self.returned:
            self._used -= self.returned.popleft()
        return self._used

    def new_name(self) -> str:
        return f"{self._prefix}{next(self._numbers)}"

    async def keep(self, inputs: Inputs, outcome: RequestOutcome | None) -> None:
        """Move the features in ``inputs`` to shared memory, and give each item an identity.

        Raises HTTPException if there is no room.
        """
        if not flags_api.SERVES_MEDIA:
            said = "images, video and audio are served with SGLang 0.5.23 and later, and not with 0.5.21"
            raise _refusal(outcome, Failure(400, said, "invalid"))
        if self._transport not in (None, "cpu"):
            said = f"images, video and audio are not served with --mm-feature-transport {self._transport}"
            raise _refusal(outcome, Failure(400, f"{said}: its memory can be read only once", "invalid"))
        tensors = {id(value): value for item in inputs.mm_items for value in _features(item) if _is_kept(value)}
        size = sum(tensor.nbytes for tensor in tensors.values())
        # A batch is several requests to a group. It would fail each time, however long its client waits in between.
        whole = size + (0 if outcome is None else outcome.media)
        what = f"the features of the request's images, video and audio take {_mib(whole)} MiB"
        if whole > self._limit:
            most = f"all requests together may have {_mib(self._limit)} (--media-memory)"
            raise _refusal(outcome, Failure(400, f"{what}, but {most}", "invalid"))
        if self.used + size > self._limit:
            others = f"those of other requests have {_mib(self.used)} of {_mib(self._limit)} (--media-memory)"
            raise _refusal(outcome, Failure(503, f"{what}, and {others}: try again later", "queue_full", RETRY_AFTER))
        self._used += size
        if outcome is not None:
            outcome.media = whole
        kept = {key: KeptTensor(self, tensor) for key, tensor in tensors.items()}
        # A thread keeps its arguments a moment longer than its caller waits. So it gets a list, which it empties.
        await asyncio.get_running_loop().run_in_executor(self._threads, _store, [(inputs, kept)])


def _refusal(outcome: RequestOutcome | None, failure: Failure) -> fastapi.HTTPException:
    """Upstream may have begun a stream by now. With this outcome, the middleware sends a real error response."""
    if outcome is not None:
        outcome.fail(failure)
    headers = None if failure.retry_after is None else {"Retry-After": str(failure.retry_after)}
    return fastapi.HTTPException(failure.status, failure.message, headers)


def _store(work: list[tuple[Inputs, dict[int, KeptTensor]]]) -> None:
    inputs, kept = work.pop()
    for tensor in kept.values():
        tensor.store()
    for item in inputs.mm_items:
        _exchange(item, lambda value: kept.get(id(value), value))
    identify(inputs)


def for_attempt(inputs: Inputs, by_value: bool) -> tuple[Inputs, list[SharedFile]]:
    """What the next group gets, and the files that it is given, which have to stay until it has opened them."""
    files: list[SharedFile] = []
    inputs = copy.copy(inputs)
    inputs.mm_items = [copy.copy(item) for item in inputs.mm_items]
    for item in inputs.mm_items:
        _exchange(item, functools.partial(_given, item.hash, by_value, files))
    return inputs, files


def _given(item_hash: int | None, by_value: bool, files: list[SharedFile], value: Any) -> Any:
    if not isinstance(value, KeptTensor):
        return value
    return value.value() if by_value else value.named(item_hash, files)


def with_identities(tokens: array[int], inputs: Inputs) -> array[int]:
    """A prompt with the identities of its images in place of their tokens, which are the same for all images."""
    named = inputs.build_padded_input_ids(tokens, inputs.mm_items)
    return tokens if named is None else array("q", named)


def _features(item: Item) -> Iterator[Any]:
    for value in (item.feature, item.precomputed_embeddings):
        if isinstance(value, list | tuple):
            yield from value
        elif value is not None:
            yield value


def _exchange(item: Item, exchange: Callable[[Any], Any]) -> None:
    for name in ("feature", "precomputed_embeddings"):
        value = getattr(item, name)
        if isinstance(value, list | tuple):
            setattr(item, name, type(value)(map(exchange, value)))
        elif value is not None:
            setattr(item, name, exchange(value))


def _is_kept(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.is_cpu and value.nbytes > 0


def _free(directory: str) -> int:
    room = os.statvfs(directory)
    return room.f_bavail * room.f_frsize


def _write(path: str, data: memoryview) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        while data:  # a call writes 2 GiB at most
            data = data[os.write(descriptor, data) :]
    finally:
        os.close(descriptor)


def _mib(size: int) -> int:
    return -(-size // MIB)
