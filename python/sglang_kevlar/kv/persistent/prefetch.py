"""Brings KV of requests here that still run in another group, and are about to go on in this one.

Each step of the scheduler takes over a piece, so that the requests of this group get their tokens in between.
"""

from __future__ import annotations

import time
from array import array
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from sglang_kevlar.kv.messages import CopiedKvOutput, CopyKvEarlyReq
from sglang_kevlar.kv.replication.index import Origin

if TYPE_CHECKING:
    from sglang_kevlar.kv.persistent.namespaces import Namespace

#: bytes of KV that one step copies, on each rank
PIECE_BYTES = 8 << 20
#: seconds between two looks for KV that has not arrived
POLL_INTERVAL_S = 0.01


@dataclass
class Context:
    """Prompt and output of one request, and how far its KV has come."""

    rid: str
    origin: Origin
    tokens: array[int]
    #: those of its blocks, if copies of them arrive from another host
    keys: Sequence[bytes] = ()
    #: until when they may arrive (monotonic time)
    deadline: float = 0.0
    #: None until the first piece
    namespace: Namespace | None = None
    #: so many pages are there, and this is the hash of the last one
    done: int = 0
    last_hash: bytes = b""

    @classmethod
    def of(cls, request: CopyKvEarlyReq, keys: Sequence[bytes] = (), deadline: float = 0.0) -> Context:
        assert request.rid is not None
        return cls(request.rid, (request.extra_key, request.cache_salt), request.tokens, keys, deadline)


class Source(Protocol):
    """Where KV is found."""

    def next_piece(self, context: Context) -> Any | None:
        """What all ranks are to copy next. None: there is no more now."""

    def missing(self, context: Context) -> int:
        """How many tokens have no KV here, without those that count only together with later ones."""


class KvPrefetcher:
    """The first rank has one for each source, and uses it in each step."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._contexts: deque[Context] = deque()
        self._answers: list[CopiedKvOutput] = []
        self._look_at = 0.0

    def __len__(self) -> int:
        return len(self._contexts)

    def add(self, context: Context) -> None:
        self._contexts.append(context)
        self._look_at = 0.0

    def next(self) -> Any | None:
        """What this step copies."""
        now = time.monotonic()
        if now < self._look_at:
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
        self._look_at = now + POLL_INTERVAL_S
        return None

    def stop(self) -> None:
        """The cache was flushed, or the weights change."""
        while self._contexts:
            self._end(self._contexts.popleft())

    def answers(self) -> list[CopiedKvOutput]:
        """Those that the frontend has not got yet."""
        answers, self._answers = self._answers, []
        return answers

    def _end(self, context: Context) -> None:
        self._answers.append(CopiedKvOutput(rid=context.rid, missing=self._source.missing(context)))
