"""The fast path: writes the tokens of a text-only stream to the client's connection, past SGLang's endpoint.

A token costs more CPU time in the endpoint and the middleware than on all the rest of its path. But the SSE events of a
text-only stream differ only in their text. So the endpoint writes the first and the last events. Those in between are
formatted here, with one of the endpoint's events as the template.

Every token goes through the endpoint for tool calls, reasoning, logprobs, n > 1, usage in each event, and resumable
streams, which are recorded.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

import msgspec

from sglang_kevlar.core import clock
from sglang_kevlar.core.journal import Entry, Journal
from sglang_kevlar.http_common.client_connection import ClientConnection
from sglang_kevlar.observability.latency import RollingLatency
from sglang_kevlar.observability.stalls import STALL_MIN_S
from sglang_kevlar.pod_protocol.carried_record import LINE_START

if TYPE_CHECKING:
    from sglang.srt.managers.tokenizer_manager import ReqState

    from sglang_kevlar.core.in_flight import InFlight

_encode_json = msgspec.json.Encoder().encode

#: takes SGLang's state of a request and its number of output tokens; None without metrics
CountTokens: TypeAlias = "Callable[[ReqState, int], None] | None"


class CarriedLines(Protocol):
    """The record that a stream carries (`pod_protocol.carried_record`), as the fast path writes it."""

    def add_text(self, entry: Entry, text: str, tokens: Sequence[int], joins_last: bool) -> bool:
        """Record an output. ``joins_last``: it shares an event with the one before.

        Returns False if the request has new state, which only an output through the endpoint can record.
        """

    def take_lines(self, now: float) -> bytes:
        """What precedes the next event. ``now``: monotonic time."""


def synced_state(obj: Any, states: Mapping[str, ReqState], journal: Journal) -> tuple[ReqState, Entry] | None:
    """SGLang's state and the journal's entry of the request ``obj``, if both have the same tokens; otherwise None."""
    state = states.get(obj.rid) if isinstance(obj.rid, str) else None
    # The id of a finished request can be reused while a slow client is still reading the old response.
    if state is None or state.obj is not obj:
        return None
    entry = journal.get(obj.rid)
    # SGLang yields to the event loop between the requests of a batch, so the journal may be ahead of it.
    if entry is None or state.out_list or len(state.output_ids) != len(entry.delivered):
        return None
    return state, entry


class FastPathStream:
    """The client's end of the fast path. It opens when the endpoint has written an event with text."""

    __slots__ = (
        "_connection",
        "_cycle",
        "_name",
        "_passed",
        "_seen",
        "_size",
        "_task",
        "_tells_all",
        "_template",
        "ends",
        "record",
        "texts",
        "waiting",
    )

    def __init__(self, connection: ClientConnection, name: bytes, record: CarriedLines | None = None) -> None:
        """``name``: the field of an event that has its text."""
        self.record = record
        self._connection, self._cycle = connection, connection.cycle
        self._name = b'"%b":' % name
        #: whether the endpoint writes an event for a token without text, too
        self._tells_all = name == b"text"
        #: an HTTP chunk with one event, to be formatted with its size, record and text; and its size without the two
        self._template, self._size = b"", 0
        #: SGLang's state of the request and its journal entry; None while the fast path is closed
        self.ends: tuple[ReqState, Entry] | None = None
        #: the text that has taken the fast path since it was opened
        self.texts: list[str] = []
        #: all text that the endpoint has got, and how many characters have bypassed it
        self._seen = ""
        self._passed = 0
        #: backpressure: text for a slow client, at most the rest of its response, and the task that writes it
        self.waiting: list[str] = []
        self._task: asyncio.Task[None] | None = None

    async def watch(
        self, outputs: AsyncGenerator[dict[str, Any]], repeats: bool, ends: Callable[[], tuple[ReqState, Entry] | None]
    ) -> AsyncGenerator[dict[str, Any]]:
        """Pass SGLang's outputs on to the endpoint.

        ``repeats``: each output has the whole text so far. ``ends``: see `synced_state`.
        """
        try:
            async for output in outputs:
                if self._task is not None:
                    await self._task
                if repeats and self._passed:
                    # The endpoint takes as new whatever follows the text that it has got.
                    output["text"] = self._seen + output["text"][len(self._seen) + self._passed :]
                yield output
                new = output["text"][len(self._seen) :] if repeats else output["text"]
                self._seen = output["text"]
                if new and self._takes_template(new):
                    self.ends = ends()
        finally:
            self.close()
            await outputs.aclose()

    def _takes_template(self, text: str) -> bool:
        """Take the endpoint's last event as the template, if it has this text.

        If it has another text, middleware is holding the event back, or the stream is not text-only.
        """
        marked, event = self._name + _encode_json(text), self._connection.last
        while event.startswith(LINE_START):
            event = event.partition(b"\n")[2]
        if event.count(marked) != 1 or not self._connection.takes_pieces:
            return False
        before, _, after = event.partition(marked)
        before += self._name
        self._size = len(before) + len(after)
        self._template = b"%x\r\n%b" + before.replace(b"%", b"%%") + b"%b" + after.replace(b"%", b"%%") + b"\r\n"
        return True

    def write(self, text: str, now: float) -> None:
        """Write an event with this text, at once if the client reads fast enough. The fast path must be open."""
        cycle = self._cycle
        if not (text or self._tells_all):
            return
        if self.waiting or cycle.flow.write_paused:
            self.waiting.append(text)
            if self._task is None:
                self._task = asyncio.get_running_loop().create_task(self._write_later())
        elif not cycle.disconnected:
            json = _encode_json(text)
            lines = b"" if self.record is None else self.record.take_lines(now)
            cycle.transport.write(self._template % (self._size + len(lines) + len(json), lines, json))
            self._connection.keep_alive.written_at = now

    async def _write_later(self) -> None:
        while self.waiting:
            await self._cycle.flow.drain()  # until the client has read what was written, or has left
            text = "".join(self.waiting)
            self.waiting.clear()
            self.write(text, clock.monotonic())
        self._task = None

    def close(self) -> None:
        """Let the endpoint write from here on. To be called before SGLang's code gets another output."""
        if self.ends is not None:
            state, entry = self.ends
            text = "".join(self.texts)
            state.append_text(text)
            state.output_ids.extend(entry.delivered[len(state.output_ids) :])
            self._passed += len(text)
            self.texts.clear()
            self.ends = None


