"""Copies the records of this frontend's requests to its peers.

An endpoint, and so its client, gets an output only when all peers have it. So every peer knows at least what a client
was told, and any of them can continue a request exactly. This frontend does not wait for a peer that was lost or is too
slow. Then a peer may know less than a client, and it refuses to continue such a request (`streams.resumable.lineage`)
instead of making up the rest anew.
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

#: A peer is too slow when it has so many bytes unacknowledged, of those published since it joined.
MAX_BEHIND = 64 << 20
#: Most bytes of all records. A peer that joins gets all of them at once, and has to take them, and what is published
#: meanwhile, within the limit of a session (`cluster.sessions.link.MAX_UNSEEN_BYTES`).
MAX_RECORDS = 128 << 20


class _Peer:
    def __init__(self, position: int) -> None:
        #: position and size of each record that the peer has not acknowledged
        self.unacknowledged: deque[tuple[int, int]] = deque()
        #: sum of these sizes
        self.behind = 0
        self.sent = 0
        #: position of the last record that the peer has
        self.has = -2
        #: Outputs wait for this peer only once it has everything that was there when it joined.
        #: Before that it would delay all.
        self.waited_from = position - 1
        self.waited = False


class Replication:
    """Positions count the records of this frontend from 0. All peers get the records in this order."""

    def __init__(self, max_behind: int = MAX_BEHIND) -> None:
        self._max_behind = max_behind
        #: records of each request, in order
        self._records: dict[Name, list[Record]] = {}
        #: bytes of these records, of each request whose outputs are copied
        self._copied: dict[Name, int] = {}
        self._next = 0
        self._peers: dict[str, _Peer] = {}
        self.bytes = 0
        #: Clients may be told everything before this position: all peers for which outputs wait have it.
        self.safe = 0

    @property
    def current(self) -> list[str]:
        """Names of the peers that have everything that clients were told."""
        return [name for name, peer in self._peers.items() if peer.waited and peer.has + 1 >= self.safe]

    def publish(self, record: Record) -> int:
        """Send ``record`` to every peer. Returns its position; clients may be told of it once `safe` is larger."""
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
            kept: list[Record] = [without_content(before[0]), record]
            self._records[name] = kept
            del self._copied[name]
            self.bytes += _bytes(kept) - _bytes(before)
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
        """Name of the request whose records should no longer be copied, because all take more than ``limit`` bytes."""
        if self.bytes <= limit:
            return None
        return max(self._copied, key=self._copied.__getitem__, default=None)

    def joined(self, name: str) -> list[Record | CompleteMessage]:
        """A peer has connected, and replaces its earlier session. Returns the records to send before any newer one."""
        peer = self._peers[name] = _Peer(self._next)
        snapshot = [record for records in self._records.values() for record in records]
        for _ in snapshot:
            self._sent(peer, -1, 0)
        # The peer has everything that was there only when it has acknowledged this message, too.
        self._sent(peer, self._next - 1, 0)
        return [*snapshot, CompleteMessage()]

    def left(self, name: str) -> None:
        """The session of a peer has ended, so nothing waits for it any more."""
        self._peers.pop(name, None)
        self._update_safe()

    def acknowledged(self, name: str, count: int) -> None:
        """The peer has the first ``count`` messages of its session. Raises ValueError if it was not sent so many."""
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
        # This never goes back: a peer that has just joined may know less than clients were told before.
        everywhere = min((peer.has + 1 for peer in self._peers.values() if peer.waited), default=self._next)
        self.safe = max(self.safe, everywhere)


def _bytes(records: list[Record]) -> int:
    return sum(map(size_of, records))
