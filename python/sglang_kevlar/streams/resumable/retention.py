"""Decides which requests outlive their connection, for how long, and which go when memory is short.

A kept request belongs to a principal, the owner of an API key. Its client finds it by its idempotency key or its id. A
running request is kept while a client reads it, and for the retention time after the last client left. A request that
has ended is kept for that time after its end, or after a client last read it. Then it is *gone*: its name is remembered
for a while, so that a client who asks for it learns why it is no longer there.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field

from sglang_kevlar.streams.resumable.event_log import EventLog, Position

#: how many requests are kept, and how many names of gone requests are remembered
MOST_REQUESTS = 4096
#: bytes of memory that a request is assumed to need beside its body and its events
REQUEST_OVERHEAD = 8192
#: While the server shuts down, it waits for so many seconds for the client of a request to come back.
DRAIN_RETENTION = 5.0

NO_ROOM = "the responses that are kept take all of --stream-memory"


@dataclass(slots=True, eq=False)
class Kept:
    principal: str
    key: str
    rid: str
    #: digest of the request; one key is valid for one request only
    digest: bytes
    #: when a client last left or read, or when the request ended
    touched: float
    log: EventLog = field(default_factory=EventLog)
    clients: int = 0
    #: size of the request's body, until its endpoint has it
    body: int = 0
    ended: bool = False
    #: why no other client may read this request, although it goes on for those that do; None while others may
    closed: str | None = None
    #: why the request is no longer kept; None while it is
    gone: str | None = None


@dataclass(slots=True, frozen=True)
class Gone:
    rid: str
    reason: str


class NoCapacityError(Exception):
    """There is no room for another request. The message names the limit."""


class RidTakenError(Exception):
    """This principal has another kept request with this id."""


class Retention:
    def __init__(self, retention: float, memory: int, most: int = MOST_REQUESTS) -> None:
        """``retention``: seconds. ``memory``: bytes."""
        self.retention = retention
        self.memory = memory
        self.used = 0
        self._most = most
        # Both are in the order in which the requests came.
        # The first is by principal and key, the second by principal and id.
        self._by_key: dict[tuple[str, str], Kept] = {}
        self._by_rid: dict[tuple[str, str], Kept] = {}
        #: requests that have ended, in the order of their end
        self._ended: dict[Kept, None] = {}
        self._gone_keys: OrderedDict[tuple[str, str], Gone] = OrderedDict()
        self._gone_rids: OrderedDict[tuple[str, str], Gone] = OrderedDict()

    def __len__(self) -> int:
        return len(self._by_key)

    @property
    def ended(self) -> int:
        return len(self._ended)

    def find(self, principal: str, key: str) -> Kept | Gone | None:
        name = (principal, key)
        return self._by_key.get(name) or self._gone_keys.get(name)

    def find_rid(self, principal: str, rid: str) -> Kept | Gone | None:
        name = (principal, rid)
        return self._by_rid.get(name) or self._gone_rids.get(name)

    def add(self, principal: str, key: str, rid: str, digest: bytes, body: int, now: float) -> Kept:
        """Keep a new request, which `find` does not know. Raises NoCapacityError or RidTakenError."""
        if (principal, rid) in self._by_rid:
            raise RidTakenError
        if len(self) >= self._most and not self._drop_ended(f"{self._most} newer requests are kept"):
            raise NoCapacityError(f"{self._most} requests with an Idempotency-Key are running")
        if not self._make_room(REQUEST_OVERHEAD + body):
            raise NoCapacityError(NO_ROOM)
        kept = Kept(principal, key, rid, digest, touched=now, body=body)
        self.used += REQUEST_OVERHEAD + body
        self._by_key[principal, key] = self._by_rid[principal, rid] = kept
        # An earlier request with this id, under another key, may be remembered as gone.
        self._gone_rids.pop((principal, rid), None)
        return kept

    def reserve(self, size: int) -> bool:
        """Set room aside for a body that is being read, until `release`.
        Requests that have ended may have to go for it."""
        if not self._make_room(size):
            return False
        self.used += size
        return True

    def release(self, size: int) -> None:
        self.used -= size

    def body_taken(self, kept: Kept) -> None:
        """The endpoint has the body of the request, so that it need not be kept any more."""
        if kept.gone is None:
            self.used -= kept.body
        kept.body = 0

    def append(self, kept: Kept, event: bytes, position: Position) -> None:
        """Add an event. If there is no room for it, it is added all the same, and no further client may read the
        request.

        The caller then waits until the present clients have read it before it adds another event.
        """
        grown = kept.log.append(event, position)
        if kept.gone is not None:
            return
        if kept.closed is None and not self._make_room(grown):
            kept.closed = NO_ROOM
        self.used += grown

    def discard(self, kept: Kept, index: int) -> None:
        """Drop the events before ``index``."""
        shrunk = kept.log.discard(index)
        if kept.gone is None:
            self.used -= shrunk

    def attach(self, kept: Kept) -> None:
        kept.clients += 1

    def detach(self, kept: Kept, now: float) -> None:
        kept.clients -= 1
        kept.touched = now

    def end(self, kept: Kept, now: float) -> None:
        """The response of the request is complete."""
        kept.log.complete = kept.ended = True
        kept.touched = now
        if kept.gone is None:
            self._ended[kept] = None

    def forget(self, kept: Kept, reason: str) -> None:
        """Forget the request as if it had never existed: its key may be used again.
        Clients that read it go on reading."""
        if kept.gone is not None:
            return
        kept.gone = reason
        del self._by_key[kept.principal, kept.key], self._by_rid[kept.principal, kept.rid]
        self._ended.pop(kept, None)
        self.used -= REQUEST_OVERHEAD + kept.body + kept.log.size

    def drop(self, kept: Kept, reason: str) -> None:
        """Drop the events of the request at once, even if clients read them, and remember its name as gone."""
        if kept.gone is not None:
            return
        self.forget(kept, reason)
        kept.log.discard(kept.log.end)
        gone = Gone(kept.rid, reason)
        for names, name in ((self._gone_keys, kept.key), (self._gone_rids, kept.rid)):
            names[kept.principal, name] = gone
            while len(names) > self._most:
                names.popitem(last=False)

    def expires(self, kept: Kept) -> float | None:
        """When the request is dropped unless a client comes; None while it runs for a client."""
        return None if kept.clients and not kept.ended else kept.touched + self.retention

    def expire(self, now: float) -> list[Kept]:
        """Drop the requests whose time is over, and return them. The caller aborts those that still run."""
        over = []
        for kept in list(self._by_key.values()):
            due = self.expires(kept)
            if (due is not None and now >= due) or (kept.closed is not None and not kept.clients):
                over.append(kept)
        for kept in over:
            self.drop(kept, kept.closed or f"it was kept for {self.retention:g} s (--stream-retention)")
        return over

    def drain(self) -> None:
        """The server shuts down, so it no longer waits long for clients that may not come back."""
        self.retention = min(self.retention, DRAIN_RETENTION)

    def _make_room(self, size: int) -> bool:
        while self.used + size > self.memory:
            if not self._drop_ended("its events made room for newer ones (--stream-memory)"):
                return False
        return True

    def _drop_ended(self, reason: str) -> bool:
        """Drop the request that ended first and that no client reads. False: there is none."""
        for kept in self._ended:
            if not kept.clients:
                self.drop(kept, reason)
                return True
        return False
