"""Compares the decode step times of groups with the same hardware and layout. Nothing here reads a clock.

A step's duration grows at most in proportion to its batch size and its context. So each measured `Sample` bounds how
long a step of any load may take on that hardware, and the bound is tight if the loads are similar. A group's *ratio* is
its step time over the tightest such bound.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

#: The part of a step that does not grow with the load, such as reading the weights, is at least worth so many requests
#: and so many tokens of context.
FIXED_COST_REQUESTS, FIXED_COST_TOKENS = 2, 2048
#: the decode steps that make a sample; SGLang reports its load every 15
MIN_SAMPLE_STEPS = 8
#: A reference says that a group is healthy only if the difference in load explains less than this factor.
SIMILAR_LOAD_FACTOR = 2.0
#: A sample becomes a reference if it is below this share of the bound.
NEW_REFERENCE_RATIO = 0.95
MAX_REFERENCES = 64
#: the fields of SGLang's ``ServerArgs`` that make healthy groups of one model differ in speed
SPEED_FLAG_NAMES = (
    *("tp_size", "pp_size", "dp_size", "attn_dp_size", "ep_size", "nnodes", "attention_backend", "cpu_offload_gb"),
    *("speculative_algorithm", "speculative_num_steps", "speculative_num_draft_tokens"),
    *("disable_cuda_graph", "disable_decode_cuda_graph", "enable_deterministic_inference", "enable_lora"),
    *("cuda_graph_max_bs", "cuda_graph_max_bs_decode", "disable_overlap_schedule", "enable_torch_compile"),
)


def hardware_name(device: str, flags: Mapping[str, Any]) -> str:
    """`GroupLifecycle.hardware`. ``device``: the name of the accelerator, or of the host if that is unknown."""
    return ",".join(map(str, (device, *map(flags.get, SPEED_FLAG_NAMES))))


class StepCounters(NamedTuple):
    """A group's totals since its start, and its context now."""

    decode_steps: float
    #: the sum of the steps' batch sizes
    decoded_requests: float
    decode_s: float
    prefill_s: float
    context_tokens: int

    @classmethod
    def of(cls, loads: Sequence[Any]) -> StepCounters | None:
        """``loads``: SGLang's load report of each DP rank. None before the first decode step, and in old releases."""
        moments = [load.decode_moments[:3] for load in loads if len(load.decode_moments or ()) >= 3]
        if not moments:
            return None
        steps, requests, decode_us = map(sum, zip(*moments, strict=True))
        # With DP attention, each rank waits for the prefills of all ranks.
        prefill_us = len(loads) * sum(load.total_prefill_busy_us for load in loads)
        return cls(steps, requests, decode_us / 1e6, prefill_us / 1e6, sum(load.num_used_tokens for load in loads))


class Sample(NamedTuple):
    """The mean decode step between two `StepCounters`."""

    step_s: float
    batch_size: float
    least_context: int
    most_context: int
    #: prefill time over decode time
    prefill_share: float

    @classmethod
    def between(cls, before: StepCounters, after: StepCounters) -> Sample | None:
        steps, decode_s = after.decode_steps - before.decode_steps, after.decode_s - before.decode_s
        requests = after.decoded_requests - before.decoded_requests
        if not MIN_SAMPLE_STEPS <= steps <= requests < math.inf or not 1e-6 * steps < decode_s < math.inf:
            return None
        least, most = sorted((before.context_tokens, after.context_tokens))
        return cls(decode_s / steps, requests / steps, least, most, (after.prefill_s - before.prefill_s) / decode_s)

    def load_factor(self, reference: Sample) -> float:
        """How many times as long as the step of ``reference`` this step may take, because it has more to do."""
        batch = (self.batch_size + FIXED_COST_REQUESTS) / (reference.batch_size + FIXED_COST_REQUESTS)
        context = (self.most_context + FIXED_COST_TOKENS) / (reference.least_context + FIXED_COST_TOKENS)
        factor = max(1.0, batch, context)
        # With overlap scheduling or a pipeline, any part of the prefill time may have counted as decode time too.
        if self.prefill_share <= reference.prefill_share:
            return factor
        if self.prefill_share >= 1:
            return math.inf
        return factor * (1 - reference.prefill_share) / (1 - self.prefill_share)

    def ratio_to(self, reference: Sample) -> float:
        return self.step_s / reference.step_s / self.load_factor(reference)


class ReferenceSteps:
    """The fastest steps that groups of one kind have shown at various loads."""

    def __init__(self) -> None:
        self._samples: deque[Sample] = deque(maxlen=MAX_REFERENCES)

    def ratio(self, sample: Sample) -> float:
        """How many times slower ``sample`` is at least; 0 without a reference."""
        return max(map(sample.ratio_to, self._samples), default=0.0)

    def has_similar_load(self, sample: Sample) -> bool:
        return any(sample.load_factor(reference) <= SIMILAR_LOAD_FACTOR for reference in self._samples)

    def learn(self, sample: Sample) -> None:
        if self.ratio(_as_reference(sample)) < NEW_REFERENCE_RATIO:
            still_useful = (each for each in self._samples if _as_reference(each).ratio_to(sample) < 1)
            self._samples = deque([*still_useful, sample], maxlen=MAX_REFERENCES)


def _as_reference(sample: Sample) -> Sample:
    """A reference vouches only for the least context that it had."""
    return sample._replace(most_context=sample.least_context)
