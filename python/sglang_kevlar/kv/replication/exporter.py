"""The scheduler's side of sending: finds completed KV that the target lacks, and copies it out of the pool.

All of this runs on the scheduler's thread between steps, and never blocks. When the sender has no capacity, the KV
stays in the pool and is copied later; that of a finished request only as long as the radix tree keeps it.

Most steps export nothing. Beyond a comparison for each request, an export works only on those that have a new block.
"""

from __future__ import annotations

import time
import weakref
from collections import deque
from operator import itemgetter
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from sglang.srt.mem_cache.radix_cache import RadixKey

from sglang_kevlar.core import clock
from sglang_kevlar.kv.common.insertion import cached_slots
from sglang_kevlar.kv.common.request_context import is_found_by_tokens, tokens_of
from sglang_kevlar.kv.replication.budget import LinkBudget, StoreBudget
from sglang_kevlar.kv.replication.checkpoint_sender import KEPT_CHECKPOINTS, CheckpointSender
from sglang_kevlar.kv.replication.copy_kernel import to_device
from sglang_kevlar.kv.replication.link_state import SentSequence, ShadowLink, Span
from sglang_kevlar.kv.replication.loopback import LoopbackSender
from sglang_kevlar.kv.replication.own_copy import Backfill, TeeSender
from sglang_kevlar.kv.replication.pool_rows import PoolRows
from sglang_kevlar.kv.replication.protocol import ShadowCounters
from sglang_kevlar.kv.replication.sender import ShadowSender

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req, ScheduleBatch

#: Decode steps between two exports: one large copy costs the loop less than many small ones. A failover recomputes
#: these tokens, a block that is not full, and what was in transit; together they should stay within two blocks.
DECODE_INTERVAL_STEPS = 8
#: A batch of this size has new blocks at every export, and its steps are longer, so that fewer pass during the transit.
LARGE_BATCH_SIZE, LARGE_BATCH_INTERVAL_STEPS = 16, 12
#: how many finished sequences are remembered, to be sent to a new target
MAX_FINISHED = 1024
#: how long exports pause after a copy has run out of memory
NO_MEMORY_PAUSE_S = 5.0


