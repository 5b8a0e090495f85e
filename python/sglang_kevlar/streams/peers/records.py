"""Sends records of this frontend's kept requests to the other frontends, and keeps theirs.

An output may go to its client only when the other frontends have recorded it. So if this frontend is lost, another one
can go on from a point that the client has not passed. `streams.peers.directory` decides who has which request, and
`streams.peers.replication` which records are safe.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from sglang_kevlar.cluster import protocol
from sglang_kevlar.streams.peers.directory import Adopt, Directory, Identity, Run
from sglang_kevlar.streams.peers.links import PeerLinks
from sglang_kevlar.streams.peers.protocol import (
    MAX_RECORD_BYTES,
    DroppedMessage,
    EndedMessage,
    HttpRequest,
    Name,
    OpenedMessage,
    PeerMessage,
    Record,
    TakenMessage,
    UnrecordedMessage,
    YieldedMessage,
    size_of,
    why_not_recorded,
    without_content,
)
from sglang_kevlar.streams.peers.record_store import ContradictionError
from sglang_kevlar.streams.peers.replication import MAX_TOTAL_RECORD_BYTES, Replication
from sglang_kevlar.streams.resumable.lineage import Lineage

logger = logging.getLogger(__name__)

#: When a frontend was lost, it may come back and have a request that is asked for. For so many seconds, clients are
#: told to try again, and after that, that no frontend has the request.
PATIENCE = 10.0

#: A frontend that joins gets all records, which may be 128 MiB. So many bytes of them are sent in one turn of the event
#: loop.
SENT_AT_ONCE = 4 << 20
#: about how many bytes a message has that is no output and no request
SMALL = 128


class PeerRecords:
    """The records of all frontends. `streams.peers.startup` sets the three attributes below first.

    ``take_up`` is called with the requests of a lost frontend that this one has to go on with. ``abandon`` ends the run
    of a principal and request id, because another frontend has the same request.
    """

    links: PeerLinks
    take_up: Callable[[list[Adopt]], None]
    abandon: Callable[[str, str, str], None]
    #: whether the others end, too, when this frontend is told to
    end_together = False

    def __init__(
        self,
        name: str,
        tag: str,
        expected: Iterable[str],
        memory: int,
        retention: float,
    ) -> None:
        self.directory = Directory(name, tag, expected, time.monotonic(), PATIENCE)
        self._replication = Replication()
        self._memory = memory
        self._retention = retention
        #: the HTTP address of each other frontend, by name, as `Forwarder.ask` takes it
        self.urls: dict[str, str] = {}
        #: one future for each frontend with a session, which is done when that session ends
        self._leaving: dict[str, asyncio.Future[None]] = {}
        self._records: dict[Name, RunRecord] = {}
        self._outboxes: dict[str, list[PeerMessage]] = {}
        self._taken: dict[str, int] = {}
        self._flush: asyncio.Handle | None = None
        #: who waits until a record is safe, in the order of the records' positions
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()
        self._closed = False

    def close(self) -> None:
        """To be called when this frontend ends. All its sessions end then, but no other frontend is lost by that."""
        self._closed = True

    def leaving(self, name: str) -> asyncio.Future[None]:
        """A future that is done when the session with this frontend ends. Raises KeyError if there is none."""
        return self._leaving[name]

    # -- this frontend's own records

    def begin(self, rid: str, identity: Identity, lineage: Lineage | None, request: HttpRequest) -> RunRecord:
        """Begin the record of a run, before its endpoint runs. ``lineage``: given if another frontend began the run."""
        for stale in self.directory.conflicting_runs(rid, identity):
            self._records[stale.name].drop("its key, or its id, is used again")
        run = self.directory.started(rid, identity, lineage)
        principal, key = identity
        before = list(run.lineage.before)
        opened = OpenedMessage(rid=rid, principal=principal, key=key, before=before, request=request)
        why_not = why_not_recorded(request, size_of(opened))
        record = self._records[run.name] = RunRecord(self, run)
        self._publish(opened if why_not is None else without_content(opened))
        if why_not is not None:
            record.go_alone(why_not)
        return record

    def forget(self, record: RunRecord) -> None:
        """To be called when a record was dropped."""
        del self._records[record.run.name]
        self.directory.dropped(record.run)

    @property
    def outlive_this(self) -> bool:
        """Whether another frontend has all of them, and goes on when this one ends."""
        return not self.end_together and bool(self._replication.current)

    def status(self) -> list[dict[str, Any]]:
        """The part ``frontends`` of /kevlar/status."""
        current = set(self._replication.current)
        return [
            {
                "name": name,
                "state": "current" if name in current else "joining",
                "url": self.urls[name].partition("#")[0],
            }
            for name in self.directory.peers
        ]

    def _publish(self, record: Record) -> int:
        """Send a record to the other frontends. Returns its position, for `_safe`."""
        position = self._replication.publish(record)
        for name in self._outboxes:
            self._put(name, record)
        for name in self._replication.too_slow():
            self.links.reject(name, "it does not keep up with what this frontend records")
        if (largest := self._replication.largest(min(self._memory, MAX_TOTAL_RECORD_BYTES))) is not None:
            self._records[largest].go_alone("there was not enough memory for its output (--stream-memory)")
        return position

    async def _safe(self, position: int) -> None:
        """Wait until the other frontends have all records up to this position."""
        if self._replication.safe > position:
            return
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((position, waiter))
        await waiter

    def _wake(self) -> None:
        while self._waiting and self._waiting[0][0] < self._replication.safe:
            _, waiter = self._waiting.popleft()
            if not waiter.done():
                waiter.set_result(None)

    # -- sessions, as `PeerLinks` reports them

    def joined(self, peer: protocol.Identity) -> None:
        """A session has begun. Messages sent from now on arrive in order, or else the session ends."""
        name = peer.name
        taken = self.directory.joined(name, peer.instance, time.monotonic())
        self.urls[name] = peer.url
        self._taken[name] = 0
        self._outboxes[name] = []
        self._leaving[name] = asyncio.get_running_loop().create_future()
        for message in self._replication.joined(name):
            self._put(name, message)
        self._wake()
        self.take_up(taken)

    def left(self, name: str) -> None:
        del self._outboxes[name], self._taken[name], self.urls[name]
        self._leaving.pop(name).set_result(None)
        self._replication.left(name)
        self._wake()
        now = time.monotonic()
        taken = self.directory.lost(name, now)
        if self._closed:
            return
        # The time of the loss is passed on, and not read again then: uvloop rounds to milliseconds, and may call a
        # little too early.
        asyncio.get_running_loop().call_later(self._retention, self.directory.expire, now)
        if taken:
            logger.warning("frontend %s is lost: going on with %d requests of its clients", name, len(taken))
        self.take_up(taken)

    def arrived(self, name: str, messages: list[PeerMessage]) -> None:
        for message in messages:
            try:
                if isinstance(message, TakenMessage):
                    self._replication.acknowledged(name, message.count)
                    continue
                abandoned = self.directory.apply(name, message)
            except (ContradictionError, ValueError) as problem:
                self.links.reject(name, str(problem))
                return
            self._taken[name] += 1
            if abandoned is not None:
                self.abandon(abandoned.identity[0], abandoned.rid, f"frontend {name} has it, too")
                if name not in self._taken:
                    return  # the session ended when it was sent that the request is abandoned
        if any(not isinstance(message, TakenMessage) for message in messages):
            self.directory.make_room(self._memory)
            self._put(name, TakenMessage(count=self._taken[name]))
        self._wake()

    def _put(self, name: str, message: PeerMessage) -> None:
        self._outboxes[name].append(message)
        if self._flush is None:
            self._flush = asyncio.get_running_loop().call_soon(self._send)

    def _send(self) -> None:
        self._flush = None
        for name in list(self._outboxes):
            if messages := self._outboxes.get(name):
                count = _first(messages)
                self._outboxes[name] = messages[count:]
                self.links.send(name, messages[:count])
        if self._flush is None and any(self._outboxes.values()):
            self._flush = asyncio.get_running_loop().call_soon(self._send)


def _first(messages: list[PeerMessage]) -> int:
    """How many of these messages are sent in one turn of the event loop."""
    size = 0
    for count, message in enumerate(messages):
        if size > SENT_AT_ONCE:
            return count
        size += size_of(message) if isinstance(message, OpenedMessage | YieldedMessage) else SMALL
    return len(messages)


class RunRecord:
    """The record of one run of this frontend, which the others get in order."""

    def __init__(self, records: PeerRecords, run: Run) -> None:
        self._records = records
        self.run = run
        self.lineage = run.lineage
        self._yields = 0
        self._ended = False
        #: whether nothing more is recorded
        self._dropped = False
        #: position of the record `UnrecordedMessage`, after which no further outputs are recorded, or None
        self._alone: int | None = None

    @property
    def is_whole(self) -> bool:
        """Whether the other frontends have it, and can go on with the run."""
        return self._alone is None and not self._dropped and self._records.outlive_this

    def close(self) -> None:
        """Record nothing more, and leave what there is to the other frontends."""
        self._dropped = True

    def read(self) -> None:
        """A client reads this run, so it must not be abandoned in favour of another frontend's any more."""
        self.run.read = True

    async def output(self, messages: list[bytes], offset: int) -> None:
        """Record an output, with the number of tokens up to its end. Returns when the other frontends have it."""
        if self._dropped:
            return
        principal, rid = self.run.name
        record = YieldedMessage(rid=rid, principal=principal, number=self._yields, offset=offset, messages=messages)
        if self._alone is None and size_of(record) > MAX_RECORD_BYTES:
            self.go_alone(f"one of its outputs is larger than {MAX_RECORD_BYTES >> 20} MiB")
        if self._alone is None:
            self._yields += 1
            await self._records._safe(self._records._publish(record))
        else:
            await self._records._safe(self._alone)

    async def alone(self, why: str) -> None:
        """Record no further outputs. Returns when the other frontends know that they cannot go on with this run."""
        self.go_alone(why)
        if self._alone is not None:
            await self._records._safe(self._alone)

    def go_alone(self, why: str) -> None:
        """Like `alone`, without waiting."""
        if self._alone is None and not self._dropped:
            principal, rid = self.run.name
            self._alone = self._records._publish(UnrecordedMessage(rid=rid, principal=principal, why=why[:1000]))

    def end(self, failure: tuple[int, str, str, int | None] | None) -> None:
        """Record that the endpoint has ended."""
        if not (self._ended or self._dropped):
            self._ended = True
            principal, rid = self.run.name
            self._records._publish(EndedMessage(rid=rid, principal=principal, failure=failure))

    def drop(self, why: str) -> None:
        """Tell the other frontends to delete the record, because no client can read the run any more.

        This is called last, and perhaps twice.
        """
        if not self._dropped:
            self._dropped = True
            self._records.forget(self)
            principal, rid = self.run.name
            self._records._publish(DroppedMessage(rid=rid, principal=principal, why=why[:1000]))
