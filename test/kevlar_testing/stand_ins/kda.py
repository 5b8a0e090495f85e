"""Kimi delta attention (Kimi K3 and K3.1, GLM-5.3 Flash, Ling): a gated delta rule with a decay for each channel."""

from __future__ import annotations

import itertools

import torch
from sglang.srt.layers.attention.linear.kernels.kda_triton import TritonKDAKernel
from torch.nn.functional import softplus

from kevlar_testing.stand_ins.patching import assign, replace
from sglang_cpu import linear_attention


def install() -> None:
    assign(TritonKDAKernel, supports_packed_decode=False, supports_fused_chain_verify=False)
    own_verify = TritonKDAKernel.target_verify

    def verify(kernel, **options):
        """With ``--enable-linear-replayssm-spec``, SGLang's kernels record and replay the drafts in the interpreter."""
        return (own_verify if options.get("cache_ring") else _verify)(kernel, **options)

    replace(TritonKDAKernel, extend=_extend, decode=_decode, target_verify=verify)


class _Tokens:
    """The inputs of a batch, which has one request after the other."""

    def __init__(self, q, k, v, gate, beta, *, A_log, dt_bias, query_start_loc, cache_indices, lower_bound=None, **_):
        self._query, self._key, self._value = linear_attention._heads(q[0], k[0], v[0], q.shape[-1] ** -0.5)
        gate = gate.reshape(self._key.shape).double() + dt_bias.view(self._key.shape[1:])
        rate = A_log.view(-1, 1).double().exp()
        log_decay = -rate * softplus(gate) if lower_bound is None else lower_bound * torch.sigmoid(rate * gate)
        self._decay = log_decay.exp().float()
        self._beta = beta.reshape(*self._key.shape[:2], 1).double().sigmoid().float()
        self.output = torch.empty_like(v)
        #: for each request: the slot of its state, and its tokens
        bounds = itertools.pairwise(query_start_loc.tolist())
        self.requests = [(slot, range(*own)) for slot, own in zip(cache_indices.tolist(), bounds, strict=False)]

    def advance(self, state, token) -> None:
        """``state``: (heads, value width, key width)."""
        key = self._key[token].unsqueeze(1)
        state *= self._decay[token].unsqueeze(1)
        correction = (self._value[token] - (state * key).sum(-1)) * self._beta[token]
        state += correction.unsqueeze(-1) * key
        self.output[0, token] = (state * self._query[token].unsqueeze(1)).sum(-1)


def _extend(_kernel, q, k, v, g, beta, *, ssm_states, return_intermediate_states=False, **options):
    tokens, chunk_states = _Tokens(q, k, v, g, beta, **options), []
    for request, (slot, own) in enumerate(tokens.requests):
        state = ssm_states[slot].to(torch.float32, copy=True)
        for number, token in enumerate(own):
            chunk, offset = divmod(number, linear_attention.CHUNK)
            if return_intermediate_states and not offset:
                chunk_states.append(state.clone())
                if options.get("track_state") is not None and options["track_chunk_idx"][request] == chunk:
                    options["track_state"][request] = state
            tokens.advance(state, token)
        ssm_states[slot] = state
    return (tokens.output, torch.stack(chunk_states).unsqueeze(0)) if return_intermediate_states else tokens.output


def _decode(kernel, q, k, v, a, b, **options):
    return _extend(kernel, q, k, v, a, b, **options)


def _verify(_kernel, *, q, k, v, a, b, ssm_states, intermediate_states_buffer, intermediate_state_indices, **options):
    """A request's state stays as it is. SGLang later commits the state after the last accepted draft."""
    tokens = _Tokens(q, k, v, a, b, **options)
    for request, (slot, own) in enumerate(tokens.requests):
        state = ssm_states[slot].to(torch.float32, copy=True)
        for number, token in enumerate(own):
            tokens.advance(state, token)
            intermediate_states_buffer[intermediate_state_indices[request], number] = state
    return tokens.output
