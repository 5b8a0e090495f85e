"""The verification of a draft tree, against decoding token by token, with SGLang's own penalizers."""

from __future__ import annotations

import random
import sys
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
import torch

from kevlar_testing.release_lines import skip_module_unless

skip_module_unless("v0_5", "later releases apply penalties to drafts themselves")
# ruff: noqa: E402

from sglang.srt.model_executor.forward_batch_info import ForwardMode
from sglang.srt.speculative.spec_info import SpeculativeAlgorithm

from kevlar_testing.fakes.penalties import VOCAB, Batch, batch_of, expected, orchestrator
from sglang_cpu.speculation import trees
from sglang_kevlar.upstream.sampling_guard import IMPOSSIBLE
from sglang_kevlar.upstream.v0_5 import penalties, verification

NODES = 6
REQUESTS = 4


def with_pool(batch: Batch, pool: Any) -> Batch:
    batch.req_to_token_pool = pool
    batch.spec_algorithm = SpeculativeAlgorithm.EAGLE
    batch.req_pool_indices = torch.tensor([5, 2, 7, 1])
    orch = orchestrator(batch)
    batch.sampling_info = SimpleNamespace(penalizer_orchestrator=orch)
    return batch


def random_trees(generator: random.Random) -> tuple[Any, list[list[list[int]]]]:
    """Random draft trees, and the path from the root to each node."""
    paths = []
    for _ in range(REQUESTS):
        way = [[0]]
        for node in range(1, NODES):
            way.append([*way[generator.randrange(node)], node])
        paths.append(way)
    mask = torch.zeros(REQUESTS, NODES, NODES, dtype=torch.bool)
    for request, way in enumerate(paths):
        for node, seen in enumerate(way):
            mask[request, node, seen] = True
    links = [torch.full((REQUESTS, NODES), -1) for _ in range(3)]
    trees.indices_of_mask(
        mask.flatten(), torch.ones(REQUESTS, dtype=torch.int64), torch.zeros(24).long(), *links, REQUESTS, NODES
    )
    drafts = SimpleNamespace(
        draft_token=torch.tensor([generator.randrange(VOCAB) for _ in range(REQUESTS * NODES)]),
        draft_token_num=NODES,
        retrieve_next_token=links[1],
        retrieve_next_sibling=links[2],
    )
    return drafts, paths


@pytest.mark.parametrize("seed", range(4))
def test_each_node_has_the_penalties_of_its_own_step(seed: int) -> None:
    """Runs two steps: tokens accepted in the first step are penalized in the second."""
    generator = random.Random(seed)
    outputs = [[generator.randrange(VOCAB) for _ in range(generator.choice([0, 1, 30]))] for _ in range(REQUESTS)]
    pool = SimpleNamespace(req_to_token=torch.zeros(8, 1))
    prefill = with_pool(batch_of(outputs), pool)
    penalties.after_build(None, prefill.sampling_info, prefill, VOCAB)
    # An earlier request may have left stale state in these slots.
    stale = torch.full((REQUESTS, 3), 7)
    verification._paths(prefill).keep(prefill.req_pool_indices, stale, torch.full((REQUESTS,), 3))
    verification.count_accepted(prefill)
    prefill.forward_mode = ForwardMode.DECODE
    for _ in range(2):
        verification.count_accepted(prefill)
        drafts, paths = random_trees(generator)
        tokens = drafts.draft_token.view(REQUESTS, NODES).tolist()
        logits = torch.linspace(-4, 4, REQUESTS * VOCAB).view(REQUESTS, VOCAB).repeat_interleave(NODES, dim=0)
        verification._penalize(logits, verification._paths(prefill).penalties, drafts)
        for node in range(NODES):
            steps = [[*outputs[i], *(tokens[i][seen] for seen in paths[i][node])] for i in range(REQUESTS)]
            assert torch.equal(logits.view(REQUESTS, NODES, VOCAB)[:, node], expected(batch_of(steps)))

        accepted = [generator.choice(way) for way in paths]
        counts = torch.tensor([len(way) for way in accepted])
        padded = torch.tensor(
            [[tokens[i][n] for n in way] + [9] * (NODES - len(way)) for i, way in enumerate(accepted)]
        )
        verification._paths(prefill).keep(prefill.req_pool_indices, padded, counts)
        outputs = [[*outputs[i], *(tokens[i][node] for node in way)] for i, way in enumerate(accepted)]


def test_a_module_that_was_imported_early_gets_the_replaced_sampling(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a CPU rank would sample greedily, whatever the request's sampling parameters are."""
    from sglang.srt.speculative import eagle_utils

    def upstreams() -> None: ...

    early = ModuleType("sglang.srt.speculative.early")
    early.eagle_sample = upstreams  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, early.__name__, early)
    monkeypatch.setattr(eagle_utils, "eagle_sample", upstreams)
    verification.install()
    verification.install()
    assert early.eagle_sample is eagle_utils.eagle_sample  # type: ignore[attr-defined]
    assert eagle_utils.eagle_sample.__wrapped__ is upstreams


@pytest.mark.parametrize("marked", [False, True])
def test_watermarked_requests_are_left_to_sglangs_sampling(monkeypatch: pytest.MonkeyPatch, marked: bool) -> None:
    spec = SimpleNamespace(speculative_use_rejection_sampling=False)
    monkeypatch.setattr(verification, "get_spec", lambda: spec)
    one = torch.ones(1)
    info: Any = SimpleNamespace(sampling_seed=one, temperatures=one, has_watermark_candidates=marked)
    assert verification._is_sampled_here(info) is not marked


def test_an_accepted_token_is_marked_if_its_node_had_no_valid_token() -> None:
    """Two requests have three nodes each. Node 1 of the first and node 2 of the second have no valid token."""

    def apply(logits: torch.Tensor) -> None:
        logits[[1, 5]] = float("-inf")

    logits = torch.zeros(6, 4)
    guarded = verification._Guarded(SimpleNamespace(apply=apply))
    guarded.apply(logits)
    assert logits.isfinite().all(), "there is something to sample behind each node"
    accepted, counts = torch.tensor([[0, 1, -1], [3, 4, 5]]), torch.tensor([2, 2])
    flags = guarded.on_paths(accepted, counts)
    assert flags is not None and flags.tolist() == [[0, IMPOSSIBLE, 0], [0, 0, 0]]
    free = verification._Guarded(None)
    free.apply(torch.zeros(6, 4))
    assert free.on_paths(accepted, counts) is None
