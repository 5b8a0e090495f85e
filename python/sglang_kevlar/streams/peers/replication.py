"""Replicates the records of this frontend's streams to its peers.

An endpoint, and so its client, receives an output only after all peers have acknowledged it. So every peer has at least
what the client received, and any peer can resume the stream exactly. This frontend does not wait for a lost or slow
peer. Such a peer may have less than the client, and then refuses to resume the stream (`streams.resumable.lineage`)
instead of generating a different continuation.
"""

from __future__ import annotations

from collections import deque

from sglang_kevlar.streams.peers.protocol import (
    CompleteMessage,
    DroppedMessage,
    Name,
    OpenedMessage,
    Record,
    UnrecordedMessage,
    YieldedMessage,
    name_of,
    size_of,
    without_content,
)

#: A peer is too slow when more than this, of the bytes published since it joined, is unacknowledged.
MAX_LAG_BYTES = 64 << 20
#: Size limit of all records. A joining peer receives them all at once, and they must fit, with whatever is published
#: meanwhile, into a session's backlog (`cluster.sessions.link.MAX_UNACKED_BYTES`).
MAX_TOTAL_RECORD_BYTES = 128 << 20


class _Peer:
    def __init__(self, position: int) -> None:
        #: Position and size of each record that the peer has not acknowledged.
        self.unacknowledged: deque[tuple[int, int]] = deque()
        #: The sum of those sizes.
        self.behind = 0
        self.sent = 0
        #: Position of the last record that the peer has acknowledged.
        self.has = -2
        #: Outputs wait for this peer only once it has acknowledged its initial snapshot. Waiting earlier would delay
        #: all streams.
        self.waited_from = position - 1
        self.waited = False


class Replication:
    """Positions number this frontend's records from 0. All peers receive the records in this order."""

    def __init__(self, max_behind: int = MAX_LAG_BYTES) -> None:
        self._max_behind = max_behind
        #: The records of each stream, in order.
        self._records: dict[Name, list[Record]] = {}
        #: The size of those records, for each stream whose outputs are still replicated.
        self._copied: dict[Name, int] = {}
        self._next = 0
        self._peers: dict[str, _Peer] = {}
        self.bytes = 0
        #: The commit position: every peer that outputs wait for has all earlier records, so clients may receive them.
        self.safe = 0

    @property
    def current(self) -> list[str]:
        """The names of the peers that have everything that clients have received."""
        return [name for name, peer in self._peers.items() if peer.waited and peer.has + 1 >= self.safe]

    def publish(self, record: Record) -> int:
        """Queue ``record`` for every peer. Returns its position; clients may receive it once `safe` is larger."""
        name = name_of(record)
        if isinstance(record, OpenedMessage):
            assert name not in self._records, f"request {name} is recorded already"
            self._records[name] = []
            self._copied[name] = 0
        elif isinstance(record, YieldedMessage):
            assert record.number == len(self._records[name]) - 1, f"outputs of {name} out of order"
        position = self._next
        self._next += 1
        size = size_of(record)
        if isinstance(record, DroppedMessage):
            self.bytes -= _bytes(self._records.pop(name))
            self._copied.pop(name, None)
        elif isinstance(record, UnrecordedMessage):
            before = self._records[name]
            assert isinstance(before[0], OpenedMessage)
            remaining: list[Record] = [without_content(before[0]), record]
            self._records[name] = remaining
            del self._copied[name]
            self.bytes += _bytes(remaining) - _bytes(before)
        else:
            self._records[name].append(record)
            self.bytes += size
            if name in self._copied:
                self._copied[name] += size
        for peer in self._peers.values():
            self._sent(peer, position, size)
        self._update_safe()
        return position

    def largest(self, limit: int) -> Name | None:
        """The largest replicated stream, if all records exceed ``limit`` bytes. Its replication should stop."""
        if self.bytes <= limit:
            return None
        return max(self._copied, key=self._copied.__getitem__, default=None)

    def joined(self, name: str) -> list[Record | CompleteMessage]:
        """A peer has connected, replacing any earlier session. Returns the snapshot to send before any newer record."""
        peer = self._peers[name] = _Peer(self._next)
        snapshot = [record for records in self._records.values() for record in records]
        for _ in snapshot:
            self._sent(peer, -1, 0)
        # The snapshot is complete only when the peer has also acknowledged the `CompleteMessage`.
        self._sent(peer, self._next - 1, 0)
        return [*snapshot, CompleteMessage()]

    def left(self, name: str) -> None:
        """A peer's session has ended, so outputs no longer wait for that peer."""
        self._peers.pop(name, None)
        self._update_safe()

    def acknowledged(self, name: str, count: int) -> None:
        """The peer acknowledges the first ``count`` messages of its session. Raises ValueError if fewer were sent."""
        peer = self._peers[name]
        if count > peer.sent:
            raise ValueError(f"frontend {name} acknowledges {count} records of {peer.sent}")
        while peer.unacknowledged and peer.sent - len(peer.unacknowledged) < count:
            position, size = peer.unacknowledged.popleft()
            peer.behind -= size
            peer.has = max(peer.has, position)
        peer.waited |= peer.has >= peer.waited_from
        self._update_safe()

    def too_slow(self) -> list[str]:
        """Names of peers that are too slow. The caller ends their sessions."""
        return [name for name, peer in self._peers.items() if peer.behind > self._max_behind]

    def _sent(self, peer: _Peer, position: int, size: int) -> None:
        peer.unacknowledged.append((position, size))
        peer.behind += size
        peer.sent += 1

    def _update_safe(self) -> None:
        # Never decrease: a peer that has just joined may have less than clients have already received.
        committed = min((peer.has + 1 for peer in self._peers.values() if peer.waited), default=self._next)
        self.safe = max(self.safe, committed)


def _bytes(records: list[Record]) -> int:
    return sum(map(size_of, records))
