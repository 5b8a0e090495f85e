"""One worker, as one attempt of a relayed request uses it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Any, TypeAlias

import msgspec

from sglang_kevlar.core import clock
from sglang_kevlar.router.external.client_request import ClientRequest
from sglang_kevlar.router.external.http import BAD_GATEWAY, JSON_HEADER, ServerConnection, message_of, parsed
from sglang_kevlar.router.external.pd_pairs import BusyError, PrefillRefusedError, PrefillRequest, Prompt
from sglang_kevlar.router.external.server_info import ServerFacts
from sglang_kevlar.router.external.worker_channel import (
    BUSY_RETRY_INTERVAL_S,
    BUSY_TIMEOUT_S,
    CONTROL_TIMEOUT_S,
    QUEUE_FULL_STATUSES,
    WorkerChannel,
)
from sglang_kevlar.router.relay import pd_requests
from sglang_kevlar.router.relay.http_request import HttpRequest
from sglang_kevlar.router.relay.prompt_estimate import PromptEstimate
from sglang_kevlar.router.relay.worker_events import WholeEvents, refusal_in
from sglang_kevlar.router.resume.stream import WorkerRefusedError

Exchange: TypeAlias = AbstractAsyncContextManager[tuple[int, ServerConnection]]

#: the routes whose requests can name a DP rank
_GENERATION_PATHS = ("/generate", "/v1/completions", "/v1/chat/completions")
#: routes that run no model, so that a decode worker serves them without a prefill worker
_NO_PREFILL_PATHS = ("/v1/tokenize", "/tokenize", "/v1/detokenize", "/detokenize", "/v1/messages/count_tokens")


class WorkerClient:
    """Implements `resume.stream.Worker`, and sends the client's own request (`forward`)."""

    def __init__(
        self,
        channel: WorkerChannel,
        rid: str,
        http: HttpRequest,
        prompt: PromptEstimate,
        on_sending: Callable[[], None] = lambda: None,
        is_current: Callable[[], bool] = lambda: True,
    ) -> None:
        """
        Args:
            channel: of the worker.
            rid: the attempt's wire id.
            http: the client's request, whose headers go with every request to the worker.
            prompt: the size of the client's prompt.
            on_sending: called when the worker may have got a request that generates.
            is_current: false once the attempt is fenced.
        """
        self._channel, self._rid, self._http, self._prompt = channel, rid, http, prompt
        self._on_sending, self._is_current = on_sending, is_current
        #: the connections that carry a response now
        self._connections: set[ServerConnection] = set()
        self._reads = True
        #: Until the first output the attempt holds the prefill throttle, so it reads that output even for a slow
        #: client.
        self._has_output = False
        self.event_end = b"\n\n"
        #: the prefill of the last request; empty unless this is a decode worker
        self.prefill = Prompt()

    @property
    def facts(self) -> ServerFacts:
        return self._channel.server

    def set_reading(self, reads: bool) -> None:
        """Pause or continue reading the worker's output, for a slow client."""
        self._reads = reads
        self._channel.paused.discard(self._rid) if reads else self._channel.paused.add(self._rid)
        for connection in self._connections:
            connection.set_reading(reads)

    def on_first_output(self) -> None:
        self._channel.prompt_tokens.pop(self._rid, None)
        self._channel.prefilled(self._rid)
        if not self._has_output:
            self._has_output = True
            if not self._reads:
                self.set_reading(False)

    def check_first_events(self, events: bytes) -> None:
        """Raises BusyError or ConnectionError if a stream begins with a failure that another try may not have."""
        if (refusal := refusal_in(events)) is None:
            return
        if refusal[0] in QUEUE_FULL_STATUSES:
            raise BusyError(refusal[1])
        if refusal[0] == 500 and self._channel.pairs is not None:
            raise ConnectionError(refusal[1])  # the KV transfer failed

    # ---- the client's own request --------------------------------------------------------------------------------

    def forward(self, body: bytes, is_idempotent: bool, has_output: Callable[[], bool]) -> Exchange:
        """Send the client's request with this ``body``. See `_exchange`."""
        http, headers = self._http, self._http.header_lines(self._channel.http.key is not None)
        return self._exchange(http.method, http.path, http.target, headers, body, is_idempotent, has_output)

    # ---- the requests of a resume --------------------------------------------------------------------------------

    async def ask(self, path: str, body: Mapping[str, Any]) -> Any:
        headers = self._own_headers()
        status, content = await self._channel.http.ask(path, body=body, seconds=CONTROL_TIMEOUT_S, headers=headers)
        _raise_for_status(status, content)
        return content

    async def stream(self, path: str, body: Mapping[str, Any], take: Callable[[bytes], bool | None]) -> None:
        """The client has part of the response, so this waits for capacity if the worker's queue is full."""
        deadline = clock.monotonic() + BUSY_TIMEOUT_S
        while True:
            try:
                return await self._stream_once(path, msgspec.json.encode(body), take)
            except BusyError as full:
                if clock.monotonic() > deadline:
                    raise WorkerRefusedError(503, f"its queue has been full for {BUSY_TIMEOUT_S:g} s: {full}") from None
            await asyncio.sleep(BUSY_RETRY_INTERVAL_S)

    async def _stream_once(self, path: str, body: bytes, take: Callable[[bytes], bool | None]) -> None:
        has_output = False

        def take_if_current(events: bytes) -> bool | None:
            nonlocal has_output
            if not self._is_current():
                raise ConnectionAbortedError("the attempt is fenced")
            if not has_output:
                self.check_first_events(events)
                has_output = True
                self.on_first_output()
            self._channel.tokens += 1
            return take(events) or None

        headers = JSON_HEADER + self._own_headers()
        exchange = self._exchange(b"POST", path, path.encode(), headers, body, True, lambda: has_output)
        async with exchange as (status, connection):
            if status != 200:
                content = parsed(await connection.read())
                if status in QUEUE_FULL_STATUSES:
                    raise BusyError(message_of(content, status))
                _raise_for_status(status, content)
            if await connection.give(WholeEvents(self.event_end, take_if_current).feed):
                connection.close()  # which aborts the request

    def _own_headers(self) -> bytes:
        """The client's headers for a request whose body the router writes."""
        return ClientRequest(headers=self._http.headers).header_lines(self._channel.http.key is not None)

    # ---- any request that generates ------------------------------------------------------------------------------

    @asynccontextmanager
    async def _exchange(
        self,
        method: bytes,
        path: str,
        target: bytes,
        headers: bytes,
        body: bytes,
        is_idempotent: bool,
        has_output: Callable[[], bool],
    ) -> AsyncIterator[tuple[int, ServerConnection]]:
        """Like `WorkerHttp.exchange`, with a DP rank and a prefill worker if this worker needs them.

        Until ``has_output``, a failed prefill interrupts the block. Raises OSError, and the errors of `PdPairs.prompt`.
        """
        channel, prompt = self._channel, self._prompt
        channel.prompt_tokens[self._rid] = prompt.tokens
        rank = channel.choose_rank(prompt.tokens, lambda: prompt.blocks) if path in _GENERATION_PATHS else None
        pairs = channel.pairs if method == b"POST" and path not in _NO_PREFILL_PATHS else None
        fields = None if rank is None and pairs is None else parsed(body)
        async with AsyncExitStack() as stack:
            if isinstance(fields, dict):
                if rank is not None and fields.get(channel.server.dp_rank_field) is None:
                    fields[channel.server.dp_rank_field] = rank
                if pairs is not None:
                    if (why := pd_requests.why_refused(fields)) is not None:
                        raise PrefillRefusedError(400, why)
                    prefill = PrefillRequest(path, fields, prompt.tokens, prompt.blocks, self._own_headers())
                    paired = pairs.prompt(channel.lifecycle, prefill, lambda: not has_output())
                    self.prefill = await stack.enter_async_context(paired)
                    fields = {**fields, **self.prefill.meeting}
                body = msgspec.json.encode(fields)
            exchange = channel.http.exchange(method, target, headers, body, self._on_sending, is_idempotent)
            status, connection = await stack.enter_async_context(exchange)
            if status in BAD_GATEWAY:
                raise ConnectionError(f"a proxy returned status {status}")
            self._connections.add(connection)
            if self._has_output and not self._reads:
                connection.set_reading(False)
            try:
                yield status, connection
            finally:
                self._connections.remove(connection)
                connection.set_reading(True)  # it may carry another request next


def _raise_for_status(status: int, content: Any) -> None:
    if status in BAD_GATEWAY:
        raise ConnectionError(f"a proxy returned status {status}")
    if status != 200:
        raise WorkerRefusedError(status, message_of(content, status))
