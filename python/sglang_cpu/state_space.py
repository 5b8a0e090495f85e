"""State space layers (Mamba 2), as in Falcon-H1, Nemotron-H and Granite 4, as a sequential scan on a CPU."""

from __future__ import annotations

import itertools
from typing import Any

import torch
from torch.nn.functional import softplus

from sglang_cpu.recurrent import exactly, round_state


def extend(
    x: torch.Tensor,
    dt: torch.Tensor,
    A: torch.Tensor,
    B: torch.Tensor,
    C: torch.Tensor,
    chunk_size: int,
    D: Any = None,
    z: torch.Tensor | None = None,
    dt_bias: Any = None,
    initial_states: torch.Tensor | None = None,
    cu_seqlens: Any = None,
    out: Any = None,
    state_dtype: torch.dtype = torch.float32,
    track_seq_idx: torch.Tensor | None = None,
    track_end_locs: torch.Tensor | None = None,
    **_: Any,
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor | None]:
    """Replaces ``mamba_chunk_scan_combined``. Tensors are (1, tokens, heads, width), one request after the other.

    Returns the checkpoints for the prefix cache: the state before each ``chunk_size`` tokens of the batch, the final
    state of each request, and the states before ``track_end_locs``.
    """
    assert z is None
    decay, added, read = _inputs(x[0], dt[0], A, B[0], C[0], dt_bias)
    starts = cu_seqlens.tolist()
    wanted = set() if track_end_locs is None else set(track_end_locs.tolist())
    before: dict[int, torch.Tensor] = {}
    last = []
    for index, (begin, end) in enumerate(itertools.pairwise(starts)):
        state = x.new_zeros(1, *x.shape[2:], B.shape[-1], dtype=torch.float32)
        if initial_states is not None:
            state.copy_(initial_states[index])
        for token in range(begin, end):
            if token % chunk_size == 0 or token in wanted:
                before[token] = state[0].clone()
            at = slice(token, token + 1)
            out[0, at] = _step(state, x[0, at], decay[at], added[at], read[at], D)
            round_state(state, state_dtype)
        last.append(state[0])
    grid = torch.stack([before[token] for token in range(0, starts[-1], chunk_size)]).unsqueeze(0)
    tracked = None
    if wanted:
        assert track_end_locs is not None
        tracked = torch.stack([before[token] for token in track_end_locs.tolist()]).unsqueeze(0)
    return grid, torch.stack(last).to(state_dtype), tracked


def decode(
    state: torch.Tensor,
    x: torch.Tensor,
    dt: torch.Tensor,
    A: torch.Tensor,
    B: torch.Tensor,
    C: torch.Tensor,
    D: Any = None,
    z: torch.Tensor | None = None,
    dt_bias: Any = None,
    dt_softplus: bool = False,
    state_batch_indices: Any = None,
    out: Any = None,
    disable_state_update: bool = False,
    **_: Any,
) -> None:
    """Replaces ``selective_state_update``: one token of each request. ``x`` is (requests, heads, width)."""
    assert z is None and dt_softplus and not disable_state_update
    slots = state_batch_indices.long()
    # SGLang broadcasts each head's parameters over the head's width.
    decay, added, read = _inputs(x, dt[..., 0], A[..., 0, 0], B, C, dt_bias[..., 0])
    states = state[slots].float()
    out.copy_(_step(states, x, decay, added, read, D[..., 0]))
    state[slots] = states.to(state.dtype)


def _inputs(
    x: torch.Tensor, dt: torch.Tensor, A: torch.Tensor, B: torch.Tensor, C: torch.Tensor, dt_bias: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """For each token and head: the state's decay, the update of each of its columns, and the readout vector."""
    step = exactly(softplus, dt.float() + dt_bias.float())
    decay = exactly(torch.exp, step * A.float())
    times = x.shape[-2] // B.shape[-2]
    write, read = (each.float().repeat_interleave(times, -2) for each in (B, C))
    return decay, write * step.unsqueeze(-1), read


def _step(
    state: torch.Tensor, x: torch.Tensor, decay: torch.Tensor, added: torch.Tensor, read: torch.Tensor, D: torch.Tensor
) -> torch.Tensor:
    """Advance ``state`` (requests, heads, width, state width) in place by one token of each request."""
    state.mul_(decay[..., None, None]).add_(x.float().unsqueeze(-1) * added.unsqueeze(-2))
    return (state * read.unsqueeze(-2)).sum(-1) + x.float() * D.float().unsqueeze(-1)
