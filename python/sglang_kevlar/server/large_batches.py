"""Keeps the event loop responsive during a request with very many prompts, or a very large ``n``.

SGLang prepares all sub-requests of a batch in one event loop iteration. With 100,000 sub-requests that takes seconds,
in which no other stream gets a token. These methods call SGLang's for a few sub-requests at a time.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import os
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Sequence
from functools import partial
from typing import Any

from sglang.srt.managers.io_struct import GenerateReqInput

from sglang_kevlar.core.loop_budget import PerIterationLimiter
from sglang_kevlar.upstream.adapter import frontend_api

#: Limit on the sub-requests of one HTTP request: prompts times `n`. Each takes about 10 KB and 0.3 ms.
MAX_SUB_REQUESTS = 100_000
#: how many sub-requests are prepared, started or ended in one event loop iteration
CHUNK_SIZE = 128
#: how many prompts of one batch are prepared concurrently, where SGLang does not process them sequentially
MAX_CONCURRENT_PROMPTS = 16

#: paces the cleanup of sub-requests that end together
endings = PerIterationLimiter(CHUNK_SIZE)
#: paces tokenizing, sending and output handling for all sub-requests, at 0.3 ms each
_limiter = PerIterationLimiter(16)

#: attribute of a request whose states exist already
_BEGUN = "_kevlar_begun"

_preparing: contextvars.ContextVar[asyncio.Semaphore | None] = contextvars.ContextVar("preparing", default=None)


def batch_shape(request: Any) -> tuple[int, int]:
    """The number of prompts and ``n`` of a request that SGLang has not normalized yet.

    A malformed value counts as 1.
    """
    prompts = request.text or request.input_ids or request.input_embeds
    parameters = request.sampling_params
    if isinstance(parameters, list):
        parameters = parameters[0] if parameters else None
    samples = parameters.get("n") if isinstance(parameters, dict) else None
    return (
        len(prompts) if isinstance(prompts, list) and not _is_single_prompt(prompts) else 1,
        samples if isinstance(samples, int) and samples > 1 else 1,
    )


def _is_single_prompt(prompt: list[Any]) -> bool:
    """Whether a list is one prompt, of token ids or embeddings, and not a list of prompts."""
    first = prompt[0]
    return isinstance(first, int) or (isinstance(first, list) and bool(first) and isinstance(first[0], float))


def check_sub_request_count(request: Any) -> None:
    """Raise ValueError if the request has too many sub-requests. Call before SGLang normalizes the request."""
    prompts, samples = batch_shape(request)
    if prompts * samples > MAX_SUB_REQUESTS:
        raise ValueError(
            f"the request has {prompts} prompts and asks for {samples} samples of each (n), which makes "
            f"{prompts * samples}: the most for one request are {MAX_SUB_REQUESTS}"
        )


class LargeBatches(frontend_api.TokenizerManager):
    """Overrides the SGLang methods that process all sub-requests of a batch at once."""

    def generate_request(self, obj: Any, request: Any = None) -> AsyncGenerator[Any]:
        _preparing.set(None)
        stream: AsyncGenerator[Any] = super().generate_request(obj, request)
        prompts, samples = batch_shape(obj)
        return stream if prompts * samples <= CHUNK_SIZE else self._generate_many(stream, obj, request, prompts)

    async def _generate_many(
        self, stream: AsyncGenerator[Any], obj: Any, request: Any, prompts: int
    ) -> AsyncGenerator[Any]:
        """``stream``: SGLang's output generator for the request."""
        if obj.rid is None:
            # SGLang would generate an id for each sub-request, ten times slower, and replace them all later.
            ids = os.urandom(16 * prompts).hex()
            obj.rid = [ids[begin : begin + 32] for begin in range(0, len(ids), 32)]
        obj.normalize_batch_and_arguments()
        obj.normalize_batch_and_arguments = _nothing  # SGLang's second call would multiply the prompts by `n` again
        self._set_default_priority(obj)
        begun = 0
        try:
            for begin in range(0, len(obj.rid), CHUNK_SIZE):
                super()._init_req_state(_Chunk(obj, begin), request)
                begun = begin + CHUNK_SIZE
                await asyncio.sleep(0)
            setattr(obj, _BEGUN, True)
            _preparing.set(asyncio.Semaphore(MAX_CONCURRENT_PROMPTS))
            async with contextlib.aclosing(stream):
                async for output in stream:
                    yield output
        finally:
            if begun < len(obj.rid) or vars(obj).pop(_BEGUN, False):
                for rid in obj.rid[:begun]:  # SGLang does not know of these states
                    self.rid_to_state.pop(rid, None)

    def _init_req_state(self, obj: Any, request: Any = None) -> None:
        if not vars(obj).pop(_BEGUN, False):
            super()._init_req_state(obj, request)

    async def _tokenize_one_request(self, obj: Any) -> Any:
        async with _preparing.get() or contextlib.nullcontext():
            await _limiter.passed()
            return await super()._tokenize_one_request(obj)

    def _should_use_batch_tokenization(self, batch_size: int, requests: Any) -> bool:
        # With batch tokenization, SGLang sends all prompts in one loop iteration; without it, one at a time.
        return batch_size <= CHUNK_SIZE and bool(super()._should_use_batch_tokenization(batch_size, requests))

    async def _send_one_request(self, tokenized_obj: Any, **options: Any) -> None:
        await _limiter.passed()
        await super()._send_one_request(tokenized_obj, **options)

    async def _collect_batch_responses(self, generators: Sequence[AsyncGenerator[Any]]) -> list[Any]:
        tasks: list[asyncio.Task[Any]] = []
        try:
            for generator in generators:
                tasks.append(_next_of(generator))
                if len(tasks) % CHUNK_SIZE == 0:
                    await asyncio.sleep(0)
            return await asyncio.gather(*tasks)
        finally:
            await _end(tasks, generators)

    async def _stream_batch_responses(
        self, generators: Sequence[AsyncGenerator[Any]], rids: Sequence[str]
    ) -> AsyncGenerator[Any]:
        """Take constant time for each output, where SGLang scans all sub-requests."""
        running: dict[int, asyncio.Task[Any]] = {}
        done: deque[int] = deque()
        some_done = asyncio.Event()

        def advance(part: int) -> None:
            def note(_: object) -> None:
                done.append(part)
                some_done.set()

            running[part] = _next_of(generators[part])
            running[part].add_done_callback(note)

        try:
            for part in range(len(rids)):
                advance(part)
                if part % CHUNK_SIZE == CHUNK_SIZE - 1:
                    await asyncio.sleep(0)
            while running:
                if not done:
                    some_done.clear()
                    await some_done.wait()
                part = done.popleft()
                try:
                    output = running.pop(part).result()
                except StopAsyncIteration:
                    continue
                output["index"] = part
                yield output
                advance(part)
                await _limiter.passed()
        finally:
            await _end(list(running.values()), generators)

    def _release_req_states_on_failure(self, request_states: Any) -> None:
        release = super()._release_req_states_on_failure
        for rid in list(request_states):
            endings.enter(partial(release, {rid: request_states[rid]}))


