"""Penalties after a resume and under the overlap schedule, on SGLang's own penalizers."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.release_lines import skip_module_unless
from sglang_cpu import torchvision_shim

torchvision_shim.install()
skip_module_unless("v0_5", "later releases count penalties from the request's tokens; see test_resume_state")

import torch  # noqa: E402
from sglang.srt.model_executor.forward_batch_info import ForwardMode  # noqa: E402

from kevlar_testing.fakes.penalties import (  # noqa: E402
    VOCAB,
    Batch,
    batch_of,
    expected,
    orchestrator,
)
from sglang_kevlar.upstream.v0_5 import penalties  # noqa: E402


def applied(orch: Any, rows: int) -> torch.Tensor:
    logits = torch.linspace(-4, 4, rows * VOCAB).view(rows, VOCAB).clone()
    orch.apply(logits)
    return logits


@pytest.mark.parametrize("seed", range(8))
def test_replayed_penalties_are_bitwise_equal_to_step_by_step_counting(seed: int) -> None:
    generator = random.Random(seed)
    outputs = [[generator.randrange(VOCAB) for _ in range(generator.choice([0, 1, 8, 200]))] for _ in range(7)]
    batch = batch_of(outputs)
    orch = orchestrator(batch)
    info = SimpleNamespace(penalizer_orchestrator=orch)
    penalties.after_build(None, info, batch, VOCAB)  # type: ignore[arg-type]
    assert torch.equal(applied(orch, len(outputs)), expected(batch))


def test_a_prebuilt_batch_leaves_its_last_token_for_the_decode_step_to_count() -> None:
    batch = batch_of([[5, 6, 6], [7], [8, 9], []], ForwardMode.PREBUILT)
    orch = orchestrator(batch)
    penalties.fix_order(orch)
    penalties.replay_outputs(orch, batch)  # type: ignore[arg-type]
    orch.cumulate_output_tokens(torch.tensor([6, 7, 9, 0]))
    assert torch.equal(applied(orch, 3 + 1), expected(batch))


def overlapping(batch: Batch, orch: Any, input_ids: list[int], *, overlap: bool = True) -> Any:
    batch.enable_overlap = overlap
    batch.spec_algorithm = SimpleNamespace(is_none=lambda: True)
    batch.sampling_info = SimpleNamespace(penalizer_orchestrator=orch)
    batch.input_ids = torch.tensor(input_ids)
    return batch


def test_overlapped_decode_counts_the_ids_that_the_forward_pass_reads() -> None:
    batch = batch_of([[5, 6], [7, 7], [8, 9], [1, 1]], ForwardMode.DECODE)
    orch = orchestrator(batch)
    penalties.fix_order(orch)
    # The last value belongs to a beam member, which has no row here.
    for ids in ([5, 7, 8, 1, 40], [6, 7, 9, 1, 41]):
        penalties.count_inputs(overlapping(batch, orch, ids))
    assert torch.equal(applied(orch, 4), expected(batch))


def test_mixed_batch_counts_only_its_decoding_requests() -> None:
    batch = batch_of([[], [], [8, 9], [1, 1]], ForwardMode.MIXED)
    orch = orchestrator(batch)
    penalties.fix_order(orch)
    batch.decoding_reqs = batch.reqs[2:]
    for ids in ([8, 1], [9, 1]):
        penalties.count_inputs(overlapping(batch, orch, [30, 31, 32, 33, *ids]))
    assert torch.equal(applied(orch, 4), expected(batch))


def test_without_overlap_sglang_counts_the_tokens_itself() -> None:
    batch = batch_of([[5]], ForwardMode.DECODE)
    orch = orchestrator(batch)
    before = applied(orch, 1)
    penalties.count_inputs(overlapping(batch, orch, [5], overlap=False))
    assert torch.equal(applied(orch, 1), before)
    called: list[Any] = []
    penalties.skip_host_count(called.append, batch)
    batch.enable_overlap = True
    penalties.skip_host_count(called.append, batch)
    assert called == [batch]


def test_order_of_penalizers_does_not_depend_on_addresses() -> None:
    for _ in range(5):
        batch = batch_of([[1], [2], [3]])
        orch = orchestrator(batch)
        kinds = list(orch.penalizers)
        random.shuffle(kinds)
        orch.penalizers = {kind: orch.penalizers[kind] for kind in kinds}
        penalties.fix_order(orch)
        assert tuple(orch.penalizers) == penalties.ORDER
