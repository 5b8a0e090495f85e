"""Runs the endpoint of a resumable stream in its own task, while clients attach, read the response and detach."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from typing import TYPE_CHECKING

from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.core.failure import Failure
from sglang_kevlar.http_common.event_splitter import EventSplitter
from sglang_kevlar.http_common.midstream_errors import StartedResponse
from sglang_kevlar.http_common.request_ids import RID_HEADER
from sglang_kevlar.server.outcome import OFFSET_KEY, SCOPE_KEY, RequestOutcome
from sglang_kevlar.streams.peers.protocol import HttpRequest
from sglang_kevlar.streams.resumable.event_log import DiscardedError, Position
from sglang_kevlar.streams.resumable.lineage import Lineage
from sglang_kevlar.streams.resumable.progress import Progress, Recorded
from sglang_kevlar.streams.resumable.retention import RetainedStream, Retention
from sglang_kevlar.streams.resumable.sse import BadEventIdError, event_id, parse_id, with_id

if TYPE_CHECKING:
    from sglang_kevlar.streams.peers.records import PeerRecords, RunRecord

logger = logging.getLogger(__name__)

#: A client that is catching up gets at most this much in one ASGI message.
MAX_CHUNK_BYTES = 64 << 10
#: How long an endpoint may take to return after ``http.disconnect``, before its task is cancelled.
ABORT_GRACE_S = 10.0
#: Makes a browser reconnect after 1000 ms. `sglang_kevlar.client` also reconnects when an event has this line.
RECONNECT_LINE = b"retry: 1000\n"
#: Path suffix of the Responses API. Its events contain random ids, which would differ in a restore.
RESPONSES_PATH = "/v1/responses"


class IncompleteResponseError(Exception):
    """The response cannot be completed. The server closes the connection, so the client sees the truncation."""


class SupersededError(Exception):
    """A peer has the same request, and no client has read this run yet. The client is forwarded to that peer."""


class AlreadyAnsweredError(Exception):
    """No response remains to be sent: a peer's response was relayed, or the client has disconnected."""


