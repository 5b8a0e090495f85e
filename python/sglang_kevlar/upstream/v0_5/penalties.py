"""Makes sampling penalties depend only on the tokens of a request.

For penalties such as ``frequency_penalty``, SGLang counts the output tokens of each request. Its counts also depend on
timing and on the process, so a request that migrates would resume with different tokens. There are three causes:

* SGLang restarts the count at zero in every prefill, even if the request already has output. `replay_outputs` counts
  that output.
* With the overlap scheduler, SGLang reads the next token to count before the last step was processed. So its counts
  lag by one step whenever batches overlap, and it counts the last prompt token as output. `count_inputs` counts the
  tokens that the forward pass reads, on the device, and `skip_host_count` disables SGLang's counting. With speculative
  decoding, `verification` counts.
* SGLang stores the penalizer types in a set, whose order differs between processes. Without the overlap scheduler, it
  applies them in that order, so results differ. `fix_order` sorts them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
from sglang.srt.sampling.penaltylib import (
    BatchedFrequencyPenalizer,
    BatchedMinNewTokensPenalizer,
    BatchedPenalizerOrchestrator,
    BatchedPresencePenalizer,
    BatchedRepetitionPenalizer,
)
from sglang.srt.utils.common import is_pin_memory_available

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import ScheduleBatch
    from sglang.srt.sampling.sampling_batch_info import SamplingBatchInfo

#: The order in which penalties are applied: first those that subtract, then the one that scales. The overlap schedule
#: always has this order.
ORDER = (
    BatchedFrequencyPenalizer,
    BatchedPresencePenalizer,
    BatchedMinNewTokensPenalizer,
    BatchedRepetitionPenalizer,
)
#: for each penalizer type: its attributes with each request's penalty, and with the accumulated penalty of each token
BY_TOKEN = {
    BatchedFrequencyPenalizer: ("frequency_penalties", "cumulated_frequency_penalties"),
    BatchedPresencePenalizer: ("presence_penalties", "cumulated_presence_penalties"),
    BatchedRepetitionPenalizer: ("repetition_penalties", "cumulated_repetition_penalties"),
}


def after_build(_: None, info: SamplingBatchInfo, batch: ScheduleBatch, vocab_size: int) -> None:
    """The hook that runs after ``SamplingBatchInfo.adjusted_from_schedule_batch``."""
    orchestrator = info.penalizer_orchestrator
    fix_order(orchestrator)
    if orchestrator.is_required:
        replay_outputs(orchestrator, batch)


def skip_host_count(original: Callable[[ScheduleBatch], None], batch: ScheduleBatch) -> None:
    """The hook that runs around ``ScheduleBatch.cumulate_penalty_output_tokens``."""
    if not counts_on_device(batch):
        original(batch)


def fix_order(orchestrator: BatchedPenalizerOrchestrator) -> None:
    penalizers = orchestrator.penalizers
    # A kind of penalty that is not in ORDER raises an error here, at the first batch after the start.
    orchestrator.penalizers = {kind: penalizers[kind] for kind in sorted(penalizers, key=ORDER.index)}


def replay_outputs(orchestrator: BatchedPenalizerOrchestrator, batch: ScheduleBatch) -> None:
    """Count the output that the requests of a new batch have already."""
    # If the batch decodes at once, that step counts the last token.
    mode = batch.forward_mode
    held_back = 0 if mode is not None and mode.is_extend() else 1
    known = [req.output_ids[: max(0, len(req.output_ids) - held_back)] for req in batch.reqs]
    outputs = [torch.tensor(ids, dtype=torch.int64) for ids in known]
    if not any(map(len, outputs)):
        return
    tokens = torch.nn.utils.rnn.pad_sequence(outputs, batch_first=True, padding_value=-1)
    if is_pin_memory_available(batch.device):
        tokens = tokens.pin_memory()
    count_tokens(orchestrator.penalizers, tokens.to(batch.device, non_blocking=True))


def count_inputs(batch: ScheduleBatch) -> None:
    """Count the input tokens of this forward pass, which are the last output tokens of its requests.

    Call this on the stream of the forward pass, once the input tokens are known and before SGLang copies the
    penalties. Nothing here synchronizes with the device. SGLang's other stream changes the same tensors later, after
    waiting for an event that is recorded later in the same forward pass (by default only with CUDA, elsewhere with
    SGLANG_ENABLE_WAR_BARRIER=1).
    """
    info = batch.sampling_info
    if info is None or not info.penalizer_orchestrator.is_required or not counts_on_device(batch):
        return
    orchestrator = info.penalizer_orchestrator
    batch_size = len(batch.reqs)
    if batch.forward_mode.is_decode():
        # Further rows belong to beams, for which there are no penalties.
        orchestrator.cumulate_output_tokens(batch.input_ids[:batch_size])
    else:
        count_mixed_in(orchestrator, batch)


def count_mixed_in(orchestrator: BatchedPenalizerOrchestrator, batch: ScheduleBatch) -> None:
    """Count the input tokens of requests that decode in a batch of prefills."""
    if batch.forward_mode.is_extend() and batch.decoding_reqs:
        # The prefills come first, and then one token of each request that decodes.
        decoding = len(batch.decoding_reqs)
        tokens = batch.input_ids.new_full((len(batch.reqs), 1), -1)
        tokens[-decoding:, 0] = batch.input_ids[-decoding:]
        count_tokens(orchestrator.penalizers, tokens.long())


def count_tokens(penalizers: dict[Any, Any], tokens: torch.Tensor) -> None:
    """Count each row's tokens, of shape (rows, any). Negative entries are padding.

    The result is the same, bit for bit, as if each token had been counted in its own step: penalties are added one by
    one, and not multiplied by a number.
    """
    valid, tokens = tokens >= 0, tokens.clamp(min=0)
    some = None
    for kind, penalizer in penalizers.items():
        if not penalizer.is_prepared():
            continue
        if kind is BatchedMinNewTokensPenalizer:
            penalizer.len_output_tokens += valid.sum(1, keepdim=True).to(penalizer.len_output_tokens.dtype)
            continue
        size, cumulated = (getattr(penalizer, name) for name in BY_TOKEN[kind])
        if kind is BatchedFrequencyPenalizer:
            cumulated.scatter_add_(1, tokens, size * valid)
            continue
        if some is None:
            some = torch.zeros_like(cumulated, dtype=torch.int32).scatter_add_(1, tokens, valid.to(torch.int32)) > 0
        cumulated.copy_(torch.where(some, size, cumulated))


def counts_on_device(batch: ScheduleBatch) -> bool:
    """Whether this module counts the tokens of this batch, instead of SGLang."""
    algorithm = batch.spec_algorithm
    if algorithm.is_none():
        return bool(batch.enable_overlap)
    # Other algorithms have their own verification, and SGLang counts for them.
    return bool(algorithm.is_eagle() or algorithm.is_standalone() or algorithm.is_ngram())
