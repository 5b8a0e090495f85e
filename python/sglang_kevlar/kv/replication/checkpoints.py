"""A rank's sliding windows and recurrent states: where they are in its pools, and how they enter its radix tree.

A checkpoint is what a prefix needs besides its rows: the last window, the recurrent state, or both, at one position.
It is copied in segments of bounded size, each of which fills whole blocks of the store.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from sglang.srt.mem_cache.base_prefix_cache import InsertParams, MatchPrefixParams
from sglang.srt.mem_cache.unified_cache.components import ComponentType

from sglang_kevlar.kv.common.insertion import cached_slots
from sglang_kevlar.kv.common.keys import block_tokens
from sglang_kevlar.kv.replication.description import Description, Slots
from sglang_kevlar.kv.replication.payoff import checkpoint_interval
from sglang_kevlar.kv.replication.pool_rows import PoolRows, Staged
from sglang_kevlar.upstream.adapter import kv_api

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.mem_cache.radix_cache import RadixKey

#: the most that one copy takes of the device's memory, unless a single page or layer is larger
SEGMENT_BYTES = 32 << 20
#: the shortest interval between the checkpoints of a model without recurrent states
WINDOW_GRID_TOKENS = 256
#: In the next turn, a chat template may change so many of the last tokens of a prompt, such as an empty reasoning.
TEMPLATE_TOKENS = 8


@dataclass(frozen=True)
class Segment:
    """Some pages of the window, or some layers of the state."""

    rows: PoolRows
    slots: Slots
    #: its slots, counted from the start of the window
    first: int
    count: int
    #: the blocks of the store that it fills
    blocks: int


class _SegmentBlocks:
    """Implements `blocks.Rows`: a segment's bytes, padded to whole blocks."""

    def __init__(self, staged: Staged, block: int, block_bytes: int) -> None:
        self._staged, self._block, self._block_bytes = staged, block, block_bytes

    def read(self, first: int, tokens: int) -> list[np.ndarray]:
        start, size = (each // self._block * self._block_bytes for each in (first, tokens))
        data = self._staged.flat()[start : start + size]
        if len(data) < size:
            data = np.pad(data, (0, size - len(data)))
        return [data.reshape(1, -1, self._block_bytes)]


class Checkpoints:
    def __init__(self, scheduler: Scheduler, description: Description, stream: Any, block_bytes: int) -> None:
        """``stream``: see `PoolRows`. ``block_bytes``: the size of a block of the store."""
        self._tree, self._requests = scheduler.tree_cache, scheduler.req_to_token_pool
        self._allocator = scheduler.token_to_kv_pool_allocator
        self._block, self._block_bytes = block_tokens(page := scheduler.page_size), block_bytes
        self.description = description
        window, state = description.only(Slots.WINDOW), description.only(Slots.STATE)
        self.has_state = bool(state.parts)
        self.max_requests = int(scheduler.max_running_requests)
        #: whether all tensor-parallel ranks have the same checkpoints
        self.is_shared = window.is_shared and state.is_shared
        #: in whole pages; 0 without a sliding window
        self.window_tokens = -(-int(self._tree.sliding_window_size) // page) * page if window.parts else 0
        #: Intervals are multiples of this, because SGLang snapshots a decoding request's state only there.
        self.grid_tokens = math.lcm(self._block, kv_api.state_grid(page) if self.has_state else WINDOW_GRID_TOKENS)
        #: A prefix hit leaves at least so many tokens of a prompt to be computed.
        self.min_tail_tokens = max(1, int(self._tree.window_reprefill_tail_tokens()))
        #: the most tokens that the passes in flight can add to a request
        self._lookahead_tokens = 2 * int(scheduler.step_tokens)
        # The oldest tokens of the window come first, because SGLang frees them first.
        self.segments = [*self._window_segments(window, stream, page), *self._state_segments(state, stream)]
        self.blocks = sum(segment.blocks for segment in self.segments)
        self.segment_bytes = [segment.rows.bytes_of(segment.count) for segment in self.segments]
        self.follow_prefill(0.0)

    def follow_prefill(self, token_s: float) -> None:
        """``token_s``: the measured seconds of a prefill for each token, the same on all ranks; 0 if unknown."""
        self.interval_tokens = checkpoint_interval(self.blocks * self._block, self.grid_tokens, token_s)

    def _window_segments(self, window: Description, stream: Any, page: int) -> Iterator[Segment]:
        if window.parts:
            rows = PoolRows(window, stream)
            step = max(1, SEGMENT_BYTES // rows.bytes_of(page)) * page
            for first in range(0, self.window_tokens, step):
                yield self._segment(rows, Slots.WINDOW, first, min(step, self.window_tokens - first))

    def _state_segments(self, state: Description, stream: Any) -> Iterator[Segment]:
        for part in state.parts:
            for buffers in _in_groups(part.buffers):
                rows = PoolRows(replace(state, parts=[replace(part, buffers=buffers)]), stream)
                yield self._segment(rows, Slots.STATE, 0, 1)

    def _segment(self, rows: PoolRows, slots: Slots, first: int, count: int) -> Segment:
        return Segment(rows, slots, first, count, -(-rows.bytes_of(count) // self._block_bytes))

    # -- the checkpoints of a running request

    def branch_point(self, req: Req) -> int:
        """The end of the last block that a next turn or a regenerated answer is expected to reuse."""
        shared = len(req.origin_input_ids) - max(TEMPLATE_TOKENS, self.min_tail_tokens)
        return max(0, shared - shared % self._block)

    def newest(self, req: Req, with_kv: int, is_prefilled: bool) -> int:
        """The last position at which the request may have a checkpoint; 0 if there is none.

        ``with_kv``: how many of its tokens completed forward passes have computed. SGLang's own records also count the
        pass in flight, which computes garbage if another rank has crashed.
        """
        position = in_tree = int(req.kv.cache_protected_len)
        if is_prefilled and self.has_state:
            position = req.kv.mamba_last_track_seqlen or in_tree
        elif is_prefilled:
            position = with_kv - with_kv % self._block
            if not req.output_ids:  # SGLang has not yet freed the windows that end after the cached prefix
                position = min(position, max(self.branch_point(req), in_tree + -in_tree % self._block))
            position = max(in_tree, position)
        return position if position <= with_kv else 0

    def slots_of(self, req: Req, position: int, segment: Segment) -> torch.Tensor | None:
        """A new tensor of the segment's slots. None if the request no longer has them."""
        if segment.slots is Slots.STATE:
            slot = self._state_slot(req, position)
            # SGLang rewrites its own tensor on the scheduler's stream, and the copy runs on another.
            return None if slot is None else slot.clone()
        begin = position - self.window_tokens + segment.first
        if not self._holds_window(req, max(0, begin)):
            return None
        full = self._requests.req_to_token[req.kv.req_pool_idx, max(0, begin) : max(0, begin + segment.count)]
        # A context that is shorter than the window is padded from the page that SGLang never allocates.
        return torch.nn.functional.pad(self._window_slots(full), (segment.count - len(full), 0))

    def read(self, segment: Segment, slots: torch.Tensor) -> _SegmentBlocks | None:
        """See `PoolRows.read`."""
        staged = segment.rows.read(slots)
        return None if staged is None else _SegmentBlocks(staged, self._block, self._block_bytes)

    def _state_slot(self, req: Req, position: int) -> torch.Tensor | None:
        kv = req.kv
        if position == kv.cache_protected_len:  # a prefill gives its snapshot to the radix tree
            return self._state_of(req.last_node)
        if position != kv.mamba_last_track_seqlen or kv.mamba_ping_pong_empty[kv.mamba_last_track_idx]:
            return None
        next_snapshot = (position // self.grid_tokens + 1) * self.grid_tokens
        # Before the first token, only the overlap schedule has launched a decode pass, and that has a second slot.
        if req.output_ids and req.seqlen + self._lookahead_tokens >= next_snapshot:
            return None  # a pass may have written the next snapshot to this slot, and SGLang not yet recorded that
        return kv.mamba_ping_pong_track_buffer.narrow(0, kv.mamba_last_track_idx, 1)

    def _holds_window(self, req: Req, begin: int) -> bool:
        """Whether the tokens from ``begin`` on still have their slots in the window's pool."""
        in_tree, freed_until = req.kv.cache_protected_len, req.kv.max_evicted_seqlen
        # The request locks the last window of its cached prefix. SGLang may release that lock after so many steps.
        is_locked = begin >= in_tree - self.window_tokens and req.decode_batch_idx < self._tree.sliding_window_size
        return bool((begin >= in_tree or is_locked) and freed_until <= max(begin, in_tree))

    def _window_slots(self, full: torch.Tensor) -> torch.Tensor:
        return self._allocator.full_to_swa_index_mapping[full]

    def _state_of(self, node: Any) -> torch.Tensor | None:
        return self._tree.tree_core.get_component_device_value(node, ComponentType.MAMBA)

    # -- the radix tree; all ranks make the same calls in the same step

    @property
    def full_allocator(self) -> Any:
        """The allocator of `Slots.FULL` alone."""
        return self._allocator.full_attn_allocator if self.window_tokens else self._allocator

    def resumable_tokens(self, key: RadixKey) -> int:
        """How much of ``key`` a request would find cached. That prefix ends at a checkpoint."""
        match = self._tree.match_prefix(MatchPrefixParams(key=key))
        return int(match.device_prefix_len + match.host_hit_length)

    def cached(self, key: RadixKey) -> dict[Slots, torch.Tensor]:
        """The slots of the checkpoint at the end of ``key``; empty if the radix tree has none there."""
        match, slots = self._tree.match_prefix(MatchPrefixParams(key=key)), {}
        if match.device_prefix_len < len(key):
            return {}
        if self.window_tokens:
            slots[Slots.WINDOW] = self._window_slots(kv_api.matched_slots(self._tree, match)[-self.window_tokens :])
        if self.has_state and (state := self._state_of(match.last_device_node)) is not None:
            slots[Slots.STATE] = state
        return slots

    def insert(
        self, key: RadixKey, cached: int, copy: Callable[[int, torch.Tensor], None], blocks: torch.Tensor | None
    ) -> int:
        """Like `insertion.insert_copies`. ``blocks``: the checkpoint at the end of ``key``, as uint8 (blocks, bytes).

        Without a checkpoint only rows are inserted. No request can use those before a later call has added one.
        """
        end = len(key)
        window = 0 if blocks is None else min(end, self.window_tokens)
        states = int(self.has_state and blocks is not None)
        # SGLang gives a window to cached tokens only along with new slots for their rows.
        matched = cached_slots(self._tree, key)[: end - window]
        have = len(matched)
        if have < cached or (have == end and not states):
            return 0
        _, node, _ = self._tree.tree_core.match_full_device_prefix(key)
        lock = self._tree.inc_lock_ref(node)
        try:
            if (slots := self._allocate(end - have, window, states)) is None:
                return 0  # the group's own requests need the capacity
            full = slots[Slots.FULL]
            copy(have, full)
            if blocks is not None:
                self._write(slots, blocks)
            if window:
                self._allocator.set_full_to_swa_mapping(full[-window:], slots[Slots.WINDOW])
            params = InsertParams(
                key=key,
                value=torch.cat([matched.to(full), full]) if have else full,
                prev_prefix_len=have,
                mamba_value=slots.get(Slots.STATE),
                allow_missing_mamba=True,
                component_evicted_seqlens={ComponentType.SWA: end - window},
            )
            if self._tree.insert(params).mamba_exist and states:
                self._requests.mamba_allocator.free(slots[Slots.STATE])
            return end - have
        finally:
            self._tree.dec_lock_ref(node, lock.to_dec_params())

    def _allocate(self, tokens: int, window: int, states: int) -> dict[Slots, torch.Tensor] | None:
        """All these slots, or none."""
        wanted = {Slots.FULL: (self.full_allocator, tokens)}
        if window:
            wanted[Slots.WINDOW] = self._allocator.swa_attn_allocator, window
        if states:
            wanted[Slots.STATE] = self._requests.mamba_allocator, states
        lacking = {kind: max(0, count - int(of.available_size())) for kind, (of, count) in wanted.items()}
        if any(lacking.values()):
            kv_api.evict(self._tree, *(lacking.get(kind, 0) for kind in (Slots.FULL, Slots.WINDOW, Slots.STATE)))
        if any(allocator.available_size() < count for allocator, count in wanted.values()):
            return None
        return {kind: allocator.alloc(count) for kind, (allocator, count) in wanted.items()}

    def _write(self, slots: dict[Slots, torch.Tensor], blocks: torch.Tensor) -> None:
        for segment, own in zip(self.segments, blocks.split([each.blocks for each in self.segments]), strict=True):
            targets = slots[segment.slots]
            padding = self.window_tokens - len(targets) if segment.slots is Slots.WINDOW else 0
            first = segment.first - padding
            if len(targets := targets[max(0, first) : max(0, first + segment.count)]):
                data = own.view(1, -1)[:, : segment.rows.bytes_of(segment.count)]
                segment.rows.write(targets.long(), data, segment.count - len(targets))


def _in_groups(buffers: list[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Consecutive buffers whose rows together fit into a segment."""
    group: list[torch.Tensor] = []
    size = 0
    for buffer in buffers:
        if group and size + buffer[0].nbytes > SEGMENT_BYTES:
            yield group
            group, size = [], 0
        group.append(buffer)
        size += buffer[0].nbytes
    if group:
        yield group