class Exporter:
    def __init__(
        self,
        rows: PoolRows,
        block: int,
        req_to_token: torch.Tensor,
        tree: Any,
        sender: ShadowSender | TeeSender | LoopbackSender,
        min_context: int,
        counters: ShadowCounters,
        step_tokens: int = 1,
        is_bigram: bool = False,
        checkpoints: CheckpointSender | None = None,
        sends_rows: bool = True,
        microbatches: int = 1,
    ) -> None:
        """``block``: tokens per block. ``req_to_token``: slots by request row and position. ``min_context``: requests
        with fewer tokens are not replicated. ``step_tokens``: the most that a request gains in a decode step.
        ``is_bigram``: see `kv_api.has_bigram_keys`. ``checkpoints``: None for a model that needs none.
        ``sends_rows``: False if another rank has the same rows, and sends them. ``microbatches``: how many decode
        batches may take turns in a pipeline.
        """
        self._rows = rows
        self._block = block
        self._table_width = req_to_token.shape[1]
        #: a view of ``req_to_token``: row i has the slots of the block that begins at position i of the flattened table
        self._blocks_at = req_to_token.view(-1).unfold(0, block, 1)
        self._tree = tree
        self._sender = sender
        self.min_context = max(min_context, block)
        self._step_tokens = step_tokens
        self._microbatches = microbatches
        self._is_bigram = is_bigram
        self._checkpoints, self._sends_rows = checkpoints, sends_rows
        self._budget = StoreBudget(self._end, checkpoints.reserved_blocks if checkpoints else 0, sends_rows)
        self._link_budget = LinkBudget()
        self._counters = counters
        #: the name of the weights; empty while they change
        self.content = ""
        #: the decode steps since the last export, and those between that and the next
        self._decode_steps, self._interval_steps = 0, max(1, DECODE_INTERVAL_STEPS // step_tokens)
        #: by their `id`: the requests that were prefilled, until an export finds that they have left the batch
        self._running: dict[int, Req] = {}
        #: whether the last export left KV of a running request unsent
        self._has_backlog = False
        #: whether a decode batch was exported since the rank was idle; until then, prefills give the coverage
        self._is_decoding = False
        #: no exports before this monotonic time
        self._not_before = 0.0
        #: The ids of garbage-collected requests. Some were aborted without a result: while queued, or between chunks.
        self._vanished: deque[bytes] = deque()
        #: finished sequences, oldest first
        self._finished: deque[SentSequence] = deque()
        self._finished_tokens = 0
        self._finished_limit = rows.capacity_tokens
        self._link: ShadowLink | None = None
        #: whether no decode step has looked at the checkpoints of all requests since the link changed
        self._is_link_new = False
        #: the finished sequences that the target may lack, the most valuable last
        self._behind: deque[SentSequence] = deque()
        self._backfill = None
        if isinstance(sender, TeeSender):
            self._backfill = Backfill(sender, rows, block, self._cached, MAX_FINISHED)

    @property
    def has_run_out_of_memory(self) -> bool:
        return self._not_before > 0

    @property
    def is_catching_up(self) -> bool:
        """Whether the KV of finished requests waits for the sender."""
        return bool(self._behind)

    # -- called by the scheduler

    def begin(self, req: Req) -> None:
        """The request runs for the first time. It is replicated only as long as the weights stay the same."""
        if self.content and is_found_by_tokens(req):
            origin = (req.extra_key, req.cache_salt)
            sequence = req.kevlar_sequence = SentSequence(req.rid.encode(), self.content, origin, self._block)
            weakref.finalize(sequence, self._vanished.append, sequence.request).atexit = False

    def set_content(self, content: str) -> None:
        """Set the name of the weights. After a change, running requests have mixed KV, and are no longer sent."""
        if content != self.content:
            self.content = content
            self.forget()

    def forget(self) -> None:
        """Forget the finished sequences: their KV was flushed, or belongs to other weights."""
        self._collect_finished()
        self._finished.clear()
        self._finished_tokens = 0
        self._behind.clear()
        if self._backfill is not None:
            self._backfill.sequences.clear()

    def before_result(self, batch: ScheduleBatch) -> None:
        """A forward pass has completed. SGLang has not processed its result, so none of its slots is freed yet."""
        if not batch.reqs:  # only other DP ranks have requests
            self.idle()
            return
        is_decode = batch.forward_mode.is_decode()
        self._decode_steps += is_decode
        if self._decode_steps >= self._interval_steps:
            steps = DECODE_INTERVAL_STEPS if len(batch.reqs) < LARGE_BATCH_SIZE else LARGE_BATCH_INTERVAL_STEPS
            self._decode_steps, self._interval_steps = 0, max(1, steps // self._step_tokens)
        # Each microbatch of a pipeline gets its turn.
        is_due = not is_decode or self._decode_steps < self._microbatches
        if not (is_due or self._has_backlog or self._checkpoints):
            return
        started = time.thread_time()
        if not is_decode:
            self._running.update({id(req): req for req in batch.reqs})
        if is_due:
            self._follow_finished(len(batch.reqs))
        if (link := self._current_link()) is not None:
            # Checkpoints go first, because SGLang soon overwrites them.
            if self._checkpoints is not None:
                self._export_checkpoints(self._checkpoints, batch, link, is_decode)
            if is_decode:
                if is_due or (self._has_backlog and self._free_blocks() >= self._sender.min_free_blocks):
                    self._has_backlog = self._export(batch, link, is_decode)
                    self._catch_up(link)
            elif batch.forward_mode.is_extend():
                self._has_backlog |= self._export(batch, link, is_decode)
                if self._has_backlog:  # running requests go first
                    self._counters.has_backlog = True
                else:
                    self._catch_up(link)
        self._counters.scheduler_cpu_s += time.thread_time() - started

    def idle(self) -> None:
        started = time.thread_time()
        self._follow_finished(0)
        self._has_backlog = self._is_decoding = False
        self._counters.running_tokens = self._counters.covered_tokens = 0
        if (link := self._current_link()) is not None:
            self._plan_link({}, [], link)
            self._catch_up(link)
            self._counters.lag_tokens = self._sender.waiting_tokens
        self._counters.scheduler_cpu_s += time.thread_time() - started

    # -- running requests

    def _with_kv(self, batch: ScheduleBatch, is_decode: bool) -> list[tuple[Req, int]]:
        """The requests that keep running, each with the number of its tokens that have KV."""
        if is_decode:  # all but the one just sampled, which is not appended yet
            return [
                (req, len(req.origin_input_ids) + len(req.output_ids))
                for req in batch.reqs
                if not (req.finished_reason or req.is_retracted)
            ]
        each = zip(batch.reqs, batch.prefix_lens, batch.extend_lens, strict=True)
        return [(req, prefix + extend) for req, prefix, extend in each if not (req.finished_reason or req.is_retracted)]

    def _export(self, batch: ScheduleBatch, link: ShadowLink, is_decode: bool) -> bool:
        """Export the batch's new blocks. Returns whether some had to be left for later."""
        with_kv, waiting_tokens = self._with_kv(batch, is_decode), self._sender.waiting_tokens
        due, followed = self._with_new_blocks(with_kv, link)
        unsent = self._export_blocks(due, link) if due else {}
        lag_tokens = sum(unsent.values()) * self._block
        if is_decode:
            self._plan_link(unsent, followed, link)
        self._counters.lag_tokens = lag_tokens + self._sender.waiting_tokens
        self._is_decoding |= is_decode
        if is_decode or not self._is_decoding:
            covered = self._resumable_tokens([each for each in followed if each.link is link])
            self._counters.running_tokens = sum(map(itemgetter(1), with_kv))
            self._counters.covered_tokens = max(0, covered - waiting_tokens)
        return lag_tokens > 0

    def _plan_link(self, unsent: dict[SentSequence, int], running: list[SentSequence], link: ShadowLink) -> None:
        """``unsent``: blocks of rows. The checkpoints that are being sent are added to them."""
        if (checkpoints := self._checkpoints) is not None:
            for sequence in running:
                if not checkpoints.due_at(sequence.request, self.min_context):
                    unsent[sequence] = unsent.get(sequence, 0) + checkpoints.reserved_blocks // KEPT_CHECKPOINTS
        self._link_budget.plan(unsent, link.speed.blocks_per_s)
        self._counters.link_limited = self._link_budget.is_limited

    def _export_blocks(self, due: list[tuple[int, Req, SentSequence]], link: ShadowLink) -> dict[SentSequence, int]:
        """``due``: see `_with_new_blocks`. Returns how many blocks of each had to be left for later."""
        spans: list[Span] = []
        #: where each block begins in the flattened ``req_to_token``
        starts: list[int] = []
        #: Blocks that an earlier request of this batch exports already.
        queued: set[bytes] = set()
        wanted: dict[SentSequence, int] = {}
        free, block, width, link_budget = self._free_blocks(), self._block, self._table_width, self._link_budget
        for blocks, req, sequence in sorted(due, key=lambda each: link_budget.priority(each[2], each[0]), reverse=True):
            sequence.follow(link)
            blocks, keys = self._cover(sequence, req, blocks, link), sequence.chain.keys
            if not blocks or not self._sends_rows:
                sequence.sent = blocks
            elif sequence.is_whole_at_target():
                first = link.missing(keys, sequence.sent, queued, blocks)
                last = first if link_budget.defers(sequence) else min(blocks, first + free)
                row = req.kv.req_pool_idx * width
                spans.append((sequence, first, last))
                starts += range(row + first * block, row + last * block, block)
                queued.update(keys[first:last])
                free -= last - first
                wanted[sequence] = blocks
        self._copy(spans, self._slots_at(starts) if starts else None)
        return {sequence: blocks - sequence.sent for sequence, blocks in wanted.items()}

    def _export_checkpoints(
        self, checkpoints: CheckpointSender, batch: ScheduleBatch, link: ShadowLink, is_decoding: bool
    ) -> None:
        if clock.monotonic() < self._not_before:
            return
        are_all_due = self._is_link_new or not is_decoding
        for req, with_kv in self._with_kv(batch, is_decoding):
            sequence = req.__dict__.get("kevlar_sequence")
            if sequence is None or not (are_all_due or with_kv >= sequence.checkpoint_at):
                continue
            if sequence.content != self.content or not req.kv.holds_kv:
                continue
            position = checkpoints.take_due(req, sequence.request, link, with_kv, is_decoding)
            blocks = -(-position // self._block)
            # While rows lag behind a prefill, checkpoints of chunks delay them, and replace those that they reach.
            is_useful = with_kv >= len(req.origin_input_ids) or not self._has_backlog
            is_kept = is_useful and position >= self.min_context and self._cover(sequence, req, blocks, link) == blocks
            if is_kept and not self._link_budget.defers(sequence):
                checkpoints.begin(req, sequence, position)
            if not checkpoints.advance(req, sequence.request):
                sequence.checkpoint_at, self._not_before = 0, clock.monotonic() + NO_MEMORY_PAUSE_S
                return
            # Once for each block in any case, because the target may have dropped the last checkpoint.
            sequence.checkpoint_at = min(checkpoints.due_at(sequence.request, self.min_context), with_kv + self._block)
        self._is_link_new &= not is_decoding

    def _cover(self, sequence: SentSequence, req: Req, blocks: int, link: ShadowLink) -> int:
        """Name the request's first ``blocks`` blocks. Returns how many of them the target can keep."""
        # The whole prompt must fit into the store, even if only its first chunk has KV yet.
        chain, end = sequence.chain, max(blocks, len(req.origin_input_ids) // self._block) * self._block
        if (had := len(sequence.tokens)) < end:
            sequence.tokens += (new := tokens_of(req, had, end))
            chain.grow(new)
        return min(blocks, self._budget.cover(sequence.request, chain.keys, link.capacity))

    def _resumable_tokens(self, sequences: list[SentSequence]) -> int:
        if self._checkpoints is None:
            return sum([each.sent for each in sequences]) * self._block
        return sum([self._checkpoints.resumable_tokens(each.request, each.sent * self._block) for each in sequences])

    def _end(self, request: bytes) -> None:
        """The target need no longer protect the request's blocks from eviction."""
        self._sender.ended(request)
        if self._checkpoints is not None:
            self._checkpoints.end(request)

    def _with_new_blocks(
        self, with_kv: list[tuple[Req, int]], link: ShadowLink
    ) -> tuple[list[tuple[int, Req, SentSequence]], list[SentSequence]]:
        """The requests of which the target lacks a full block, each after its number of blocks; and the sequences of
        all that are replicated."""
        found, followed, block, known, content = [], [], self._block, link.known, self.content
        for req, tokens in with_kv:
            if (sequence := req.__dict__.get("kevlar_sequence")) is None or sequence.content != content:
                continue
            followed.append(sequence)
            blocks = tokens // block
            if sequence.sent == blocks > 0 and sequence.link is link and sequence.chain.keys[blocks - 1] in known:
                continue
            if (tokens >= self.min_context or len(req.origin_input_ids) >= self.min_context) and req.kv.holds_kv:
                found.append((blocks, req, sequence))
        return found, followed

    def _slots_at(self, starts: list[int]) -> torch.Tensor:
        """The slots of the blocks that begin at ``starts``. One kernel gathers all."""
        return self._blocks_at[to_device(np.array(starts), self._blocks_at.device)].view(-1)

    def _free_blocks(self) -> int:
        """How many blocks may be exported now."""
        return 0 if clock.monotonic() < self._not_before else self._sender.free_blocks()

    def _copy(self, spans: list[Span], slots: torch.Tensor | None) -> bool:
        """Read all ``spans`` from the pool at once and queue them. Returns False if there is no memory for that."""
        if slots is None:
            rows = None
        elif (rows := self._rows.read(slots)) is None:
            self._not_before = clock.monotonic() + NO_MEMORY_PAUSE_S
            return False
        saved = 0
        for sequence, first, last in spans:
            saved += first - sequence.sent
            sequence.sent = last
        self._counters.saved_tokens += saved * self._block
        if rows is not None:
            self._sender.queue([span for span in spans if span[1] < span[2]], rows)
        return True

    # -- finished requests

    def _follow_finished(self, batch_size: int) -> None:
        # The backfill gets to a sequence one call later, when its last blocks have gone to both stores in one export.
        if self._backfill is not None:
            self._backfill.advance(() if self._checkpoints else self._finished)
        if len(self._running) > batch_size:
            self._collect_finished()

    def _collect_finished(self) -> None:
        """Finished requests are in the radix tree. Their unsent KV is copied from there."""
        # A request without KV was retracted and comes back with a prefill, or was aborted without a result.
        for req in [req for req in self._running.values() if req.finished_reason or not req.kv.holds_kv]:
            del self._running[id(req)]
            if req.finished_reason and (sequence := req.__dict__.pop("kevlar_sequence", None)) is not None:
                self._finish(req, sequence)

    def _finish(self, req: Req, sequence: SentSequence) -> None:
        # The last token was sampled and never an input: it has no KV.
        total = len(req.origin_input_ids) + len(req.output_ids) - 1
        if self._checkpoints is not None:  # rows after the last checkpoint are of no use
            total = self._checkpoints.resumable_tokens(sequence.request, total) if self._sends_rows else 0
        self._end(sequence.request)
        sequence.runs, was_left_out = False, self._budget.is_left_out(sequence.request)
        self._budget.release(sequence.request)
        has_store = not was_left_out or self._backfill is not None
        if total < self.min_context or sequence.content != self.content or not has_store:
            return
        had = len(sequence.tokens)
        sequence.tokens += tokens_of(req, had, max(had, total - total % self._block))
        sequence.next_token = tokens_of(req, len(sequence.tokens), len(sequence.tokens) + self._is_bigram)
        if self._backfill is not None:
            self._backfill.sequences.append(sequence)
        if was_left_out:
            return
        self._finished.append(sequence)
        self._finished_tokens += len(sequence.tokens)
        while len(self._finished) > MAX_FINISHED or self._finished_tokens > self._finished_limit:
            oldest = self._finished.popleft()
            self._finished_tokens -= len(oldest.tokens)
            if self._behind and self._behind[0] is oldest:
                self._behind.popleft()
                self._counters.dropped_tokens += len(oldest.tokens)
        if self._link is not None:
            self._behind.append(sequence)

    def _current_link(self) -> ShadowLink | None:
        link = self._sender.link
        if link is not self._link:
            self._link, self._is_link_new = link, True
            # Only a running request has checkpoints that can be read.
            self._behind = deque() if link is None or self._checkpoints else self._finished.copy()
        while self._vanished:
            self._end(request := self._vanished.popleft())
            self._budget.release(request)
        return link

    def _catch_up(self, link: ShadowLink) -> None:
        """Send the KV of finished requests from the radix tree, newest first, while the sender has capacity."""
        while self._behind and self._catch_up_once(link):
            pass
        self._counters.has_backlog = self._has_backlog or bool(self._behind)

    def _catch_up_once(self, link: ShadowLink) -> bool:
        """Send as much as fits, in one copy. Returns whether that was anything."""
        spans: list[Span] = []
        parts: list[torch.Tensor] = []
        queued: set[bytes] = set()
        free, block, done, dropped = self._free_blocks(), self._block, 0, 0
        for sequence in reversed(self._behind):
            sequence.chain.grow_to(sequence.tokens)
            keys = sequence.chain.keys
            sequence.follow(link)
            first = end = link.missing(keys, sequence.sent if sequence.is_last_sent_at_target() else 0, queued)
            # A store that is full of running requests evicts this sequence each time, so resends are limited.
            if first < len(keys) and self._budget.fits(keys, link.capacity) and sequence.is_whole_at_target():
                if free < min(len(keys) - first, self._sender.min_free_blocks):
                    break
                slots = self._cached(sequence)
                end = max(first, len(slots) // block)
                sequence.sent, last = first, min(end, first + free)
                if first < last:
                    spans.append((sequence, first, last))
                    parts.append(slots[first * block : last * block])
                    queued.update(keys[first:last])
                    free -= last - first
                if last < end:
                    break
            done, dropped = done + 1, dropped + len(keys) - end
        if spans and not self._copy(spans, torch.cat(parts) if len(parts) > 1 else parts[0]):
            return False
        self._counters.dropped_tokens += dropped * block
        for _ in range(done):
            self._behind.pop()
        return bool(spans)

    def _cached(self, sequence: SentSequence) -> torch.Tensor:
        extra_key, cache_salt = sequence.origin
        return cached_slots(
            self._tree, RadixKey(sequence.tokens + sequence.next_token, extra_key, cache_salt=cache_salt)
        )
