"""Kimi delta attention (Kimi K3 and K3.1, GLM-5.3 Flash, Ling): a gated delta rule with a decay for each channel."""

from __future__ import annotations

import itertools

import torch
from sglang.kernels.ops.attention.linear import kda_replayssm_spec_decode
from sglang.srt.layers.attention.linear.kernels.kda_triton import TritonKDAKernel
from torch.nn.functional import softplus

from kevlar_testing.stand_ins.patching import assign, replace
from sglang_cpu import linear_attention


def install() -> None:
    assign(TritonKDAKernel, supports_packed_decode=False, supports_fused_chain_verify=False)
    drafts = _Drafts()
    replace(TritonKDAKernel, extend=_extend, decode=_decode, target_verify=staticmethod(drafts.verify))
    replace(kda_replayssm_spec_decode, commit_kda_replayssm_spec_all_layers=drafts.commit)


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


def _verify(*, q, k, v, a, b, ssm_states, **options):
    """Returns the output, and the states after each draft for each request. The states in the pool stay as they are."""
    tokens, states = _Tokens(q, k, v, a, b, **options), []
    for slot, own in tokens.requests:
        state, after_drafts = ssm_states[slot].to(torch.float32, copy=True), []
        for token in own:
            tokens.advance(state, token)
            after_drafts.append(state.clone())
        states.append(after_drafts)
    return tokens.output, states


class _Drafts:
    """With ``--enable-linear-replayssm-spec``, a verification records its inputs, and a commit replays some of them.

    SGLang's kernels do both, in Triton's interpreter. Their results must be close to the stand-in's, which then replace
    them, because only those have the bits of a prefill.
    """

    def __init__(self) -> None:
        self._own_verify = TritonKDAKernel.target_verify
        self._own_commit = kda_replayssm_spec_decode.commit_kda_replayssm_spec_all_layers
        #: by the address of a layer's states: those of its last verification
        self._states: dict[int, list[list[torch.Tensor]]] = {}

    def verify(self, **options):
        assert not options.get("inplace_single_step")
        output, states = _verify(**options)
        if options.get("cache_ring"):
            torch.testing.assert_close(self._own_verify(None, **options), output)
            self._states[options["ssm_states"].data_ptr()] = states
        else:  # SGLang copies the state after the last accepted draft from this buffer
            for row, after_drafts in zip(options["intermediate_state_indices"], states, strict=False):
                for draft, state in enumerate(after_drafts):
                    options["intermediate_states_buffer"][row, draft] = state
        return output

    def commit(self, **options) -> None:
        self._own_commit(**options)
        written = [(options["ssm_state_indices"], options["accept_lens"] - 1)]
        if options["mamba_track_indices"] is not None:  # snapshots for the radix cache
            written.append((options["mamba_track_indices"], options["mamba_steps_to_track"]))
        for layer, (slots, drafts) in itertools.product(options["checkpoint_state"], written):
            for slot, draft, after_drafts in zip(slots, drafts, self._states[layer.data_ptr()], strict=True):
                if slot >= 0 and draft >= 0:
                    torch.testing.assert_close(layer[slot], after_drafts[draft])
                    layer[slot] = after_drafts[draft]
