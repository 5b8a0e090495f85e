"""Batches for SGLang's penalizers, and the penalties that they must apply."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from kevlar_testing.release_lines import skip_module_unless
from sglang_cpu import torchvision_shim

torchvision_shim.install()
skip_module_unless("v0_5", "later releases count penalties from the request's tokens; see test_resume_state")

import torch  # noqa: E402
from sglang.srt.model_executor.forward_batch_info import ForwardMode  # noqa: E402
from sglang.srt.sampling import penaltylib  # noqa: E402

from sglang_kevlar.upstream.v0_5 import penalties  # noqa: E402

VOCAB = 50
STOP = 3


class Batch(SimpleNamespace):
    """Weakly referenced by the orchestrator, as a ScheduleBatch is."""


def request(output_ids: list[int], **params: Any) -> Any:
    defaults = {"frequency_penalty": 0.0, "presence_penalty": 0.0, "repetition_penalty": 1.0, "min_new_tokens": 0}
    return SimpleNamespace(
        sampling_params=SimpleNamespace(stop_token_ids={STOP}, **(defaults | params)),
        output_ids=output_ids,
        eos_token_ids={STOP},
        tokenizer=SimpleNamespace(additional_stop_token_ids=None, eos_token_id=STOP),
    )


def orchestrator(batch: Batch) -> Any:
    kinds = {
        penaltylib.BatchedFrequencyPenalizer,
        penaltylib.BatchedMinNewTokensPenalizer,
        penaltylib.BatchedPresencePenalizer,
        penaltylib.BatchedRepetitionPenalizer,
    }
    return penaltylib.BatchedPenalizerOrchestrator(vocab_size=VOCAB, batch=batch, penalizers=kinds)


def batch_of(outputs: list[list[int]], mode: ForwardMode = ForwardMode.EXTEND) -> Batch:
    kinds: list[dict[str, Any]] = [
        {"frequency_penalty": 0.3},
        {"presence_penalty": 0.7, "repetition_penalty": 1.3},
        {"frequency_penalty": 0.1, "presence_penalty": 0.2, "repetition_penalty": 1.7, "min_new_tokens": 9},
        {},
    ]
    reqs = [request(output, **kinds[i % len(kinds)]) for i, output in enumerate(outputs)]
    return Batch(reqs=reqs, device="cpu", forward_mode=mode, decoding_reqs=None)


def count_step_by_step(batch: Batch) -> Any:
    """What SGLang does while the requests run failure-free, one token of each per step (0 where there is none)."""
    singles = []
    for req in batch.reqs:
        single = Batch(reqs=[req], device="cpu")
        orch = orchestrator(single)
        penalties.fix_order(orch)
        for token in req.output_ids:
            orch.cumulate_output_tokens(torch.tensor([token]))
        singles.append((single, orch))
    return singles


def expected(batch: Batch) -> torch.Tensor:
    rows = len(batch.reqs)
    logits = torch.linspace(-4, 4, rows * VOCAB).view(rows, VOCAB).clone()
    for row, (_, orch) in enumerate(count_step_by_step(batch)):
        if orch.is_required:
            orch.apply(logits[row : row + 1])
    return logits