class Run:
    """The execution of one resumable stream.

    To the endpoint, this object is the ASGI server of a client that stays connected. Real clients read the buffered
    response through a `Reader`.
    """

    def __init__(
        self, stream_id: str, retained: RetainedStream, requests: Retention, lineage: Lineage | None = None
    ) -> None:
        #: A secret of the stream's client. Logs and errors name the stream by ``retained.rid``.
        self.stream_id = stream_id
        self.retained = retained
        #: The frontends that have owned this request, in order, or None without --peers. Event ids carry their tags.
        self.lineage = lineage
        self.record: RunRecord | None = None
        #: The token count at which this frontend adopted the run, or -1.
        self._base = -1
        #: Whether this run was ended because a peer has the same request.
        self.superseded = False
        #: The error that tells clients to reconnect, once this frontend has handed the run over at shutdown.
        self.takeover_failure: Failure | None = None
        self._requests = requests
        #: The ``http.response.start`` message, or None until the endpoint has sent it.
        self.start: Message | None = None
        #: Whether the response is an SSE stream, whose events get ids.
        self.numbered = False
        #: why the response is incomplete, or None
        self.failure: Exception | None = None
        self._splitter = EventSplitter()
        self._abandoned = asyncio.Event()
        self._waiting: set[asyncio.Future[None]] = set()
        self._readers: set[Reader] = set()
        self._body: bytes | None = None
        self._has_random_ids = False
        self._progress: Progress | None = None
        #: position of the last event
        self._position = Position(0, -1)
        self.task: asyncio.Task[None] | None = None

    # ---- the endpoint's side

    def begin(self, scope: Scope, body: bytes, recorder: PeerRecords | None, recorded: Recorded | None = None) -> None:
        """Call before `serve`. For an adopted run, ``recorded`` has the outputs of the previous frontend."""
        self._body = body
        if recorder is not None:
            request = HttpRequest(
                method=scope["method"],
                path=scope["path"],
                query=scope.get("query_string", b""),
                headers=list(scope["headers"]),
                body=body,
                root_path=scope.get("root_path", ""),
            )
            identity = (self.retained.principal, self.retained.key)
            self.record = recorder.begin(self.retained.rid, self.stream_id, identity, self.lineage, request)
            self.lineage = self.record.lineage
        self._progress = Progress(self.retained.rid, self.record, recorded)
        self._has_random_ids = scope["path"].endswith(RESPONSES_PATH)
        if recorded is not None and self.lineage is not None and self.lineage.before:
            self._base = self.lineage.before[-1][1]

    async def serve(self, app: ASGIApp, scope: Scope) -> None:
        """Run the endpoint until it returns. Never raises: errors are stored in ``failure``."""
        outcome = scope[SCOPE_KEY] = RequestOutcome(kept=self._progress)
        try:
            # Since ASGI 2.4, a server may raise from `send` when the client disconnects. We report a disconnect only
            # through `receive`, as in ASGI 2.3.
            scope["asgi"] = {**scope.get("asgi", {}), "spec_version": "2.3"}
            await app(scope, self._receive, self._send)
            if not self.retained.ended:
                raise IncompleteResponseError("the endpoint did not complete its response")
        except Exception as error:
            self._failed(error)
        except asyncio.CancelledError:
            self._failed(IncompleteResponseError("the endpoint was cancelled"))
        finally:
            if self.record is not None and not self._abandoned.is_set():
                failure = outcome.failure
                self.record.end(
                    None if failure is None else (failure.status, failure.message, failure.kind, failure.retry_after)
                )

    @property
    def endpoint_returned(self) -> bool:
        """Whether the endpoint has returned. It may do so some time after the end of its response."""
        return self.task is not None and self.task.done()

    def abandon(self) -> None:
        """Tell the endpoint that its client has gone, because no client will read the response."""
        self._abandoned.set()
        self.wake()

    @property
    def is_migratable(self) -> bool:
        """Whether a peer has everything needed to resume this run after this frontend shuts down."""
        running = not (self.retained.ended or self._abandoned.is_set())
        repeatable = self.start is None or not self._has_random_ids
        return running and repeatable and self.record is not None and self.record.is_adoptable

    def leave(self) -> None:
        """End this run but not its record, so that a peer adopts it once this frontend has disconnected."""
        assert self.record is not None
        self.record.close()
        self.abandon()

    def _failed(self, error: Exception) -> None:
        if self.retained.ended:
            # The response is complete, so clients need not know of an error that came later.
            logger.error("Resumable stream %s: the endpoint failed after responding", self.retained.rid, exc_info=error)
            return
        if self._abandoned.is_set():
            return
        self.failure = error
        if self.start is None:
            self._forget("its endpoint failed")
        else:
            self._requests.drop(self.retained, f"its endpoint failed mid-response: {type(error).__name__}")
        self.wake()

    async def _receive(self) -> Message:
        if self._body is not None:
            body, self._body = self._body, None
            self._requests.body_consumed(self.retained)
            return {"type": "http.request", "body": body, "more_body": False}
        await self._abandoned.wait()
        return {"type": "http.disconnect"}

    async def _send(self, message: Message) -> None:
        if self._abandoned.is_set():
            return
        if message["type"] == "http.response.start":
            self._begin(message)
        elif message["type"] == "http.response.body":
            offset = message.get(OFFSET_KEY, self.offset())
            chunk, last = message.get("body", b""), not message.get("more_body", False)
            await self._append(self._splitter.feed(chunk) if self.numbered else [chunk] if chunk else [], offset)
            if last:
                rest = self._splitter.rest()
                await self._append([rest] if rest else [], offset)
                self._end()
        self.wake()

    def id_of(self, position: Position) -> str:
        """The id of the event at this position."""
        return event_id(
            self.stream_id, position, None if self.lineage is None else self.lineage.tag_at(position.tokens)
        )

    def offset(self) -> int:
        """The number of tokens that the endpoint has received."""
        return self._progress.offset if self._progress is not None else 0

    @property
    def generation_rid(self) -> str:
        """The id of the endpoint's generation request."""
        chosen = None if self._progress is None else self._progress.chosen_rid
        return chosen or self.retained.rid

    def _begin(self, message: Message) -> None:
        headers = [(name.lower(), value) for name, value in message.get("headers", ())]
        self.numbered = any(n == b"content-type" and v.startswith(b"text/event-stream") for n, v in headers)
        self.start = {**message, "headers": [*headers, (RID_HEADER, self.stream_id.encode())]}

    def _end(self) -> None:
        self._requests.end(self.retained, asyncio.get_running_loop().time())
        if self.start is not None and self.start["status"] >= 400:
            # An error response has no output to lose, and a retry with the same key should run the request again.
            self._forget("it was refused")

    def _forget(self, why: str) -> None:
        self._requests.forget(self.retained, why)
        if self.record is not None:
            # Drop the record immediately, because a client may reuse the key now.
            self.record.drop(why)

    async def _append(self, events: list[bytes], tokens: int) -> None:
        retained = self.retained
        for event in events:
            if retained.closed is not None and not await self._caught_up():
                return
            last = self._position
            self._position = position = Position(tokens, last.number + 1 if last.tokens == tokens else 0)
            if self.numbered:
                event = with_id(event, self.id_of(position))
            self._requests.append(retained, event, position)

    async def _caught_up(self) -> bool:
        """Wait until all clients have read all events. Returns False if no client is left.

        This is the backpressure for a closed run, which grew too large to retain: it buffers one event at a time, and
        no new client can attach.
        """
        while any(reader.index < self.retained.log.end for reader in self._readers):
            self.wake()
            await self.changed()
        if not self._readers:
            self._requests.drop(self.retained, self.retained.closed or "")
            self.abandon()
        return not self._abandoned.is_set()

    # ---- the clients' side

    async def wait_for_event(self, last_id: str | None) -> None:
        """Wait until the restore reaches the event ``last_id``, which the client received from another frontend."""
        with contextlib.suppress(BadEventIdError):
            position = None if last_id is None else parse_id(last_id, self.stream_id)
            while position is not None and position.tokens <= self._base and not self._has_reached(position):
                await self.changed()

    def _has_reached(self, position: Position) -> bool:
        log = self.retained.log
        reached = log.last is not None and log.last >= position
        return reached or log.complete or self.failure is not None or self.retained.gone is not None

    async def changed(self) -> None:
        """Wait for the next state change of the run (`wake`)."""
        waiter = asyncio.get_running_loop().create_future()
        self._waiting.add(waiter)
        try:
            await waiter
        finally:
            self._waiting.discard(waiter)

    def wake(self) -> None:
        for waiter in self._waiting:
            if not waiter.done():
                waiter.set_result(None)

    def attach(self, reader: Reader) -> None:
        self._readers.add(reader)
        self._requests.attach(self.retained)

    def detach(self, reader: Reader) -> None:
        self._readers.discard(reader)
        self._requests.detach(self.retained, asyncio.get_running_loop().time())
        self.on_reader_progress()

    def on_reader_progress(self) -> None:
        """Call when a client has read events or has detached."""
        self.retained.touched = asyncio.get_running_loop().time()
        if self.retained.closed is not None:
            self._requests.discard(self.retained, min((reader.index for reader in self._readers), default=0))
            self.wake()


