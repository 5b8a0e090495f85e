"""Expert parallelism in pure torch: the outputs of all ranks sum to the output of a single rank."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import torch

from sglang_cpu import torchvision_shim

torchvision_shim.install()
pytest.importorskip("sglang")

from sglang.srt.layers.moe import fused_moe_native  # noqa: E402
from sglang.srt.layers.moe.moe_runner import MoeRunnerConfig  # noqa: E402
from sglang.srt.layers.moe.token_dispatcher import standard  # noqa: E402
from sglang.srt.layers.moe.topk import StandardTopKOutput  # noqa: E402

from sglang_cpu import expert_parallel  # noqa: E402

EXPERTS, CHOSEN, HIDDEN, INNER = 8, 3, 32, 24
UPSTREAM = fused_moe_native.moe_forward_native


class Experts:
    """The experts of a layer, and tokens that are routed to some of them."""

    def __init__(self, dtype: torch.dtype, tokens: int) -> None:
        generator = torch.Generator().manual_seed(tokens)
        self.up = (torch.randn(EXPERTS, 2 * INNER, HIDDEN, generator=generator) / 5).to(dtype)
        self.down = (torch.randn(EXPERTS, HIDDEN, INNER, generator=generator) / 5).to(dtype)
        self.x = torch.randn(tokens, HIDDEN, generator=generator).to(dtype)
        weights, ids = torch.randn(tokens, EXPERTS, generator=generator).softmax(-1).topk(CHOSEN)
        self.chosen = StandardTopKOutput(weights, ids.to(torch.int32), None)

    def rank(self, monkeypatch: pytest.MonkeyPatch, rank: int, ranks: int) -> torch.Tensor:
        """Return the output of one of ``ranks`` ranks, using the local expert ids from SGLang's dispatcher."""
        monkeypatch.setattr(standard, "get_parallel", lambda: SimpleNamespace(moe_ep_size=ranks, moe_ep_rank=rank))
        monkeypatch.setattr(standard, "get_device", lambda: "cpu")
        share = EXPERTS // ranks
        config = MoeRunnerConfig(
            num_experts=EXPERTS, num_local_experts=share, num_fused_shared_experts=0, activation="silu"
        )
        sent = standard.StandardDispatcher(config).dispatch(self.x, self.chosen)
        assert ranks == 1 or (sent.topk_output.topk_ids == -1).any()
        own = slice(rank * share, (rank + 1) * share)
        layer: Any = SimpleNamespace(num_experts=EXPERTS, w13_weight=self.up[own], w2_weight=self.down[own])
        return expert_parallel.make_forward(UPSTREAM)(layer, sent.hidden_states, sent.topk_output, config)

    def dense(self) -> torch.Tensor:
        """A reference that runs all experts over all tokens in float64, and shares no code with SGLang."""
        gate, up = torch.einsum("th,eoh->teo", self.x.double(), self.up.double()).chunk(2, dim=-1)
        every = torch.einsum("teo,eho->teh", torch.nn.functional.silu(gate) * up, self.down.double())
        weights = torch.zeros(len(self.x), EXPERTS, dtype=torch.float64)
        weights.scatter_(1, self.chosen.topk_ids.long(), self.chosen.topk_weights.double())
        return torch.einsum("teh,te->th", every, weights)


@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 1e-5), (torch.bfloat16, 3e-2)])
@pytest.mark.parametrize("tokens", [1, 2, 50])  # with one token, some ranks have no selected expert
@pytest.mark.parametrize("ranks", [1, 2, 4, 8])
def test_rank_outputs_sum_to_the_dense_reference(
    monkeypatch: pytest.MonkeyPatch, ranks: int, tokens: int, dtype: torch.dtype, tolerance: float
) -> None:
    experts = Experts(dtype, tokens)
    parts = [experts.rank(monkeypatch, rank, ranks) for rank in range(ranks)]
    assert {(part.shape, part.dtype) for part in parts} == {(experts.x.shape, dtype)}
    torch.testing.assert_close(sum(part.double() for part in parts), experts.dense(), atol=tolerance, rtol=tolerance)
