"""Prefetches the KV of requests that still run on another group and are about to migrate to this one.

Each scheduler step copies one bounded piece, so that this group's own requests keep generating tokens.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from sglang_kevlar.core import clock
from sglang_kevlar.kv.messages import CopiedKvOutput, CopyKvEarlyReq
from sglang_kevlar.kv.replication.index import Origin

if TYPE_CHECKING:
    from sglang_kevlar.kv.persistent.namespaces import Namespace

#: bytes of KV that one step copies, on each rank
PIECE_BYTES = 8 << 20
#: the interval between polls for KV that has not arrived yet
POLL_INTERVAL_S = 0.01


@dataclass
class Context:
    """The prompt and output of one request, and the progress of its prefetch."""

    rid: str
    origin: Origin
    tokens: array[int]
    #: the keys of its blocks, if they are replicated from another host
    keys: Sequence[bytes] = ()
    #: how long to wait for those blocks (monotonic time)
    deadline: float = 0.0
    #: None until the first piece
    namespace: Namespace | None = None
    #: how many pages are here, and the hash of the last one
    done: int = 0
    last_hash: bytes = b""

    @classmethod
    def of(cls, request: CopyKvEarlyReq, keys: Sequence[bytes] = (), deadline: float = 0.0) -> Context:
        assert request.rid is not None
        return cls(request.rid, (request.extra_key, request.cache_salt), request.tokens, keys, deadline)


class Source(Protocol):
    """Where KV is found."""

    def next_piece(self, context: Context) -> Any | None:
        """The next copy order for all ranks, or None if nothing more is available now."""

    def missing(self, context: Context) -> int:
        """How many tokens have no KV here, not counting a partial last page or block."""


class KvPrefetcher:
    """The first rank has one for each source, and polls it in each step."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._contexts: deque[Context] = deque()
        self._replies: list[CopiedKvOutput] = []
        self._next_poll = 0.0

    def __len__(self) -> int:
        return len(self._contexts)

    def add(self, context: Context) -> None:
        self._contexts.append(context)
        self._next_poll = 0.0

    def next(self) -> Any | None:
        """This step's copy order, if any."""
        now = clock.monotonic()
        if now < self._next_poll:
            return None
        for _ in range(len(self._contexts)):
            context = self._contexts[0]
            if (order := self._source.next_piece(context)) is not None:
                return order
            self._contexts.popleft()
            if now < context.deadline and self._source.missing(context):
                self._contexts.append(context)
            else:
                self._end(context)
        self._next_poll = now + POLL_INTERVAL_S
        return None

    def stop(self) -> None:
        """End all prefetches, because the cache was flushed or the weights are changing."""
        while self._contexts:
            self._end(self._contexts.popleft())

    def take_replies(self) -> list[CopiedKvOutput]:
        """Take the replies that are still to be sent to the frontend."""
        replies, self._replies = self._replies, []
        return replies

    def _end(self, context: Context) -> None:
        self._replies.append(CopiedKvOutput(rid=context.rid, missing=self._source.missing(context)))
