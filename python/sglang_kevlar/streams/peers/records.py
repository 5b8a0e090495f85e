"""Replicates the records of this frontend's resumable streams to its peers, and stores theirs.

An output is released to its client only after the peers have acknowledged it. So if this frontend is lost, a peer has
everything that the client has received, and can resume from there. `streams.peers.directory` decides which frontend
owns a request, and `streams.peers.replication` which records are safely replicated.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from sglang_kevlar.cluster import protocol
from sglang_kevlar.core import clock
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

#: A lost frontend may reconnect, and may have a request that no other frontend knows. For this long, clients that ask
#: for such a request are told to retry; afterwards, that no frontend has it.
LOST_PEER_TIMEOUT_S = 10.0

#: A peer that joins receives all records, up to 128 MiB. About this much is sent per event loop iteration.
FLUSH_BUDGET_BYTES = 4 << 20


class PeerRecords:
    """The records of all frontends. `streams.peers.startup` sets the three attributes below before use.

    ``adopt`` is called with the streams of a lost frontend that this frontend must adopt. ``abandon`` is called with
    a principal, a request id and a reason, and ends that local run because a peer has the same request.
    """

    links: PeerLinks
    adopt: Callable[[list[Adopt]], None]
    abandon: Callable[[str, str, str], None]
    #: Whether the peers shut down together with this frontend, as those of one launch do.
    peers_stop_together = False

    def __init__(
        self,
        name: str,
        tag: str,
        expected: Iterable[str],
        memory: int,
        retention: float,
    ) -> None:
        """``name`` and ``tag`` identify this frontend and its process. ``expected`` names the peers that should join.

        ``memory`` bounds the records, in bytes. A lost peer's records expire after ``retention`` seconds.
        """
        self.directory = Directory(name, tag, expected, clock.monotonic(), LOST_PEER_TIMEOUT_S)
        self._replication = Replication()
        self._memory = memory
        self._retention = retention
        #: The connected peers, by name.
        self.identities: dict[str, protocol.Identity] = {}
        #: One future per connected peer, done when its session ends.
        self._leaving: dict[str, asyncio.Future[None]] = {}
        self._records: dict[Name, RunRecord] = {}
        self._outboxes: dict[str, list[PeerMessage]] = {}
        self._received: dict[str, int] = {}
        self._flush: asyncio.Handle | None = None
        #: Waiters for records to be replicated, ordered by record position.
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()
        self._closed = False

    def close(self) -> None:
        """Call at shutdown, so that the sessions that end then are not treated as lost peers."""
        self._closed = True

    def leaving(self, name: str) -> asyncio.Future[None]:
        """A future that is done when the session with this frontend ends. Raises KeyError if there is none."""
        return self._leaving[name]

    # -- this frontend's own records

    def begin(
        self, rid: str, stream_id: str, identity: Identity, lineage: Lineage | None, request: HttpRequest
    ) -> RunRecord:
        """Open the record of a run, before its endpoint starts. ``lineage`` is given if the run was adopted."""
        for stale in self.directory.conflicting_runs(rid, identity):
            self._records[stale.name].drop("its key or id was reused")
        run = self.directory.started(rid, identity, lineage)
        principal, key = identity
        before = list(run.lineage.before)
        opened = OpenedMessage(
            rid=rid, principal=principal, stream_id=stream_id, key=key, before=before, request=request
        )
        why_not = why_not_recorded(request, size_of(opened))
        record = self._records[run.name] = RunRecord(self, run)
        self._publish(opened if why_not is None else without_content(opened))
        if why_not is not None:
            record.stop_recording(why_not)
        return record

    def forget(self, record: RunRecord) -> None:
        """To be called when a record was dropped."""
        del self._records[record.run.name]
        self.directory.dropped(record.run)

    @property
    def has_successor(self) -> bool:
        """Whether an up-to-date peer will adopt this frontend's streams after it shuts down."""
        return not self.peers_stop_together and bool(self._replication.current)

    def status(self) -> list[dict[str, Any]]:
        """The ``frontends`` field of /kevlar/status."""
        current = set(self._replication.current)
        return [
            {
                "name": name,
                "state": "current" if name in current else "joining",
                "url": self.identities[name].url,
            }
            for name in self.directory.peers
        ]

    def _publish(self, record: Record) -> int:
        """Send a record to the other frontends. Returns its position, for `_wait_replicated`."""
        position = self._replication.publish(record)
        for name in self._outboxes:
            self._enqueue(name, record)
        for name in self._replication.too_slow():
            self.links.reject(name, "it cannot keep up with this frontend's records")
        if (largest := self._replication.largest(min(self._memory, MAX_TOTAL_RECORD_BYTES))) is not None:
            self._records[largest].stop_recording("there was not enough memory for its output (--stream-memory)")
        return position

    async def _wait_replicated(self, position: int) -> None:
        """Wait until the peers have acknowledged all records up to this position."""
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
        adopted = self.directory.joined(name, peer.instance, clock.monotonic())
        self.identities[name] = peer
        self._received[name] = 0
        self._outboxes[name] = []
        self._leaving[name] = asyncio.get_running_loop().create_future()
        for message in self._replication.joined(name):
            self._enqueue(name, message)
        self._wake()
        self.adopt(adopted)

    def left(self, name: str) -> None:
        del self._outboxes[name], self._received[name], self.identities[name]
        self._leaving.pop(name).set_result(None)
        self._replication.left(name)
        self._wake()
        now = clock.monotonic()
        adopted = self.directory.lost(name, now)
        if self._closed:
            return
        # Pass the time of the loss instead of reading the clock in the callback: uvloop rounds to milliseconds, and may
        # fire slightly early.
        asyncio.get_running_loop().call_later(self._retention, self.directory.expire, now)
        if adopted:
            logger.warning("Frontend %s is lost; adopting %d of its requests", name, len(adopted))
        self.adopt(adopted)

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
            self._received[name] += 1
            if abandoned is not None:
                self.abandon(abandoned.identity[0], abandoned.rid, f"frontend {name} has the same request")
                if name not in self._received:
                    return  # publishing the drop of the abandoned run ended the session
        if any(not isinstance(message, TakenMessage) for message in messages):
            self.directory.evict_to_limit(self._memory)
            self._enqueue(name, TakenMessage(count=self._received[name]))
        self._wake()

    def _enqueue(self, name: str, message: PeerMessage) -> None:
        self._outboxes[name].append(message)
        if self._flush is None:
            self._flush = asyncio.get_running_loop().call_soon(self._send)

    def _send(self) -> None:
        self._flush = None
        for name in list(self._outboxes):
            if messages := self._outboxes.get(name):
                count = _count_within_budget(messages)
                self._outboxes[name] = messages[count:]
                self.links.send(name, messages[:count])
        if self._flush is None and any(self._outboxes.values()):
            self._flush = asyncio.get_running_loop().call_soon(self._send)


