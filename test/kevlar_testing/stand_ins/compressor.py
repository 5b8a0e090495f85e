"""DeepSeek V4's compressor, which turns each group of 4 or 128 tokens into one slot.

The tokens of an incomplete group wait in a ring. Rings are addressed as in SGLang's ``c_plan.cuh``, because their
content is replicated: with a ratio of 128 each request has a ring, and with 4 each page of the sliding window.
"""

from __future__ import annotations

import torch

#: At this ratio, a slot also summarizes the group before its own.
_OVERLAPPING_RATIO = 4


class Plan:
    """Which groups a batch completes, where their tokens are, and which of its tokens the rings keep."""

    def __init__(
        self,
        *,
        compress_ratio,
        req_pool_indices,
        seq_lens,
        req_to_token,
        full_to_state,
        swa_page_size,
        ring_size,
        extend_lens=None,
        **_,
    ):
        ratio, overlaps = compress_ratio, compress_ratio == _OVERLAPPING_RATIO
        span = 2 * ratio if overlaps else ratio
        self.compress_ratio, self.is_decode = ratio, extend_lens is None

        def ring_rows(requests, positions):
            if not overlaps:
                return req_pool_indices[requests] * ring_size + positions % ring_size
            window_slots = full_to_state[req_to_token[req_pool_indices[requests], positions].long()].long()
            return window_slots // swa_page_size * ring_size + window_slots % ring_size

        # For each token of the batch: its request, its number among the request's new tokens, and its position.
        counts = torch.ones_like(seq_lens) if self.is_decode else extend_lens
        requests = torch.repeat_interleave(counts)
        numbers = torch.arange(len(requests)) - (counts.cumsum(0) - counts)[requests]
        positions = (seq_lens - counts)[requests] + numbers

        #: the rows of the batch that complete a group
        self.last_rows = last = ((positions + 1) % ratio == 0).nonzero().flatten()
        self.group_starts = positions[last] - (ratio - 1)
        # The next four are (groups, span).
        distances = torch.arange(span - 1, -1, -1)
        self.positions = positions[last, None] - distances
        self.is_in_batch = numbers[last, None] >= distances
        self.batch_rows = (last[:, None] - distances).clamp(min=0)
        self.ring_rows = ring_rows(requests[last, None], self.positions.clamp(min=0))

        ends = seq_lens[requests]
        rejectable_drafts = ring_size - span + 2 if ring_size > span else 0
        is_kept = positions >= torch.minimum(ends // ratio * ratio - (span - ratio), ends - rejectable_drafts)
        if self.is_decode:
            is_kept[:] = True
        elif overlaps:  # a prefix hit resumes at the end of a page
            is_kept |= positions % swa_page_size >= swa_page_size - ratio
        #: rows of the batch, and the rows of the rings that get them
        self.kept_rows = is_kept.nonzero().flatten().tolist()
        self.kept_at = ring_rows(requests[is_kept], positions[is_kept]).tolist()


def compress(kv_score_buffer, kv_score_input, ape, plan, *, head_dim, compress_ratio, **_):
    """The mean of each completed group, weighted by the softmax of its scores."""
    rings = kv_score_buffer.flatten(0, 1)
    tokens = torch.where(plan.is_in_batch.unsqueeze(-1), kv_score_input[plan.batch_rows], rings[plan.ring_rows])
    for row, ring_row in zip(plan.kept_rows, plan.kept_at, strict=True):  # in order, because a ring may wrap around
        rings[ring_row] = kv_score_input[row]
    kv, scores = tokens.double().chunk(2, -1)
    if compress_ratio == _OVERLAPPING_RATIO:
        # A token has one half for the next group's slot, and one for its own.
        kv, scores = (
            torch.cat([each[:, :compress_ratio, :head_dim], each[:, compress_ratio:, head_dim:]], 1)
            for each in (kv, scores)
        )
    is_before_start = plan.positions.unsqueeze(-1) < 0
    weights = (scores + ape).masked_fill(is_before_start, -torch.inf).softmax(1)
    return (kv.masked_fill(is_before_start, 0) * weights).sum(1)


def metadata(seq_lens, positions, raw_out_loc, page_table=None, page_size=0, compute_page_indices=True):
    """For each ratio: the slots to write, the groups' positions, and two forms of the compressed lengths. Then the
    slots that each query reads at a ratio of 128."""
    results = []
    for ratio in (4, 128):
        completes_group = seq_lens[: len(raw_out_loc)] % ratio == 0
        lengths = (seq_lens // ratio).int()
        out_slots = torch.where(completes_group, raw_out_loc // ratio, 0).long()
        results += [out_slots, (positions // ratio * ratio).int(), lengths, lengths.clamp(min=1)]
    if not compute_page_indices:
        return *results, None
    per_page = page_size // 128
    slots = (page_table.unsqueeze(-1) * per_page + torch.arange(per_page)).flatten(1).int()
    return *results, slots.masked_fill(torch.arange(slots.shape[1]) >= (seq_lens // 128).unsqueeze(1), -1)
