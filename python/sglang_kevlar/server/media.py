"""Retains multimodal features (images, video, audio) until their request ends, so that it can fail over.

The frontend holds each feature tensor in a memfd, which the ranks of its host map for each attempt, without a copy
(`upstream.media_features`). Nothing is kept in /dev/shm: a replica needs that space to restart, while requests pile up.
A memfd is closed with its `RetainedTensor`, so a crash leaks nothing.

A request waits for memory before it is preprocessed, while only its much smaller body exists. The size of its features
is unknown until then, so it may have to wait once more afterwards.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import functools
import itertools
import math
import os
import resource
import weakref
from array import array
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from hashlib import blake2b, sha256
from typing import Any, TypeAlias

import fastapi
import numpy as np
import torch
from sglang.srt.environ import envs
from sglang.srt.managers.mm_utils import ShmPointerMMData

from sglang_kevlar.core import clock
from sglang_kevlar.core.failure import RETRY_AFTER_S, Failure
from sglang_kevlar.core.group_source import CannotSendError
from sglang_kevlar.runtime.processes import linux
from sglang_kevlar.server.media_queue import MediaQueue
from sglang_kevlar.server.outcome import RequestOutcome
from sglang_kevlar.server.preprocessing import Preprocessing, PreprocessingTimeoutError
from sglang_kevlar.server.thread_pools import replace_stuck_threads
from sglang_kevlar.upstream import media_features
from sglang_kevlar.upstream.adapter import frontend_api

#: the share of this process's file descriptors that features may take; connections need the others
DESCRIPTOR_SHARE = 0.25
#: Hashing and copying the features of one megapixel takes tens of milliseconds, which would stall all streams.
THREADS = 2
#: bounds the features that exist outside the budget, when requests are much larger than the last ones
MAX_PREPROCESSING = 16
#: how long memory must have been held by no running request before the budget is exceeded (`MediaMemory._is_stuck`)
STUCK_S = 1.0
MIB = 1 << 20

_UNMATCHED_PLACEHOLDER = (
    "the model's processor found no image, video or audio clip for a placeholder in the prompt: remove the model's "
    "placeholder tokens from the text, or attach one item for each"
)

#: SGLang's `MultimodalProcessorOutput`, and one of its items
Inputs: TypeAlias = Any
Item: TypeAlias = Any


def identify(inputs: Any) -> None:
    """Give each multimodal item an identity that covers everything its KV depends on.

    SGLang hashes only the bytes of an item's features. Two images of one colour with the same number of pixels have the
    same bytes whatever their shapes, and the second would get the KV of the first. An identity set by SGLang or the
    client is preserved. ``inputs`` is SGLang's `MultimodalProcessorOutput`, whose features have a ``digest``.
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
    """The positions of the item's tokens relative to its first token. They vary with the frame rate of a video."""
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
        # The repr may contain a memory address, and so differ each time.
        _feed(digest, type(value).__qualname__)


class SharedFile:
    """A memfd, which is closed with this object."""

    def __init__(self, name: str, descriptor: int) -> None:
        self.name = name
        self.descriptor = descriptor

    def __del__(self) -> None:
        os.close(self.descriptor)


class RetainedTensor:
    """Replaces a feature tensor in the frontend's retained copy of a request."""

    def __init__(self, memory: MediaMemory, tensor: torch.Tensor) -> None:
        self.shape, self.dtype, self.size = tensor.shape, tensor.dtype, tensor.nbytes
        self.digest = b""
        self._memory = memory
        #: the value to send to a remote group
        self.tensor = tensor
        self._file: SharedFile | None = None

    def __del__(self) -> None:
        self._memory.returned.append(self.size)

    def store(self) -> None:
        """Hash the tensor and move it to a memfd. Without one, the tensor stays in private memory."""
        data = self.tensor.detach().contiguous().reshape(-1).view(torch.uint8).numpy().data
        self.digest = blake2b(data, digest_size=32).digest()
        with contextlib.suppress(OSError, RuntimeError):  # torch raises the second if it cannot map the file
            file = self._memory.new_file()
            if file is None:
                return
            _write(file.descriptor, data)
            mapped = torch.from_file(f"/proc/self/fd/{file.descriptor}", size=self.shape.numel(), dtype=self.dtype)
            self.tensor = mapped.reshape(self.shape)
            self._file = file

    def for_local_group(self, item_hash: int | None) -> Any:
        """The value to send to a group of this host. It is valid as long as this object exists."""
        if self._file is None:
            return self.tensor
        # SGLang's constructor would copy the tensor.
        pointer = ShmPointerMMData.__new__(ShmPointerMMData)
        pointer.shm_name = media_features.address_of(self._file.descriptor, self._file.name)
        pointer.precomputed_hash = item_hash
        pointer.shape, pointer.dtype = self.shape, self.dtype
        pointer.tensor = pointer._shm_handle = pointer._materialization_error = None
        return pointer