def _count_within_budget(messages: list[PeerMessage]) -> int:
    """How many of these messages to send in one event loop iteration."""
    size = 0
    for count, message in enumerate(messages):
        if size > FLUSH_BUDGET_BYTES:
            return count
        size += size_of(message)
    return len(messages)


class RunRecord:
    """The record of one local run. Peers receive its messages in order."""

    def __init__(self, records: PeerRecords, run: Run) -> None:
        self._records = records
        self.run = run
        self.lineage = run.lineage
        self._yields = 0
        self._ended = False
        #: Once set, nothing more is published.
        self._dropped = False
        #: Position of the `UnrecordedMessage` that stopped the recording of outputs; None while they are recorded.
        self._unrecorded_at: int | None = None

    @property
    def is_adoptable(self) -> bool:
        """Whether a peer has the complete record, and can adopt the run."""
        return self._unrecorded_at is None and not self._dropped and self._records.has_successor

    def close(self) -> None:
        """Stop recording, and leave the existing record with the peers."""
        self._dropped = True

    def read(self) -> None:
        """Mark the run as read by a client. From now on it must not be abandoned in favour of a peer's duplicate."""
        self.run.read = True

    async def output(self, messages: list[bytes], offset: int) -> None:
        """Record an output; ``offset`` is the token count up to its end. Returns when the peers have acknowledged
        it."""
        if self._dropped:
            return
        principal, rid = self.run.name
        record = YieldedMessage(rid=rid, principal=principal, number=self._yields, offset=offset, messages=messages)
        if self._unrecorded_at is None and size_of(record) > MAX_RECORD_BYTES:
            self.stop_recording(f"one of its outputs is larger than {MAX_RECORD_BYTES >> 20} MiB")
        if self._unrecorded_at is None:
            self._yields += 1
            await self._records._wait_replicated(self._records._publish(record))
        else:
            await self._records._wait_replicated(self._unrecorded_at)

    async def alone(self, why: str) -> None:
        """Stop recording outputs. Returns when the peers know that they cannot resume this run."""
        self.stop_recording(why)
        if self._unrecorded_at is not None:
            await self._records._wait_replicated(self._unrecorded_at)

    def stop_recording(self, why: str) -> None:
        """Like `alone`, without waiting."""
        if self._unrecorded_at is None and not self._dropped:
            principal, rid = self.run.name
            self._unrecorded_at = self._records._publish(
                UnrecordedMessage(rid=rid, principal=principal, why=why[:1000])
            )

    def end(self, failure: tuple[int, str, str, int | None] | None) -> None:
        """Record that the endpoint has ended."""
        if not (self._ended or self._dropped):
            self._ended = True
            principal, rid = self.run.name
            self._records._publish(EndedMessage(rid=rid, principal=principal, failure=failure))

    def drop(self, why: str) -> None:
        """Tell the peers to delete the record, because no client can read the run any more.

        This is the last call on a record, and is idempotent.
        """
        if not self._dropped:
            self._dropped = True
            self._records.forget(self)
            principal, rid = self.run.name
            self._records._publish(DroppedMessage(rid=rid, principal=principal, why=why[:1000]))
