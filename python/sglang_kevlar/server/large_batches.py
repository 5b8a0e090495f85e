"""Lets the event loop turn while a request with very many prompts, or answers to a prompt, is prepared and answered.

Upstream prepares all parts of a batch in one turn of the event loop. With 100,000 parts that takes seconds, in which no
other stream gets a token. The methods here call upstream's for a few parts at a time.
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

from sglang_kevlar.core.loop_budget import PerTickLimiter
from sglang_kevlar.upstream.adapter import frontend_api

#: The most answers to one HTTP request: its prompts, times the answers to each (`n`). Each takes some 10 KB and 0.3 ms.
MOST_ANSWERS = 100_000
#: so many parts of a batch are prepared, begun or ended in one turn of the event loop
PORTION = 128
#: so many prompts of one batch are prepared at the same time, where upstream does not take them one by one
AT_ONCE = 16

#: the way of the parts of a batch that end together
endings = PerTickLimiter(PORTION)
#: the way of all parts that are tokenized, sent or answered, at 0.3 ms each
_parts = PerTickLimiter(16)

#: attribute of a request whose states exist already
_BEGUN = "_kevlar_begun"

_preparing: contextvars.ContextVar[asyncio.Semaphore | None] = contextvars.ContextVar("preparing", default=None)


def asked_for(request: Any) -> tuple[int, int]:
    """How many prompts a request has, and how many answers it wants to each, before upstream has read it.

    What is malformed counts as one.
    """
    prompts = request.text or request.input_ids or request.input_embeds
    parameters = request.sampling_params
    if isinstance(parameters, list):
        parameters = parameters[0] if parameters else None
    answers = parameters.get("n") if isinstance(parameters, dict) else None
    return (
        len(prompts) if isinstance(prompts, list) and not _is_one(prompts) else 1,
        answers if isinstance(answers, int) and answers > 1 else 1,
    )


def _is_one(prompt: list[Any]) -> bool:
    """Whether a list is one prompt, of token ids or embeddings, and not a list of prompts."""
    first = prompt[0]
    return isinstance(first, int) or (isinstance(first, list) and bool(first) and isinstance(first[0], float))


def refuse_too_many_answers(request: Any) -> None:
    """Raise ValueError when a request asks for too many answers. To be called before upstream reads the request."""
    prompts, answers = asked_for(request)
    if prompts * answers > MOST_ANSWERS:
        raise ValueError(
            f"the request has {prompts} prompts and wants {answers} answers to each (n), which makes "
            f"{prompts * answers}: the most for one request are {MOST_ANSWERS}"
        )


class LargeBatches(frontend_api.TokenizerManager):
    """Overrides what upstream does for all parts of a batch at once."""

    def generate_request(self, obj: Any, request: Any = None) -> AsyncGenerator[Any]:
        _preparing.set(None)
        stream: AsyncGenerator[Any] = super().generate_request(obj, request)
        prompts, answers = asked_for(obj)
        return stream if prompts * answers <= PORTION else self._generate_many(stream, obj, request, prompts)

    async def _generate_many(
        self, stream: AsyncGenerator[Any], obj: Any, request: Any, prompts: int
    ) -> AsyncGenerator[Any]:
        """``stream``: what upstream makes of the request."""
        if obj.rid is None:
            # Upstream would make one for each answer, in ten times the time, and others again later.
            ids = os.urandom(16 * prompts).hex()
            obj.rid = [ids[begin : begin + 32] for begin in range(0, len(ids), 32)]
        obj.normalize_batch_and_arguments()
        obj.normalize_batch_and_arguments = _nothing  # upstream's second call would multiply the prompts by `n` again
        self._set_default_priority(obj)
        begun = 0
        try:
            for begin in range(0, len(obj.rid), PORTION):
                super()._init_req_state(_Portion(obj, begin), request)
                begun = begin + PORTION
                await asyncio.sleep(0)
            setattr(obj, _BEGUN, True)
            _preparing.set(asyncio.Semaphore(AT_ONCE))
            async with contextlib.aclosing(stream):
                async for output in stream:
                    yield output
        finally:
            if begun < len(obj.rid) or vars(obj).pop(_BEGUN, False):
                for rid in obj.rid[:begun]:  # upstream does not know of these states
                    self.rid_to_state.pop(rid, None)

    def _init_req_state(self, obj: Any, request: Any = None) -> None:
        if not vars(obj).pop(_BEGUN, False):
            super()._init_req_state(obj, request)

    async def _tokenize_one_request(self, obj: Any) -> Any:
        async with _preparing.get() or contextlib.nullcontext():
            await _parts.passed()
            return await super()._tokenize_one_request(obj)

    def _should_use_batch_tokenization(self, batch_size: int, requests: Any) -> bool:
        # Then upstream would send all prompts in one turn. Otherwise it takes one after the other.
        return batch_size <= PORTION and bool(super()._should_use_batch_tokenization(batch_size, requests))

    async def _send_one_request(self, tokenized_obj: Any) -> None:
        await _parts.passed()
        await super()._send_one_request(tokenized_obj)

    async def _collect_batch_responses(self, generators: Sequence[AsyncGenerator[Any]]) -> list[Any]:
        tasks: list[asyncio.Task[Any]] = []
        try:
            for generator in generators:
                tasks.append(_next_of(generator))
                if len(tasks) % PORTION == 0:
                    await asyncio.sleep(0)
            return await asyncio.gather(*tasks)
        finally:
            await _end(tasks, generators)

    async def _stream_batch_responses(
        self, generators: Sequence[AsyncGenerator[Any]], rids: Sequence[str]
    ) -> AsyncGenerator[Any]:
        """Upstream looks at all parts again for each output."""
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
                if part % PORTION == PORTION - 1:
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
                await _parts.passed()
        finally:
            await _end(list(running.values()), generators)

    def _release_req_states_on_failure(self, request_states: Any) -> None:
        upstreams = super()._release_req_states_on_failure
        for rid in list(request_states):
            # SGLang 0.5.21 has only the ids.
            one = {rid: request_states[rid]} if isinstance(request_states, dict) else [rid]
            endings.enter(partial(upstreams, one))


def switch_off() -> None:
    """Leave all batches to SGLang's own methods."""
    for name, member in list(vars(LargeBatches).items()):
        if callable(member):
            delattr(LargeBatches, name)


class _Portion:
    """Some parts of a batch. To upstream's methods it is a batch of its own."""

    def __init__(self, batch: Any, begin: int) -> None:
        def part(values: Any) -> Any:
            return values[begin : begin + PORTION] if values else values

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
        if len(ending) >= PORTION:
            await asyncio.gather(*ending, return_exceptions=True)
            ending.clear()
    await asyncio.gather(*ending, return_exceptions=True)
    for begin in range(0, len(generators), PORTION):
        closing = (generator.aclose() for generator in generators[begin : begin + PORTION])
        await asyncio.gather(*closing, return_exceptions=True)
