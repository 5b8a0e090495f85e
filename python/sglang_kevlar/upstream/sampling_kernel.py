"""The sampling guard's kernel for GPUs. `masked_fill_` would read and write all logits, to change almost none."""

import torch
import triton
import triton.language as tl

_BLOCK = 4096


@triton.jit  # type: ignore[untyped-decorator]
def _zero_rows(logits, is_valid, row_stride, columns, block: tl.constexpr):  # type: ignore[no-untyped-def]
    row = tl.program_id(0).to(tl.int64)
    if tl.load(is_valid + row) == 0:
        for start in range(0, columns, block):
            offsets = start + tl.arange(0, block)
            tl.store(logits + row * row_stride + offsets, 0.0, mask=offsets < columns)


def zero_invalid_rows(logits: torch.Tensor, is_valid: torch.Tensor) -> None:
    """``logits``: (rows, vocabulary), with contiguous rows. ``is_valid``: bool (rows, 1)."""
    _zero_rows[(len(logits),)](logits, is_valid.view(torch.uint8), logits.stride(0), logits.shape[1], _BLOCK)
