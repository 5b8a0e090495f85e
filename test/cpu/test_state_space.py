"""State space layers on a CPU: states are bit-identical for any chunking, and outputs match the reference formula."""

from __future__ import annotations

import pytest
import torch

from sglang_cpu import state_space

TOKENS, HEADS, GROUPS, WIDTH, STATE, CHUNK = 50, 4, 2, 16, 32, 8


def random(*shape: int) -> torch.Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(sum(shape)))


X, DT, B, C = (
    random(TOKENS, HEADS, WIDTH),
    random(TOKENS, HEADS),
    random(TOKENS, GROUPS, STATE),
    random(TOKENS, GROUPS, STATE) * 2,
)
A, D, BIAS = -random(HEADS).exp(), random(HEADS) * 2, random(HEADS)


def prefill(begin: int, end: int, state: torch.Tensor, kind: torch.dtype, track: int | None = None):
    out = torch.empty(1, end - begin, HEADS, WIDTH)
    part = slice(begin, end)
    grid, last, tracked = state_space.extend(
        X[None, part], DT[None, part], A, B[None, part], C[None, part], CHUNK, D=D, dt_bias=BIAS, out=out,
        initial_states=state[None], cu_seqlens=torch.tensor([0, end - begin]), state_dtype=kind,
        track_end_locs=None if track is None else torch.tensor([track]),
    )  # fmt: skip
    return out[0], last[0], grid[0], tracked


def decode(token: int, pool: torch.Tensor) -> torch.Tensor:
    """Decode one token with the arguments that SGLang passes: per-head parameters are expanded."""
    out = torch.empty(1, HEADS, WIDTH)
    state_space.decode(
        pool, X[token : token + 1], DT[token : token + 1, :, None].expand(-1, -1, WIDTH),
        A[:, None, None].expand(-1, WIDTH, STATE), B[token : token + 1], C[token : token + 1],
        D[:, None].expand(-1, WIDTH), dt_bias=BIAS[:, None].expand(-1, WIDTH), dt_softplus=True,
        state_batch_indices=torch.tensor([2]), out=out,
    )  # fmt: skip
    return out[0]


@pytest.mark.parametrize("kind", [torch.float32, torch.bfloat16])
def test_a_state_is_bit_identical_however_its_tokens_are_chunked(kind: torch.dtype) -> None:
    empty = torch.zeros(HEADS, WIDTH, STATE)
    out, last, grid, tracked = prefill(0, TOKENS, empty, kind, track=21)
    first, state, *_ = prefill(0, 21, empty, kind)
    second, state_after, *_ = prefill(21, TOKENS, state, kind)
    assert torch.equal(torch.cat([first, second]), out) and torch.equal(state_after, last)
    assert torch.equal(tracked[0, 0].to(kind), state) and torch.equal(grid[2].to(kind), prefill(0, 16, empty, kind)[1])
    pool = torch.zeros(5, HEADS, WIDTH, STATE, dtype=kind)
    pool[2] = state
    assert torch.equal(torch.stack([decode(token, pool) for token in range(21, TOKENS)]), second)
    assert torch.equal(pool[2], last)


def test_the_outputs_match_the_formula() -> None:
    out, *_ = prefill(0, TOKENS, torch.zeros(HEADS, WIDTH, STATE), torch.float32)
    state = torch.zeros(HEADS, WIDTH, STATE, dtype=torch.float64)
    for token in range(TOKENS):
        step = torch.nn.functional.softplus(DT[token] + BIAS).double()
        write, read = (each[token].double().repeat_interleave(HEADS // GROUPS, 0) for each in (B, C))
        state = state * (A * step).exp()[:, None, None]
        state = state + torch.einsum("h,hw,hs->hws", step, X[token].double(), write)
        expected = torch.einsum("hws,hs->hw", state, read) + D[:, None] * X[token]
        torch.testing.assert_close(out[token].double(), expected, rtol=1e-4, atol=1e-4)
