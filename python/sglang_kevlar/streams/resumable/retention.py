"""The retention policy of resumable streams: how long they outlive their connection, and which are evicted first.

A stream belongs to a principal, the owner of an API key. Its client finds it by idempotency key or by its id. A
running stream is retained while a client reads it, and for the retention time after the last client disconnects. A
finished stream is retained for that time after its end or its last read. Then it is *gone*: a tombstone remains for a
while, so that a client that asks for the stream learns why it was dropped.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field

from sglang_kevlar.streams.resumable.event_log import EventLog, Position

#: Limit of retained streams, and separately of tombstones.
MAX_STREAMS = 4096
#: Estimated memory of a request besides its body and events.
REQUEST_OVERHEAD_BYTES = 8192
#: How long a draining server waits for a client to reconnect.
DRAIN_RETENTION_S = 5.0

MEMORY_FULL = "retained streams use all of --stream-memory"


@dataclass(slots=True, eq=False)
class RetainedStream:
    principal: str
    key: str
    #: The stream's public name (`stream_id.rid_of`).
    rid: str
    #: Digest of the request. An idempotency key is valid for one request only.
    digest: bytes
    #: When a client last read or disconnected, or when the request finished.
    touched: float
    log: EventLog = field(default_factory=EventLog)
    clients: int = 0
    #: Size of the request body, until the endpoint has consumed it.
    body: int = 0
    ended: bool = False
    #: Why no new client may attach, although the stream continues for its current clients; None while they may.
    closed: str | None = None
    #: Why the stream was dropped; None while it is retained.
    gone: str | None = None


@dataclass(slots=True, frozen=True)
class Gone:
    rid: str
    reason: str


class NoCapacityError(Exception):
    """There is no capacity for another stream. The message names the limit."""


class Retention:
    def __init__(self, retention: float, memory: int, most: int = MAX_STREAMS) -> None:
        """``retention``: the retention time in seconds. ``memory``: the budget in bytes. ``most``: the stream limit."""
        self.retention = retention
        self.memory = memory
        self.used = 0
        self._max_streams = most
        # Streams by (principal, key) and by (principal, request id), both in arrival order.
        self._by_key: dict[tuple[str, str], RetainedStream] = {}
        self._by_rid: dict[tuple[str, str], RetainedStream] = {}
        #: Finished streams, in the order in which they finished.
        self._ended: dict[RetainedStream, None] = {}
        self._gone_keys: OrderedDict[tuple[str, str], Gone] = OrderedDict()
        self._gone_rids: OrderedDict[tuple[str, str], Gone] = OrderedDict()

    def __len__(self) -> int:
        return len(self._by_key)

    @property
    def ended(self) -> int:
        return len(self._ended)

    def find(self, principal: str, key: str) -> RetainedStream | Gone | None:
        name = (principal, key)
        return self._by_key.get(name) or self._gone_keys.get(name)

    def find_rid(self, principal: str, rid: str) -> RetainedStream | Gone | None:
        name = (principal, rid)
        return self._by_rid.get(name) or self._gone_rids.get(name)

    def add(self, principal: str, key: str, rid: str, digest: bytes, body: int, now: float) -> RetainedStream:
        """Retain a new stream, whose key and ``rid`` no retained stream has. Raises NoCapacityError."""
        if len(self) >= self._max_streams and not self._evict_finished(
            f"{self._max_streams} newer streams are retained"
        ):
            raise NoCapacityError(f"{self._max_streams} requests with an Idempotency-Key are running")
        if not self._evict_for(REQUEST_OVERHEAD_BYTES + body):
            raise NoCapacityError(MEMORY_FULL)
        stream = RetainedStream(principal, key, rid, digest, touched=now, body=body)
        self.used += REQUEST_OVERHEAD_BYTES + body
        self._by_key[principal, key] = self._by_rid[principal, rid] = stream
        return stream

    def reserve(self, size: int) -> bool:
        """Reserve memory for a request body that is being read, until `release`. May evict finished streams."""
        if not self._evict_for(size):
            return False
        self.used += size
        return True

    def release(self, size: int) -> None:
        self.used -= size

    def body_consumed(self, stream: RetainedStream) -> None:
        """Release the memory of the request body, which the endpoint has consumed."""
        if stream.gone is None:
            self.used -= stream.body
        stream.body = 0

    def append(self, stream: RetainedStream, event: bytes, position: Position) -> None:
        """Add an event. If it exceeds the budget, it is added anyway and the stream is closed to new clients.

        The caller must then wait until the current clients have read the event before it adds another.
        """
        grown = stream.log.append(event, position)
        if stream.gone is not None:
            return
        if stream.closed is None and not self._evict_for(grown):
            stream.closed = MEMORY_FULL
        self.used += grown

    def discard(self, stream: RetainedStream, index: int) -> None:
        """Drop the events before ``index``."""
        shrunk = stream.log.discard(index)
        if stream.gone is None:
            self.used -= shrunk

    def attach(self, stream: RetainedStream) -> None:
        stream.clients += 1

    def detach(self, stream: RetainedStream, now: float) -> None:
        stream.clients -= 1
        stream.touched = now

    def end(self, stream: RetainedStream, now: float) -> None:
        """Mark the response as complete."""
        stream.log.complete = stream.ended = True
        stream.touched = now
        if stream.gone is None:
            self._ended[stream] = None

    def forget(self, stream: RetainedStream, reason: str) -> None:
        """Forget the stream without a tombstone, so that its key may be reused. Attached clients keep reading."""
        if stream.gone is not None:
            return
        stream.gone = reason
        del self._by_key[stream.principal, stream.key], self._by_rid[stream.principal, stream.rid]
        self._ended.pop(stream, None)
        self.used -= REQUEST_OVERHEAD_BYTES + stream.body + stream.log.size

    def drop(self, stream: RetainedStream, reason: str) -> None:
        """Discard the stream's events immediately, even if clients are reading, and leave a tombstone."""
        if stream.gone is not None:
            return
        self.forget(stream, reason)
        stream.log.discard(stream.log.end)
        gone = Gone(stream.rid, reason)
        for names, name in ((self._gone_keys, stream.key), (self._gone_rids, stream.rid)):
            names[stream.principal, name] = gone
            while len(names) > self._max_streams:
                names.popitem(last=False)

    def expires(self, stream: RetainedStream) -> float | None:
        """When the stream expires unless a client attaches; None while it is running and has a client."""
        return None if stream.clients and not stream.ended else stream.touched + self.retention

    def expire(self, now: float) -> list[RetainedStream]:
        """Drop and return the expired streams. The caller aborts those that are still running."""
        expired = []
        for stream in list(self._by_key.values()):
            due = self.expires(stream)
            if (due is not None and now >= due) or (stream.closed is not None and not stream.clients):
                expired.append(stream)
        for stream in expired:
            self.drop(stream, stream.closed or f"it expired after {self.retention:g} s (--stream-retention)")
        return expired

    def drain(self) -> None:
        """Shorten the retention time for shutdown, because disconnected clients may never come back."""
        self.retention = min(self.retention, DRAIN_RETENTION_S)

    def _evict_for(self, size: int) -> bool:
        while self.used + size > self.memory:
            if not self._evict_finished("it was evicted for newer streams (--stream-memory)"):
                return False
        return True

    def _evict_finished(self, reason: str) -> bool:
        """Evict the earliest-finished stream that has no client. Returns False if there is none."""
        for stream in self._ended:
            if not stream.clients:
                self.drop(stream, reason)
                return True
        return False
