"""EAGLE's post-verify CUDA graphs get guarded logits. A function stands in for the graph."""

from types import SimpleNamespace

import pytest
import torch

from sglang_kevlar.upstream import sampling_guard
from sglang_kevlar.upstream.adapter.verification import guard_graphs
from sglang_kevlar.upstream.sampling_markers import NON_FINITE


@pytest.mark.parametrize("replays", [True, False])
def test_only_the_request_with_nan_logits_is_marked(replays):
    logits = torch.zeros(4, 8)
    logits[2, 5] = torch.nan
    output = SimpleNamespace(next_token_logits=logits, next_token_logits_layout=None)
    info = SimpleNamespace(facts=SimpleNamespace(edits_logits=False))
    batch = SimpleNamespace(forward_mode=SimpleNamespace(is_idle=lambda: False), sampling_info=info)

    def run(graphs, **options):
        assert logits.isfinite().all()
        return (None, torch.tensor([2, 1]), torch.tensor([[0, 1], [2, -1]]), None, None, None) if replays else None

    guard_graphs(run)(None, batch=batch, logits_output=output)
    markers = output.kevlar_impossible if replays else sampling_guard.guard(logits)
    assert markers.view(2, 2).tolist() == [[0, 0], [NON_FINITE, 0]]
