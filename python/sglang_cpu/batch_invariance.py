"""Makes results independent of the other requests in a batch, for --enable-deterministic-inference on a CPU.

SGLang does this with Triton kernels, which these torch functions replace.
"""

from __future__ import annotations

import torch

#: Every matrix product is computed in blocks of this many rows. More would make a decode step slower.
BLOCK_ROWS = 16

_MASK = 0xFFFFFFFF
_library: torch.library.Library | None = None


def murmur_hash32(seed: torch.Tensor, positions: torch.Tensor, col_indices: torch.Tensor) -> torch.Tensor:
    """Hashes of (seed, position, column) between 0 and 2**32 - 1, for each row and each column: (n, m) int64.

    This is MurmurHash3 x86-32 over four words: both halves of the seed, position, column. The same hash is in
    ``sglang.kernels.ops.sampling.murmur_hash``, so a seed leads to the same tokens as on a GPU.
    """
    # On a CPU, uint64 cannot be shifted. int64 has the same bits, and all results are masked.
    seed = seed.view(torch.int64) if seed.dtype == torch.uint64 else seed.to(torch.int64)
    state = torch.zeros_like(seed)
    for word in (seed & _MASK, (seed >> 32) & _MASK, positions.to(torch.int64) & _MASK):
        state = _mix(state, word)
    state = _mix(state[:, None], col_indices.to(torch.int64)[None, :] & _MASK) ^ 16
    for multiplier, shift in ((0x85EBCA6B, 16), (0xC2B2AE35, 13)):
        state = ((state ^ (state >> shift)) * multiplier) & _MASK
    return state ^ (state >> 16)


def _mix(state: torch.Tensor, word: torch.Tensor) -> torch.Tensor:
    # The products may overflow int64, but their low 32 bits are right.
    word = (_rotate((word * 0xCC9E2D51) & _MASK, 15) * 0x1B873593) & _MASK
    return (_rotate(state ^ word, 13) * 5 + 0xE6546B64) & _MASK


def _rotate(value: torch.Tensor, by: int) -> torch.Tensor:
    return ((value << by) | (value >> (32 - by))) & _MASK


def enable(enable_bmm: bool = True) -> None:
    """Make each row of a matrix product independent of the other rows, bit for bit. A second call does nothing.

    Products with fewer than 4 rows round differently from larger ones (measured with MKL in float32). So every product
    is computed in blocks of exactly ``BLOCK_ROWS`` rows. All other operations of torch_native work on one row or one
    request at a time already. One thing is not covered: with more than two tensor-parallel ranks, gloo adds their
    results in an order that depends on the position in the buffer.

    The parameter is that of SGLang's ``enable_batch_invariant_mode``, which this function replaces.
    """
    global _library
    if _library is None:
        _library = torch.library.Library("aten", "IMPL")
        _library.impl("mm", mm, "CPU")
        _library.impl("addmm", addmm, "CPU")
        # Latent attention (MLA) has one product for each head over the whole batch, and passes `out` to some.
        _library.impl("bmm", bmm, "CPU")
        _library.impl("bmm.out", bmm_out, "CPU")


def enabled() -> bool:
    return _library is not None


def mm(a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
    out = a.new_empty(a.shape[0], b.shape[1])
    whole = a.shape[0] // BLOCK_ROWS * BLOCK_ROWS
    for start in range(0, whole, BLOCK_ROWS):
        # With `out`, this calls torch's own function and not the replacement.
        torch.mm(a[start : start + BLOCK_ROWS], b, out=out[start : start + BLOCK_ROWS])
    if whole < a.shape[0]:
        rest = a.shape[0] - whole
        padded = a.new_zeros(BLOCK_ROWS, a.shape[1])
        padded[:rest] = a[whole:]
        product = a.new_empty(BLOCK_ROWS, b.shape[1])
        out[whole:] = torch.mm(padded, b, out=product)[:rest]
    return out


def addmm(bias: torch.Tensor, a: torch.Tensor, b: torch.Tensor, *, beta: float = 1, alpha: float = 1) -> torch.Tensor:
    product = mm(a, b)
    if alpha != 1:
        product *= alpha
    return product + (bias if beta == 1 else bias * beta)


def bmm(a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
    return bmm_out(a, b, out=a.new_empty(a.shape[0], a.shape[1], b.shape[2]))


def bmm_out(a: torch.Tensor, b: torch.Tensor, *, out: torch.Tensor) -> torch.Tensor:
    for index in range(a.shape[0]):
        out[index] = mm(a[index], b[index])
    return out
