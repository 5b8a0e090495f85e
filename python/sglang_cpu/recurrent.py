"""CPU operations that all recurrent layers share: a short convolution, gates, and gated norms.

A migrated request resumes exactly only if its state is bit-identical whether its tokens arrived in one prefill, in
chunks or one by one. So each operation here gives the same result for a token alone and in a batch.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.nn.functional import silu


def exactly(function: Callable[[torch.Tensor], torch.Tensor], x: torch.Tensor) -> torch.Tensor:
    """Apply the function in double precision, and round the result to the dtype of ``x``.

    In single precision, torch computes the tail of a tensor differently from the rest. So the result for a token would
    depend on the number of tokens.
    """
    return function(x.double()).to(x.dtype)


def round_state(state: torch.Tensor, kind: torch.dtype) -> None:
    """Round to the pool's dtype, as happens to a request's state between two decode steps."""
    if kind is not state.dtype:
        state.copy_(state.to(kind))


def make_configured(original: Callable[[Any], None]) -> Callable[[Any], None]:
    """Replaces ``KVCacheConfigurator.__post_init__``, which is called before the states are allocated.

    Without ``SGLANG_MAMBA_CONV_DTYPE``, SGLang stores the convolution state in bf16 whatever the model's dtype is, and
    a request would not resume exactly.
    """

    def configure(self: Any) -> None:
        from sglang.srt.environ import envs

        envs.SGLANG_MAMBA_CONV_DTYPE.default = str(self.model_dtype).removeprefix("torch.")
        original(self)

    return configure


def convolve_prompts(
    x: torch.Tensor,
    weight: torch.Tensor,
    bias: torch.Tensor | None,
    conv_states: torch.Tensor,
    query_start_loc: torch.Tensor,
    seq_lens_cpu: Any = None,
    cache_indices: torch.Tensor | None = None,
    has_initial_state: torch.Tensor | None = None,
    activation: Any = "silu",
    output_split_size: int | None = None,
    **_: Any,
) -> torch.Tensor:
    """Replaces ``causal_conv1d_fn``. ``x`` (channels, tokens) has one request after the other.

    ``conv_states`` (slots, channels, width - 1) has the last inputs of each request, and gets the new ones.
    """
    assert cache_indices is not None and not output_split_size
    before = weight.shape[1] - 1
    tokens = x.t()
    out = torch.empty_like(tokens, memory_format=torch.contiguous_format)
    starts = query_start_loc.tolist()
    going_on = [False] * len(starts) if has_initial_state is None else has_initial_state.tolist()
    for index, slot in enumerate(cache_indices[: len(starts) - 1].tolist()):
        part = tokens[starts[index] : starts[index + 1]]
        if slot < 0 or not len(part):
            continue
        last = conv_states[slot, :, -before:].t() if going_on[index] else part.new_zeros(before, part.shape[1])
        inputs = torch.cat([last.to(part.dtype), part])
        out[starts[index] : starts[index + 1]] = _convolved(inputs, weight, bias, activation)
        conv_states[slot, :, -before:] = inputs[-before:].t()
    return out.t()


def convolve_tokens(
    x: torch.Tensor,
    conv_state: torch.Tensor,
    weight: torch.Tensor,
    bias: torch.Tensor | None = None,
    activation: Any = None,
    cache_seqlens: torch.Tensor | None = None,
    conv_state_indices: torch.Tensor | None = None,
    **_: Any,
) -> torch.Tensor:
    """Replaces ``causal_conv1d_update``. ``x`` (requests, channels) has one new token for each request."""
    assert conv_state_indices is not None and x.dim() == 2
    slots = conv_state_indices.long()
    # (width, requests, channels), as if the channels of all requests were those of one
    inputs = torch.cat([conv_state[slots].to(x.dtype), x.unsqueeze(-1)], dim=-1).permute(2, 0, 1)
    conv_state[slots] = inputs[1:].permute(1, 2, 0).to(conv_state.dtype)
    return _convolved(inputs, weight, bias, activation)[0]


def _convolved(inputs: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None, activation: Any) -> torch.Tensor:
    """``inputs`` (steps, ..., channels) begin with those before the first output."""
    width = weight.shape[1]
    count = len(inputs) - width + 1
    out = inputs[:count] * weight[:, 0]
    for step in range(1, width):
        out += inputs[step : step + count] * weight[:, step]
    if bias is not None:
        out += bias
    # Weights may be in float32 beside inputs in bf16, and a decode step must round as a prefill does.
    return (exactly(silu, out) if activation in ("silu", "swish", True) else out).to(inputs.dtype)


def norm_before_gate(self: Any, x: torch.Tensor, z: torch.Tensor | None = None) -> torch.Tensor:
    """Replaces ``forward`` of SGLang's ``RMSNorm`` for linear attention."""
    if self.group_size is not None or not self.norm_before_gate:
        raise NotImplementedError("a grouped norm, or a norm after its gate, is not implemented on CPU")
    return gated_norm(self, x, z)


