"""Linear attention on a CPU: states are bit-identical for any chunking, and outputs match the reference formula."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from sglang_cpu import linear_attention, recurrent

TOKENS, KEY_HEADS, VALUE_HEADS, WIDTH, SLOTS = 150, 2, 6, 32, 9
CHANNELS = (2 * KEY_HEADS + VALUE_HEADS) * WIDTH


class Layer:
    """Two requests, whose states are in slots 3 and 5."""

    def __init__(self, kind: torch.dtype = torch.float32) -> None:
        generator = torch.Generator().manual_seed(0)

        def random(*shape: int) -> torch.Tensor:
            return torch.randn(*shape, generator=generator)

        self.inputs = random(2, TOKENS, CHANNELS)
        self.a, self.b = random(2, TOKENS, VALUE_HEADS), random(2, TOKENS, VALUE_HEADS)
        self.A_log, self.dt_bias = random(VALUE_HEADS), random(VALUE_HEADS)
        self.weight = random(CHANNELS, 4)
        self.states = random(SLOTS, VALUE_HEADS, WIDTH, WIDTH).to(kind)
        self.inputs_before = random(SLOTS, CHANNELS, 3)
        self.states[[3, 5]] = 0
        self.outputs: list[list[torch.Tensor]] = [[], []]
        self.positions = [0, 0]

    def prefill(self, *counts: int) -> Any:
        """Prefill the next ``counts[i]`` tokens of request ``i``."""
        spans = [slice(begin, begin + count) for begin, count in zip(self.positions, counts, strict=True)]
        inputs, a, b = (
            torch.cat([each[row, span] for row, span in enumerate(spans)]) for each in (self.inputs, self.a, self.b)
        )
        starts = torch.tensor([0, counts[0], sum(counts)])
        going_on = torch.tensor([position > 0 for position in self.positions])
        slots = torch.tensor([3, 5])
        mixed = recurrent.convolve_prompts(
            inputs.t(), self.weight, None, self.inputs_before, starts, None, slots, going_on
        ).t()
        keys = KEY_HEADS * WIDTH
        q, k, v = (
            part.reshape(1, len(mixed), -1, WIDTH) for part in mixed.split([keys, keys, VALUE_HEADS * WIDTH], -1)
        )
        g, beta = linear_attention.gates(self.A_log, a, b, self.dt_bias)
        out, _, tracked = linear_attention.extend(
            q, k, v, g, beta, initial_state=self.states, initial_state_indices=slots, cu_seqlens=starts,
            use_qk_l2norm_in_kernel=True,
        )  # fmt: skip
        for row, part in enumerate(out[0].split(counts)):
            self.outputs[row] += part
            self.positions[row] += counts[row]
        return tracked

    def decode(self, *rows: int) -> None:
        """Decode one token for each request in ``rows``."""
        at = list(rows), [self.positions[row] for row in rows]
        slots = torch.tensor([3, 5])[list(rows)]
        mixed = recurrent.convolve_tokens(
            self.inputs[at], self.inputs_before, self.weight, None, "silu", conv_state_indices=slots
        )
        out = torch.empty(len(rows), 1, VALUE_HEADS, WIDTH)
        linear_attention.decode(
            mixed, self.a[at], self.b[at], self.A_log, self.dt_bias, WIDTH**-0.5, self.states, out, slots, True
        )
        for index, row in enumerate(rows):
            self.outputs[row].append(out[index, 0])
            self.positions[row] += 1


@pytest.fixture
def whole() -> Layer:
    layer = Layer()
    layer.prefill(TOKENS, TOKENS)
    return layer


def chunks(layer: Layer) -> None:
    for counts in ((64, 1), (2, 70), (TOKENS - 66, TOKENS - 71)):
        layer.prefill(*counts)


def decoded(layer: Layer) -> None:
    layer.prefill(10, 100)
    while layer.positions[1] < TOKENS:
        layer.decode(0, 1)
    while layer.positions[0] < TOKENS:
        layer.decode(0)


@pytest.mark.parametrize("way", [chunks, decoded])
@pytest.mark.parametrize("kind", [torch.float32, torch.bfloat16])
def test_a_state_is_bit_identical_however_its_tokens_are_chunked(way: Any, kind: torch.dtype) -> None:
    whole, layer = Layer(kind), Layer(kind)
    whole.prefill(TOKENS, TOKENS)
    way(layer)
    assert torch.equal(layer.states, whole.states)
    assert torch.equal(layer.inputs_before, whole.inputs_before)
    for ours, expected in zip(layer.outputs, whole.outputs, strict=True):
        assert torch.equal(torch.stack(ours), torch.stack(expected))


def test_the_prefix_cache_gets_a_checkpoint_every_64_tokens(whole: Layer) -> None:
    layer = Layer()
    tracked = layer.prefill(128, 5)
    assert tracked.shape[:2] == (1, 3)  # at 0 and 64 tokens, and at 0 of the other request
    other = Layer()
    other.prefill(64, 5)
    assert torch.equal(tracked[0, 1], other.states[3])


def test_the_outputs_match_the_formula(whole: Layer) -> None:
    layer = Layer()
    inputs = torch.cat([torch.zeros(3, CHANNELS), layer.inputs[1]]).double()
    mixed = torch.nn.functional.silu(sum(inputs[i : i + TOKENS] * layer.weight[:, i] for i in range(4)))
    q, k, v = (part.view(TOKENS, -1, WIDTH) for part in mixed.split([KEY_HEADS * WIDTH] * 2 + [VALUE_HEADS * WIDTH], 1))
    q, k = (torch.nn.functional.normalize(each, dim=-1).repeat_interleave(3, 1) for each in (q, k))
    kept = torch.exp(-layer.A_log.exp() * torch.nn.functional.softplus(layer.a[1] + layer.dt_bias)).double()
    state = torch.zeros(VALUE_HEADS, WIDTH, WIDTH, dtype=torch.float64)
    for token in range(TOKENS):
        state = state * kept[token, :, None, None]
        read = torch.einsum("hvk,hk->hv", state, k[token])
        wrong = (v[token] - read) * layer.b[1, token].sigmoid()[:, None]
        state = state + torch.einsum("hv,hk->hvk", wrong, k[token])
        expected = torch.einsum("hvk,hk->hv", state, q[token]) * WIDTH**-0.5
        torch.testing.assert_close(whole.outputs[1][token].double(), expected, rtol=1e-4, atol=1e-5)
