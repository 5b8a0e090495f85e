"""A second copy of a rank's KV in its own store, beside the one at a sibling, so that the replica restarts warm.

The scheduler exports each block once, and only the sibling's store decides what it exports. The sender's thread passes
the same bytes on to the own store. There they count as KV of finished requests, so they evict no copy that a failover
needs, and are evicted for those.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from sglang_kevlar.core import clock
from sglang_kevlar.kv.common.keys import CHECKPOINT_SUFFIX
from sglang_kevlar.kv.replication.blocks import Rows
from sglang_kevlar.kv.replication.link_state import SentSequence, ShadowLink, Span
from sglang_kevlar.kv.replication.protocol import ShadowCounters, StoreAddress
from sglang_kevlar.kv.replication.sender import ShadowSender

if TYPE_CHECKING:
    import torch

    from sglang_kevlar.kv.replication.pool_rows import PoolRows

#: If the own store drops a backfill within this time, it has no memory to spare, and gets none for the rest of it.
FULL_STORE_PAUSE_S = 30.0


class TeeSender:
    """Has the methods of `ShadowSender`. While the target takes no KV, the own store takes its place."""

    def __init__(
        self, to_target: ShadowSender, to_own: ShadowSender, own_store: StoreAddress, counters: ShadowCounters
    ) -> None:
        """Neither sender has started. ``counters``: those of ``to_target``."""
        self._to_target, self._to_own = to_target, to_own
        self._own_store = own_store
        self._counters = counters
        self.staged_bytes, self.min_free_blocks = to_target.staged_bytes, to_target.min_free_blocks
        #: what the sender's thread has yet to pass on to the own store; the target's staging memory bounds the copies
        self._pending: deque[Callable[[], None]] = deque()
        #: held while anything is queued for the own store
        self._lock = threading.Lock()
        #: by name: the last block that the own store has got of each checkpoint that is still in use
        self._checkpoint_ends: dict[bytes, bytes] = {}

    def start(self) -> None:
        self._to_target.start(self._to_own, self._on_wake)

    def stop(self) -> None:
        self._to_target.stop()

    # -- the scheduler's side

    def retarget(self, target: StoreAddress | None) -> None:
        self._to_target.retarget(target)
        self._to_own.retarget(None if target == self._own_store else self._own_store)

    @property
    def link(self) -> ShadowLink | None:
        return self._leading().link

    @property
    def second_link(self) -> ShadowLink | None:
        """The link to the own store, unless that is `link`."""
        return self._to_own.link if self._target_takes_kv() else None

    @property
    def waiting_tokens(self) -> int:
        return self._to_target.waiting_tokens

    def free_blocks(self) -> int:
        return self._leading().free_blocks()

    def free_own_blocks(self) -> int:
        """How many blocks `queue_own` takes now; 0 while an export has yet to be passed on."""
        return 0 if self._pending else self._to_own.free_blocks()

    def queue(self, spans: Sequence[Span], rows: Rows) -> None:
        if spans[0][0].link is self._to_own.link:
            self.queue_own(spans, rows)
        else:
            self._pending.append(partial(self._keep, spans, rows))
            self._to_target.queue(spans, rows)

    def queue_own(self, spans: Sequence[Span], rows: Rows) -> None:
        """Like `queue`, for the own store alone."""
        with self._lock:
            self._keep(spans, rows)
        self._to_own.wake()

    def ended(self, request: bytes, discard: bool = False) -> None:
        if request.endswith(CHECKPOINT_SUFFIX):
            self._pending.append(partial(self._end_checkpoint, request, discard))
        self._to_target.ended(request, discard)

    def flushed(self) -> None:
        self._to_target.flushed()
        with self._lock:
            self._pending.clear()
            self._checkpoint_ends.clear()
            self._to_own.flushed()

    def _target_takes_kv(self) -> bool:
        link = self._to_target.link
        return link is not None and link.capacity > 1  # a store without memory still names one block

    def _leading(self) -> ShadowSender:
        return self._to_target if self._target_takes_kv() or self._to_own.link is None else self._to_own

    # -- the sender's thread, or the scheduler's with the lock

    def _on_wake(self) -> None:
        self._counters.linked = self._target_takes_kv()
        while self._pending:
            with self._lock:
                if self._pending:  # else the cache was flushed
                    try:
                        self._pending[0]()
                    finally:
                        self._pending.popleft()

    def _keep(self, spans: Sequence[Span], rows: Rows) -> None:
        """Queue those blocks of an export that the own store lacks and can attach. A busy store gets none."""
        if (link := self._to_own.link) is None or not self._to_own.free_blocks():
            return
        #: spans whose blocks follow each other in ``rows``, from block ``start`` on
        group: list[Span] = []
        start = end = 0
        for sequence, first, last in spans:
            begin = self._first_wanted(link, sequence, first, last)
            if begin > first:
                self._to_own.queue_unprotected(link, group, rows, start)
                group, start = [], end + begin - first
            end += last - first
            if begin < last:
                group.append((sequence, begin, last))
                link.known.update(sequence.chain.keys[begin:last])  # a later span may branch off this one
                if sequence.is_checkpoint:
                    self._checkpoint_ends[sequence.request] = sequence.chain.keys[last - 1]
        self._to_own.queue_unprotected(link, group, rows, start)

    def _first_wanted(self, link: ShadowLink, sequence: SentSequence, first: int, last: int) -> int:
        """From which block on the own store gets a span; ``last`` for none of it."""
        keys = sequence.chain.keys
        if first and keys[first - 1] not in link.known:
            return last
        if not sequence.is_checkpoint:
            return link.missing(keys, first, end=last)
        # Another computation rounds differently, so its blocks must not continue those that the store has.
        continues_own = self._checkpoint_ends.get(sequence.request) == keys[first - 1]
        is_wanted = continues_own if first else keys[0] not in link.known
        return first if is_wanted else last

    def _end_checkpoint(self, name: bytes, discard: bool) -> None:
        last_key = self._checkpoint_ends.pop(name, None)
        if discard and last_key is not None:
            self._to_own.discard(last_key)


class Backfill:
    """Completes the own copy of finished requests from the radix tree, on the scheduler's thread.

    That is rarely needed: for a prefix that was not exported because the target had it, for a request that the target
    had no memory for, and after the own store was emptied.
    """

    def __init__(
        self,
        sender: TeeSender,
        rows: PoolRows,
        block: int,
        cached_slots: Callable[[SentSequence], torch.Tensor],
        max_sequences: int,
    ) -> None:
        """``block``: tokens per block. ``cached_slots`` returns the slots of a sequence's prefix in the radix tree."""
        self._sender, self._rows, self._block = sender, rows, block
        self._cached_slots = cached_slots
        #: the finished sequences that the own store may lack, the most valuable last
        self.sequences: deque[SentSequence] = deque(maxlen=max_sequences)
        self._link: ShadowLink | None = None
        #: the last block that was copied, and until when the store should keep it
        self._last_key, self._kept_until = b"", 0.0

    def advance(self, finished: Iterable[SentSequence]) -> None:
        """Copy as much as fits. A store on a new link may lack any of ``finished``."""
        link = self._sender.second_link
        if link is not self._link:
            self._link, self._kept_until = link, 0.0
            self.sequences.clear()
            self.sequences += finished
        if not self.sequences:
            return
        if link is None or (self._last_key not in link.known and clock.monotonic() < self._kept_until):
            self.sequences.clear()
            return
        while self.sequences and self._complete(self.sequences[-1], link):
            self.sequences.pop()

    def _complete(self, sequence: SentSequence, link: ShadowLink) -> bool:
        """Returns False if some of the sequence has to wait for the sender."""
        sequence.chain.grow_to(sequence.tokens)
        keys, block = sequence.chain.keys, self._block
        if keys[-1] in link.known:
            return True
        first, free = link.missing(keys, 0), self._sender.free_own_blocks()
        if free < min(len(keys) - first, self._sender.min_free_blocks):
            return False
        slots = self._cached_slots(sequence)
        end = len(slots) // block
        last = min(end, first + free)
        if first >= last or (rows := self._rows.read(slots[first * block : last * block])) is None:
            return True
        self._sender.queue_own([(sequence, first, last)], rows)
        self._last_key, self._kept_until = keys[last - 1], clock.monotonic() + FULL_STORE_PAUSE_S
        return last == end