class Reader(Response):
    """The response to one client: all events of the run from ``index`` on, including future ones."""

    def __init__(self, run: Run, index: int) -> None:
        super().__init__()
        self._run = run
        self.index = index

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        run = self._run
        run.attach(self)
        listener = asyncio.create_task(_disconnected(receive))
        listener.add_done_callback(lambda _: run.wake())
        try:
            await self._copy(listener, StartedResponse(scope, receive, send))
        finally:
            listener.cancel()
            run.detach(self)

    async def _copy(self, listener: asyncio.Task[None], response: StartedResponse) -> None:
        run, log = self._run, self._run.retained.log
        while not listener.done():
            if run.superseded and response.start is None:
                raise SupersededError
            if run.start is None:
                if run.failure is not None:
                    raise run.failure
                if run.takeover_failure is not None:
                    await response.fail(run.takeover_failure)
                    return
                await run.changed()
                continue
            if response.start is None:
                if run.record is not None:
                    run.record.read()
                await response.send(run.start)
            try:
                piece, next_index = log.read(self.index, MAX_CHUNK_BYTES)
            except DiscardedError:
                raise IncompleteResponseError(f"request {run.retained.rid}: {run.retained.gone}") from None
            if piece:
                await response.send({"type": "http.response.body", "body": piece, "more_body": True})
                self.index = next_index
                run.on_reader_progress()
            elif log.complete:
                await response.send({"type": "http.response.body", "body": b"", "more_body": False})
                return
            elif run.takeover_failure is not None:
                await response.fail(run.takeover_failure, RECONNECT_LINE if run.numbered else b"")
                return
            elif run.retained.gone is not None:
                raise IncompleteResponseError(f"request {run.retained.rid}: {run.retained.gone}")
            else:
                await run.changed()


async def _disconnected(receive: Receive) -> None:
    with contextlib.suppress(Exception):  # an error means that the client has gone, too
        while (await receive())["type"] != "http.disconnect":
            pass