def switch_off() -> None:
    """Leave all batches to SGLang's own methods."""
    for name, member in list(vars(LargeBatches).items()):
        if callable(member):
            delattr(LargeBatches, name)


class _Chunk:
    """A slice of a batch, which SGLang's methods treat as a batch of its own."""

    def __init__(self, batch: Any, begin: int) -> None:
        def part(values: Any) -> Any:
            return values[begin : begin + CHUNK_SIZE] if values else values

        rooms = part(batch.bootstrap_room) if isinstance(batch, GenerateReqInput) else None
        vars(self).update(_batch=batch, _begin=begin, rid=part(batch.rid), bootstrap_room=rooms)

    def __getitem__(self, index: int) -> Any:
        return self._batch[self._begin + index]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._batch, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._batch, name, value)


def _nothing() -> None:
    pass


def _next_of(generator: AsyncGenerator[Any]) -> asyncio.Task[Any]:
    following: Any = anext(generator)
    return asyncio.create_task(following)


async def _end(tasks: Sequence[asyncio.Task[Any]], generators: Sequence[AsyncGenerator[Any]]) -> None:
    ending: list[Awaitable[Any]] = []
    for task in tasks:
        if task.cancel():
            ending.append(task)
        if len(ending) >= CHUNK_SIZE:
            await asyncio.gather(*ending, return_exceptions=True)
            ending.clear()
    await asyncio.gather(*ending, return_exceptions=True)
    for begin in range(0, len(generators), CHUNK_SIZE):
        closing = (generator.aclose() for generator in generators[begin : begin + CHUNK_SIZE])
        await asyncio.gather(*closing, return_exceptions=True)