class FastPathWriter:
    """The fast path of one attempt: writes tokens to the journal and to the client's connection."""

    __slots__ = ("_attempt", "_count", "_entry", "_journal", "_latency", "_request", "_stream")

    def __init__(
        self, journal: Journal, request: InFlight, stream: FastPathStream, latency: RollingLatency, count: CountTokens
    ) -> None:
        """The attempt has had its first token. ``count``: for SGLang's metrics."""
        self._request, self._entry, self._attempt = request, request.entry, request.entry.attempt
        self._journal, self._stream, self._latency, self._count = journal, stream, latency, count

    def write(self, text: str, tokens: Sequence[int], offset: int, now: float | None = None) -> bool:
        """Deliver further tokens. Returns False if they have to go through the endpoint instead.

        ``offset``: how many output tokens precede them. ``now``: passed by the `OutputProcessor`, which has read the
        clock.
        """
        request, stream, entry = self._request, self._stream, self._entry
        since, new, delivered = request.waits_since, len(tokens), entry.delivered
        if (
            stream.ends is None
            or entry.attempt is not self._attempt
            or len(delivered) != offset  # earlier tokens are still queued as a message
            or not new
            or request.is_probe
        ):
            return False
        if now is None:
            now = clock.monotonic()
            if now - since > STALL_MIN_S:  # `OutputProcessor` reports stalls
                return False
        if stream.record is not None and not stream.record.add_text(entry, text, tokens, bool(stream.waiting)):
            return False
        self._journal.append_tokens(entry, tokens)
        stream.texts.append(text)
        stream.write(text, now)
        self._latency.tokens(now, now - since, new, False, new if request.has_stop_strings else 1)
        request.waits_since = now
        if self._count is not None:
            self._count(stream.ends[0], len(delivered))
        return True