class MediaMemory:
    """Accounts for all features that this frontend retains."""

    def __init__(
        self,
        launch_id: str,
        limit: int,
        transport: str | None = None,
        owner: str = "",
        has_requests: Callable[[], bool] = lambda: True,
        sheds: Callable[[float, int], bool] = lambda priority, others: False,
        waiting_timeout_s: float = 0.0,
        any_serves: Callable[[], bool] = lambda: True,
    ) -> None:
        """``limit``: budget for all requests together, in bytes. ``transport``: SGLang's --mm-feature-transport.
        ``owner``: distinguishes the frontends of one launch. ``has_requests``: whether any request in flight has
        features. ``sheds``, ``waiting_timeout_s``, ``any_serves``: see `MediaQueue`."""
        # While requests are being preprocessed, the others may wait only for the CPU, which SGLang does not limit.
        self.queue = MediaQueue(
            lambda *waiting: not self._preprocessing.active and sheds(*waiting), waiting_timeout_s, any_serves
        )
        self._has_requests = has_requests
        self._in_use_at = 0.0
        #: the requests that are being preprocessed or stored now
        self._preprocessing = Preprocessing()
        #: the bytes that each of them is expected to need
        self._expected = limit // 4
        self._limit = limit
        self._transport = transport
        self._used = 0
        #: Sizes of freed tensors, not yet subtracted. A queue, because finalizers run in any thread at any time.
        self.returned: deque[int] = deque()
        self._prefix = f"kevlar-{launch_id}-media{owner}"
        self._numbers = itertools.count()
        self._threads = ThreadPoolExecutor(THREADS, "media")
        replace_stuck_threads(self._threads)
        self._files: weakref.WeakSet[SharedFile] = weakref.WeakSet()
        self._has_memfds = linux.has_memfds()

    @property
    def used(self) -> int:
        while self.returned:
            self._used -= self.returned.popleft()
        return self._used

    def new_file(self) -> SharedFile | None:
        """An empty memfd. None if the host has none, or features have their share of descriptors. Raises OSError."""
        max_files = DESCRIPTOR_SHARE * resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        if not self._has_memfds or len(self._files) >= max_files:
            return None
        name = f"{self._prefix}{next(self._numbers)}"
        file = SharedFile(name, linux.memory_file(name))
        self._files.add(file)
        return file

    @contextlib.asynccontextmanager
    async def preprocessing(self, outcome: RequestOutcome | None, priority: float) -> AsyncIterator[None]:
        """Wait for free memory. Preprocess a request in this context, and `keep` its features right after it.

        Raises HTTPException if too many requests wait, this one takes too long, or it has too many placeholders.
        """
        await self._wait(outcome, priority, self._may_preprocess)
        try:
            async with self._working(outcome):
                yield
        except RuntimeError as error:
            # Transformers takes an item for each placeholder with `next`.
            if isinstance(error.__cause__, StopIteration):
                raise _refusal(outcome, Failure(400, _UNMATCHED_PLACEHOLDER, "invalid")) from error
            raise

    @contextlib.asynccontextmanager
    async def _working(self, outcome: RequestOutcome | None) -> AsyncIterator[None]:
        try:
            async with self._preprocessing.running():
                yield
        except PreprocessingTimeoutError as error:
            raise _refusal(outcome, error.failure) from error
        finally:
            self._in_use_at = clock.monotonic()

    def _may_preprocess(self) -> bool:
        active = self._preprocessing.active
        is_free = self.used + active * self._expected < self._limit
        return is_free and active < MAX_PREPROCESSING

    async def _wait(self, outcome: RequestOutcome | None, priority: float, fits: Callable[[], bool]) -> None:
        if not self.queue:
            self._in_use_at = clock.monotonic()
        failure = await self.queue.wait(outcome, priority, lambda: fits() or self._is_stuck())
        if failure is None and self.used >= 2 * self._limit:
            why = "other requests hold all --media-memory: try again later"
            failure = Failure(503, why, "queue_full", RETRY_AFTER_S)
        if failure is not None:
            raise _refusal(outcome, failure)

    def _is_stuck(self) -> bool:
        """Whether waiting frees nothing. SGLang holds a batch's features while its next prompt waits, so batches would
        wait for each other forever. The oldest one then exceeds the budget, which it can at most double."""
        if self._preprocessing.active or self._has_requests():
            self._in_use_at = clock.monotonic()
        return clock.monotonic() - self._in_use_at > STUCK_S

    async def keep(self, inputs: Inputs, outcome: RequestOutcome | None) -> None:
        """Move the features in ``inputs`` to shared memory, and give each item an identity.

        Waits until they fit into the budget. Raises HTTPException if they never can.
        """
        if self._transport not in (None, "cpu"):
            message = f"images, video and audio are not served with --mm-feature-transport {self._transport}"
            raise _refusal(outcome, Failure(400, f"{message}: its memory can be read only once", "invalid"))
        tensors = {id(value): value for item in inputs.mm_items for value in _features(item) if _should_retain(value)}
        size = sum(tensor.nbytes for tensor in tensors.values())
        # Count the whole batch: if it exceeds the budget by itself, no retry can succeed.
        whole = size + (0 if outcome is None else outcome.media)
        if whole > self._limit:
            what = f"the features of the request's images, video and audio take {_mib(whole)} MiB"
            budget = f"all requests together may have {_mib(self._limit)} (--media-memory)"
            raise _refusal(outcome, Failure(400, f"{what}, but {budget}", "invalid"))
        if outcome is not None:
            outcome.media = whole
        self._expected = max(size, self._expected // 2)
        await self._wait(outcome, math.inf, lambda: self.used + size <= self._limit)
        self._used += size
        retained = {key: RetainedTensor(self, tensor) for key, tensor in tensors.items()}
        async with self._working(outcome):
            # A thread holds its arguments slightly longer than its caller waits, so it gets a list that it empties.
            await asyncio.get_running_loop().run_in_executor(self._threads, _store, [(inputs, retained)])


def _refusal(outcome: RequestOutcome | None, failure: Failure) -> fastapi.HTTPException:
    """SGLang may have started a stream by now. Failing the outcome makes the middleware send a real error response."""
    if outcome is not None:
        outcome.fail(failure)
    headers = None if failure.retry_after is None else {"Retry-After": str(failure.retry_after)}
    return fastapi.HTTPException(failure.status, failure.message, headers)


def _store(work: list[tuple[Inputs, dict[int, RetainedTensor]]]) -> None:
    inputs, retained = work.pop()
    for tensor in retained.values():
        tensor.store()
    for item in inputs.mm_items:
        _exchange(item, lambda value: retained.get(id(value), value))
    identify(inputs)


def for_attempt(inputs: Inputs, by_value: bool) -> Inputs:
    """The inputs for the next attempt. The retained ``inputs`` must exist until the group has opened them.

    ``by_value``: for a group on another host. Raises CannotSendError.
    """
    inputs = copy.copy(inputs)
    inputs.mm_items = [copy.copy(item) for item in inputs.mm_items]
    for item in inputs.mm_items:
        _exchange(item, functools.partial(_given, item.hash, by_value))
    try:
        return inputs if by_value else frontend_api.encoded_media(inputs)
    except TypeError as error:
        raise CannotSendError(f"SGLang cannot send its images, video or audio to a scheduler: {error}") from error


def _given(item_hash: int | None, by_value: bool, value: Any) -> Any:
    if not isinstance(value, RetainedTensor):
        return value
    return value.tensor if by_value else value.for_local_group(item_hash)


def with_identities(tokens: array[int], inputs: Inputs) -> array[int]:
    """The prompt with each image's identity in place of its placeholder tokens, which are the same for all images."""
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


def _should_retain(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.is_cpu and value.nbytes > 0


def _write(descriptor: int, data: memoryview) -> None:
    with open(descriptor, "wb", closefd=False) as file:
        file.write(data)


def _mib(size: int) -> int:
    return -(-size // MIB)
