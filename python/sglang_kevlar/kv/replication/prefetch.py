"""Promotes the KV of requests that still run on a prefill group and are about to be handed off to this group.

Each scheduler step promotes one bounded piece, so that this group's own requests keep generating tokens.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from sglang_kevlar.core import clock
from sglang_kevlar.kv.common.keys import Origin
from sglang_kevlar.kv.messages import CopiedKvOutput, CopyKvEarlyReq
from sglang_kevlar.kv.replication.lookup import Lookups, PromoteReq

#: bytes of KV that one step copies, on each rank
PIECE_BYTES = 8 << 20
#: the interval between polls for KV that has not arrived yet
POLL_INTERVAL_S = 0.01
#: how long a handoff waits for its KV; the frontend waits slightly longer
ARRIVAL_TIMEOUT_S = 8.0
#: A checkpoint is taken up to so many tokens after it is due.
CHECKPOINT_DELAY_TOKENS = 64


@dataclass
class _Context:
    """The prompt and output of one request, and the progress of its prefetch."""

    rid: str
    origin: Origin
    tokens: array[int]
    #: the keys of its blocks
    keys: Sequence[bytes]
    #: how long to wait for those blocks (monotonic time)
    deadline: float
    #: the first block of the piece that the last step has offered
    offered: int | None = None


class KvPrefetcher:
    """The first rank has one, and polls it in each step."""

    def __init__(self, lookups: Lookups, block: int, block_bytes: int) -> None:
        """A block has ``block`` tokens and ``block_bytes`` bytes of KV."""
        self._lookups, self._block, self._piece_blocks = lookups, block, max(1, PIECE_BYTES // block_bytes)
        self._contexts: deque[_Context] = deque()
        self._replies: list[CopiedKvOutput] = []
        self._next_poll = 0.0
        #: the tokens between two checkpoints of a request; 0 for a model that needs none
        self.checkpoint_interval_tokens = 0

    def __len__(self) -> int:
        return len(self._contexts)

    def add(self, request: CopyKvEarlyReq, content: str) -> None:
        """``content``: the name of the weights. If it is empty, no KV can arrive."""
        origin = request.extra_key, request.cache_salt
        # The last token is computed in any case, for its logits.
        keys = self._lookups.names_of(content, origin, request.tokens[:-1])
        deadline = clock.monotonic() + ARRIVAL_TIMEOUT_S if content else 0.0
        self._contexts.append(_Context(request.rid or "", origin, request.tokens, keys, deadline))
        self._next_poll = 0.0

    def next(self) -> PromoteReq | None:
        """This step's order, if any."""
        now = clock.monotonic()
        if now < self._next_poll:
            return None
        for _ in range(len(self._contexts)):
            context = self._contexts[0]
            if (order := self._next_piece(context)) is not None:
                return order
            self._contexts.popleft()
            if now < context.deadline and self._arrived_blocks(context) < len(context.keys):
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

    def _next_piece(self, context: _Context) -> PromoteReq | None:
        first = self._lookups.cached_blocks(context.tokens, context.origin)
        if first == context.offered:
            # The last offer failed: a rank lacked the blocks or the capacity. Skip one step before retrying.
            context.offered = None
            return None
        keys = list(context.keys[first : first + self._piece_blocks])
        if not keys or not (order := self._lookups.promotion(context.tokens, context.origin, first, keys)).keys:
            return None
        context.offered = first
        return order

    def _arrived_blocks(self, context: _Context) -> int:
        return min(len(context.keys), self._lookups.cached_blocks(context.tokens, context.origin))

    def _missing(self, context: _Context) -> int:
        """How many tokens the request would recompute for want of KV that is yet to arrive."""
        tokens, arrived = len(context.keys) * self._block, self._arrived_blocks(context) * self._block
        # Rows are useless without a checkpoint. It may lie after these tokens, so waiting would not help: the frontend
        # asks again, with the tokens that the request has by then.
        if interval := self.checkpoint_interval_tokens:
            due = (tokens - CHECKPOINT_DELAY_TOKENS) // interval * interval
            if (checkpoint := self._lookups.last_checkpoint(context.keys)) < due:
                arrived = min(arrived, checkpoint)
        return tokens - arrived

    def _end(self, context: _Context) -> None:
        self._replies.append(CopiedKvOutput(rid=context.rid, missing=self._missing(context)))
