"""The sampling guard's kernels for GPUs: one launch before the sampler and one after it.

`sampling_guard` has the same two steps in operations of torch, which define the result.
"""

import torch
import triton
import triton.language as tl

from sglang_kevlar.upstream.sampling_markers import IMPOSSIBLE, MAX_ABS_LOGIT, NON_FINITE

_BLOCK, _WARPS = 8192, 16
_IMPOSSIBLE, _NON_FINITE, _MAX_ABS_LOGIT = map(tl.constexpr, (IMPOSSIBLE, NON_FINITE, MAX_ABS_LOGIT))


@triton.jit  # type: ignore[untyped-decorator]
def _guard_row(logits, markers, row_stride, columns, block: tl.constexpr):  # type: ignore[no-untyped-def]
    row = tl.program_id(0).to(tl.int64)
    peaks = tl.full((block,), float("-inf"), tl.float32)
    for start in range(0, columns, block):
        offsets = start + tl.arange(0, block)
        values = tl.load(logits + row * row_stride + offsets, offsets < columns, float("-inf")).to(tl.float32)
        # A GPU's maximum ignores NaN.
        peaks = tl.maximum(peaks, tl.where(values == values, values, float("inf")))
    peak = tl.max(peaks, 0)
    is_valid = tl.abs(peak) < _MAX_ABS_LOGIT
    tl.store(markers + row, tl.where(is_valid, 0, tl.where(peak < 0, _IMPOSSIBLE, _NON_FINITE)))
    if is_valid == 0:
        for start in range(0, columns, block):
            offsets = start + tl.arange(0, block)
            tl.store(logits + row * row_stride + offsets, 0.0, offsets < columns)


@triton.jit(do_not_specialize=["width", "marked_width"])  # type: ignore[untyped-decorator]
def _mark_token(tokens, markers, marked, width, marked_width):  # type: ignore[no-untyped-def]
    row, column = tl.program_id(0), tl.program_id(1)
    marker = tl.load(markers + row * marked_width + column, column < marked_width, 0)
    token = tl.load(tokens + row * width + column)
    tl.store(marked + row * width + column, tl.where(marker < 0, marker, token))


def guard(logits: torch.Tensor) -> torch.Tensor:
    """``logits``: (rows, vocabulary), with contiguous rows."""
    rows, columns = logits.shape
    markers = logits.new_empty((rows, 1), dtype=torch.int64)
    _guard_row[(rows,)](logits, markers, logits.stride(0), columns, _BLOCK, num_warps=_WARPS)
    return markers


def mark(tokens: torch.Tensor, markers: torch.Tensor) -> torch.Tensor:
    """Both tensors are contiguous."""
    rows, marked_width = markers.shape
    marked, width = torch.empty_like(tokens), tokens.numel() // rows
    _mark_token[(rows, width)](tokens, markers, marked, width, marked_width, num_warps=1)
    return marked
