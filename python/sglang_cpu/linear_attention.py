"""Gated delta networks, the linear attention of Qwen3-Next and Qwen3.5, on a CPU.

Each head has a state matrix (value width, key width) for each request. For each token, the state decays, is corrected
by the delta rule at the token's key, and is read with the token's query. SGLang's kernels process chunks of tokens,
which rounds differently from a sequential scan. Here the scan is always sequential.
"""

from __future__ import annotations

from typing import Any

import torch
from torch.nn.functional import softplus

from sglang_cpu.recurrent import exactly, round_state

#: During a prefill, SGLang's prefix cache checkpoints the state at the start of each chunk of this many tokens.
CHUNK = 64


def gates(
    A_log: torch.Tensor,
    a: torch.Tensor,
    b: torch.Tensor,
    dt_bias: torch.Tensor,
    beta: float = 1.0,
    threshold: float = 20.0,
) -> tuple[torch.Tensor, torch.Tensor]:
    """Replaces ``fused_gdn_gating``: returns the log of the state's decay, and the strength of its correction."""
    decay = -A_log.double().exp() * softplus(a.double() + dt_bias.double(), beta, threshold)
    return decay.float().unsqueeze(0), exactly(torch.sigmoid, b.float()).unsqueeze(0)


def extend(
    q: torch.Tensor,
    k: torch.Tensor,
    v: torch.Tensor,
    g: torch.Tensor,
    beta: torch.Tensor,
    scale: float | None = None,
    initial_state: Any = None,
    initial_state_indices: Any = None,
    cu_seqlens: Any = None,
    head_first: bool = False,
    use_qk_l2norm_in_kernel: bool = False,
    inplace_update: bool = True,
    track_state: torch.Tensor | None = None,
    track_chunk_idx: torch.Tensor | None = None,
) -> tuple[torch.Tensor, None, torch.Tensor | None]:
    """Replaces ``chunk_gated_delta_rule``. Tensors are (1, tokens, heads, width), one request after the other.

    Returns the outputs, and the state checkpoints for the prefix cache. SGLang 1.0 instead wants one checkpoint for
    each request in ``track_state``: the state at the start of chunk ``track_chunk_idx``.
    """
    assert use_qk_l2norm_in_kernel and not head_first
    query, key, value = _heads(q[0], k[0], v[0], scale or q.shape[-1] ** -0.5)
    decay = exactly(torch.exp, g[0])
    out = torch.empty_like(value)
    states = []
    starts = cu_seqlens.tolist()
    for index, slot in enumerate(initial_state_indices[: len(starts) - 1].tolist()):
        state = initial_state[slot].float().unsqueeze(0)
        for token in range(starts[index], starts[index + 1]):
            if (token - starts[index]) % CHUNK == 0:
                states.append(state[0].clone())
                chunk = (token - starts[index]) // CHUNK
                if track_state is not None and track_chunk_idx is not None and track_chunk_idx[index] == chunk:
                    track_state[index] = state[0]
            at = slice(token, token + 1)
            out[at] = _step(state, query[at], key[at], value[at], decay[at], beta[0, at])
            round_state(state, initial_state.dtype)
        if inplace_update:
            initial_state[slot] = state[0]
    return out.unsqueeze(0).to(v.dtype), None, torch.stack(states).unsqueeze(0) if states else None


def decode(
    mixed_qkv: torch.Tensor,
    a: torch.Tensor,
    b: torch.Tensor,
    A_log: torch.Tensor,
    dt_bias: torch.Tensor,
    scale: float,
    initial_state: torch.Tensor,
    out: torch.Tensor,
    ssm_state_indices: torch.Tensor,
    use_qk_l2norm_in_kernel: bool = False,
) -> tuple[torch.Tensor, torch.Tensor]:
    """Replaces ``fused_recurrent_gated_delta_rule_packed_decode``: one token of each request."""
    assert use_qk_l2norm_in_kernel
    count, _, value_heads, value_width = out.shape
    key_width = initial_state.shape[-1]
    values = value_heads * value_width
    keys = (mixed_qkv.shape[1] - values) // 2
    q, k, v = mixed_qkv.split([keys, keys, values], dim=-1)
    query, key, value = _heads(
        q.view(count, -1, key_width), k.view(count, -1, key_width), v.view(count, value_heads, value_width), scale
    )
    g, beta = gates(A_log, a, b, dt_bias)
    slots = ssm_state_indices.long()
    state = initial_state[slots].float()
    out[:, 0] = _step(state, query, key, value, exactly(torch.exp, g[0]), beta[0])
    initial_state[slots] = state.to(initial_state.dtype)
    return out, initial_state


def _heads(q: torch.Tensor, k: torch.Tensor, v: torch.Tensor, scale: float) -> tuple[torch.Tensor, ...]:
    """L2-normalize queries and keys, and repeat them to match the number of value heads."""
    times = v.shape[-2] // q.shape[-2]
    query, key = (
        each * torch.rsqrt((each * each).sum(-1, keepdim=True) + 1e-6) for each in (q.float(), k.float().contiguous())
    )
    return (query * scale).repeat_interleave(times, -2), key.repeat_interleave(times, -2), v.float()


def _step(
    state: torch.Tensor,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    decay: torch.Tensor,
    beta: torch.Tensor,
) -> torch.Tensor:
    """Advance ``state`` (requests, heads, value width, key width) in place by one token of each request.

    Each operation is elementwise, or sums a row of one state. So the result does not depend on the other requests.
    """
    state.mul_(decay[..., None, None])
    key = key.unsqueeze(-2)
    correction = (value - (state * key).sum(-1)) * beta.unsqueeze(-1)
    state.add_(correction.unsqueeze(-1) * key)
    return (state * query.unsqueeze(-2)).sum(-1)


def split_by_head(
    mixed_qkvz: torch.Tensor, mixed_ba: torch.Tensor, num_heads_qk: int, num_heads_v: int, head_qk: int, head_v: int
) -> tuple[torch.Tensor, ...]:
    """Replaces ``fused_qkvzba_split_reshape_cat``: Qwen3-Next has q, k, v, z and b, a of each key head together."""
    count, times = len(mixed_qkvz), num_heads_v // num_heads_qk
    widths = [head_qk, head_qk, times * head_v, times * head_v]
    *qkv, z = mixed_qkvz.view(count, num_heads_qk, -1).split(widths, dim=-1)
    b, a = mixed_ba.view(count, num_heads_qk, -1).split([times, times], dim=-1)
    together = torch.cat([part.reshape(count, -1) for part in qkv], -1)
    return together, z.reshape(count, num_heads_v, head_v), b.reshape(count, -1), a.reshape(count, -1)


def split_by_kind(
    mixed_qkvz: torch.Tensor, mixed_ba: torch.Tensor, num_heads_qk: int, num_heads_v: int, head_qk: int, head_v: int
) -> tuple[torch.Tensor, ...]:
    """Replaces ``fused_qkvzba_split_reshape_cat_contiguous``: Qwen3.5 has q of all heads together, and so on."""
    qkv, z = mixed_qkvz.split([2 * num_heads_qk * head_qk + num_heads_v * head_v, num_heads_v * head_v], dim=-1)
    b, a = mixed_ba.split([num_heads_v, num_heads_v], dim=-1)
    return qkv.contiguous(), z.reshape(-1, num_heads_v, head_v), b.contiguous(), a.contiguous()
