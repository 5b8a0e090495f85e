"""CPU replacements for operations that SGLang runs in Triton unless its own CPU engine is on."""

from __future__ import annotations

import pytest
import torch

from sglang_cpu import hybrid_models, torchvision_shim

torchvision_shim.install()
pytest.importorskip("sglang")


def test_logits_are_capped_in_place_or_into_another_tensor() -> None:
    logits = torch.tensor([[-50.0, 0.0, 3.0], [1.0, 20.0, 400.0]])
    capped = 30 * torch.tanh(logits / 30)
    output = torch.empty_like(logits)
    assert hybrid_models.cap_logits(logits, 30.0, output) is output
    torch.testing.assert_close(output, capped)
    assert hybrid_models.cap_logits(logits.half(), None, output) is output
    torch.testing.assert_close(output, logits)
    assert hybrid_models.cap_logits(logits, 30.0) is logits
    torch.testing.assert_close(logits, capped)


def test_expert_selection_accepts_a_2d_correction_bias(monkeypatch: pytest.MonkeyPatch) -> None:
    from sglang.srt.layers.moe import topk

    monkeypatch.setattr(topk, "fused_topk_native", hybrid_models.make_choice(topk.fused_topk_native))
    config = topk.TopKConfig(2, torch_native=True, correction_bias=torch.tensor([[0.0, 0.0, 5.0, 0.0]]))
    chosen = topk.select_experts(torch.zeros(2, 8), torch.eye(4)[:2] * 9, config, layer_id=0)
    assert [sorted(experts) for experts in chosen.topk_ids.tolist()] == [[0, 2], [1, 2]]