def gated_norm(self: Any, x: torch.Tensor, z: torch.Tensor | None = None) -> torch.Tensor:
    """Replaces ``forward`` of SGLang's ``FusedRMSNormGated``."""
    normed = x.float()
    normed = normed * torch.rsqrt(normed.pow(2).mean(-1, keepdim=True) + self.eps) * self.weight.float()
    if z is not None:
        normed = normed * (torch.sigmoid(z.float()) if self.activation == "sigmoid" else silu(z.float()))
    return normed.to(x.dtype)


def multiply_by_gate(
    attn_output: torch.Tensor,
    gate: torch.Tensor,
    inplace: bool = False,
    quant: bool = False,
    round_sigmoid: bool = False,
    block_fp8_quant: bool = False,
    scale_ue8m0: bool = False,
    scale_transposed: bool = False,
) -> torch.Tensor:
    """Replaces ``fused_sigmoid_mul``. The sigmoid is always rounded to the type of the gate."""
    assert not quant and not block_fp8_quant
    scale = gate.reshape(attn_output.shape).sigmoid()
    return attn_output.mul_(scale) if inplace else attn_output * scale


def add_gated_expert(
    hidden_states: torch.Tensor,
    gate_weight: torch.Tensor,
    shared_output: torch.Tensor,
    output: torch.Tensor,
    *,
    do_add: bool,
) -> None:
    """Replaces ``_launch_fused_gate_sigmoid_mul``: the shared expert has its own gate."""
    gate = torch.sigmoid((hidden_states.float() * gate_weight.float()).sum(-1, keepdim=True))
    gated = gate * shared_output
    if do_add:
        output.add_(gated)
    else:
        output.copy_(gated)


def track_states(
    conv_states_pool: torch.Tensor,
    ssm_states_pool: torch.Tensor,
    cache_indices: torch.Tensor,
    mamba_track_mask: torch.Tensor,
    mamba_track_indices: torch.Tensor,
    batch_size: int,
    check_freed_slots: bool = False,
) -> None:
    """Replaces ``track_mamba_states_all_layers``: copies the states of some requests for the prefix cache."""
    rows = mamba_track_mask[:batch_size].nonzero().flatten()
    source, target = cache_indices[rows].long(), mamba_track_indices[rows].long()
    for pool in (conv_states_pool, ssm_states_pool):
        pool[:, target] = pool[:, source]


def track_states_of_layer(
    conv_states: torch.Tensor,
    ssm_states: torch.Tensor,
    cache_indices: torch.Tensor,
    mamba_track_mask: torch.Tensor,
    mamba_track_indices: torch.Tensor,
    batch_size: int,
    check_freed_slots: bool = False,
) -> None:
    """Replaces ``track_mamba_states_if_needed``."""
    pools = conv_states.unsqueeze(0), ssm_states.unsqueeze(0)
    track_states(*pools, cache_indices, mamba_track_mask, mamba_track_indices, batch_size)
