"""Looks up the run of a resumable stream, and ends runs whose client did not reconnect in time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

from starlette.types import ASGIApp, Receive, Scope, Send

from sglang_kevlar.streams.resumable.lineage import Lineage
from sglang_kevlar.streams.resumable.progress import Recorded
from sglang_kevlar.streams.resumable.retention import Gone, RetainedStream, Retention
from sglang_kevlar.streams.resumable.run import ABORT_GRACE_S, Run
from sglang_kevlar.streams.resumable.stream_id import new_stream_id, rid_of

if TYPE_CHECKING:
    from sglang_kevlar.streams.peers.records import PeerRecords

#: Interval between two sweeps for expired streams.
SWEEP_INTERVAL_S = 0.5


class PeerLookup(Protocol):
    """Finds a run that another frontend has or had. `PeerTakeover.find` documents the parameters."""

    async def find(
        self,
        here: Run | Gone | None,
        identity: tuple[str, str] | None,
        rid: str | None,
        principal: str,
        last_id: str | None,
        begun: bool,
        scope: Scope,
        body: bytes,
        receive: Receive,
        send: Send,
    ) -> Run | Gone | None: ...


class ResumableStreams:
    """All resumable streams of this frontend. Call its methods on the event loop's thread only."""

    def __init__(self, retention: float, memory: int, recorder: PeerRecords | None = None) -> None:
        """``retention``: seconds for which a stream without a client is retained. ``memory``: bytes for all streams."""
        self.requests = Retention(retention, memory)
        #: The ASGI application that runs the requests: all middleware and endpoints inside `ResumableStreamMiddleware`.
        self.endpoints: ASGIApp | None = None
        #: Finds streams on peer frontends. None without peers.
        self.elsewhere: PeerLookup | None = None
        #: Replicates the runs to peer frontends. None without peers.
        self.recorder = recorder
        #: Makes the id of a stream that starts at this frontend.
        self.new_id: Callable[[], str] = new_stream_id
        self._runs: dict[RetainedStream, Run] = {}
        self._sweeper: asyncio.TimerHandle | None = None

    def find(self, principal: str, key: str) -> Run | Gone | None:
        return self._run(self.requests.find(principal, key))

    def find_rid(self, principal: str, rid: str) -> Run | Gone | None:
        return self._run(self.requests.find_rid(principal, rid))

    def _run(self, found: RetainedStream | Gone | None) -> Run | Gone | None:
        return self._runs[found] if isinstance(found, RetainedStream) else found

    def begin(
        self, principal: str, key: str, stream_id: str, digest: bytes, body: int, lineage: Lineage | None = None
    ) -> Run:
        """Create a run, which `serve` then starts.

        ``body`` is the size of the request body in bytes. Raises NoCapacityError.
        """
        now = asyncio.get_running_loop().time()
        retained = self.requests.add(principal, key, rid_of(stream_id), digest, body, now)
        run = self._runs[retained] = Run(stream_id, retained, self.requests, lineage)
        if self._sweeper is None:
            self._sweep()
        return run

    def serve(self, run: Run, app: ASGIApp, scope: Scope, body: bytes, recorded: Recorded | None = None) -> None:
        run.begin(scope, body, self.recorder, recorded)
        run.task = asyncio.create_task(run.serve(app, scope))

    def abandon(self, principal: str, rid: str, why: str) -> None:
        """End a run because a peer has the same request. Its clients are forwarded to that peer."""
        retained = self.requests.find_rid(principal, rid)
        if isinstance(retained, RetainedStream):
            run = self._runs[retained]
            run.superseded = True
            self.requests.forget(retained, why)
            self._end(run)
            self._drop_record(run, why)

    def drain(self) -> None:
        """Call at shutdown: runs without a client expire early, unless a peer will adopt them."""
        if self.recorder is None or not self.recorder.has_successor:
            self.requests.drain()

    @property
    def migratable_runs(self) -> list[Run]:
        """The runs that peers can adopt when this frontend shuts down."""
        return [run for run in self._runs.values() if run.is_migratable]

    @property
    def draining_count(self) -> int:
        """The number of unfinished runs that a drain must wait for: those with a client, and those that cannot
        migrate."""
        running = [run for run in self._runs.values() if not run.endpoint_returned]
        return sum(run.retained.clients > 0 or not run.is_migratable for run in running)

    def status(self) -> dict[str, Any]:
        requests = self.requests
        return {"running": len(requests) - requests.ended, "ended": requests.ended, "bytes": requests.used}

    def expires_in(self, run: Run) -> float | None:
        """Seconds until the run expires if no client reconnects. None while a client reads it."""
        due = self.requests.expires(run.retained)
        return None if due is None else max(0.0, due - asyncio.get_running_loop().time())

    def _sweep(self) -> None:
        loop = asyncio.get_running_loop()
        for retained in self.requests.expire(loop.time()):
            self._end(self._runs[retained])
        for run in [run for run in self._runs.values() if run.retained.gone is not None]:
            self._drop_record(run, run.retained.gone or "")
            if run.endpoint_returned:
                del self._runs[run.retained]
        self._sweeper = loop.call_later(SWEEP_INTERVAL_S, self._sweep) if self._runs else None

    def _end(self, run: Run) -> None:
        run.abandon()
        if run.task is not None:
            asyncio.get_running_loop().call_later(ABORT_GRACE_S, run.task.cancel)

    @staticmethod
    def _drop_record(run: Run, why: str) -> None:
        record, run.record = run.record, None
        if record is not None:
            record.drop(why)
