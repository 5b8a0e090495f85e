"""Compares the logprobs of two probes, and tells corruption from rounding. All differences are in nats."""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

#: The lowest thresholds. In bf16, healthy probes of SmolLM2 differ by less than 0.1, and a corrupt layer by about 0.3.
FLOAT32_FLOOR, HALF_FLOOR = 0.01, 0.15
#: the threshold is this multiple of the median healthy difference, if that is above the floor
HEALTHY_MULTIPLE = 4.0
#: and this multiple of the largest difference that a calibration has found
ROUNDING_MULTIPLE = 2.0
#: how many healthy differences the median covers
HEALTHY_SAMPLES = 256
#: A difference is confirmed only if it is this multiple of the difference between two clean computations.
CONTROL_MULTIPLE = 3.0
#: No rounding explains this difference, even if repeated probes differ as much among themselves.
GROSS_DIFFERENCE = 1.0
#: Lower logprobs count as this value. Models mask some tokens with -inf or huge negative logits.
MIN_LOGPROB = -50.0


@dataclass(frozen=True)
class Scores:
    """The response to a probe."""

    #: logprobs of the scored prompt tokens
    prompt: Sequence[float]
    #: the greedily decoded tokens, each with its logprob
    output: Sequence[tuple[int, float]] = ()
    cached_tokens: int = 0

    @property
    def is_finite(self) -> bool:
        return not any(map(math.isnan, (*self.prompt, *(logprob for _, logprob in self.output))))


def difference(one: Scores, other: Scores) -> float:
    """The mean absolute difference of the logprobs, of prompt or output, whichever is larger. NaN gives infinity."""
    if not (one.is_finite and other.is_finite) or len(one.prompt) != len(other.prompt):
        return math.inf
    in_prompt = statistics.fmean(map(_gap, one.prompt, other.prompt))
    in_output = 0.0
    for (token, logprob), (other_token, other_logprob) in zip(one.output, other.output, strict=False):
        in_output += _gap(logprob, other_logprob)
        if token != other_token:
            break  # healthy outputs may diverge at a near-tie, and then their contexts differ
    return max(in_prompt, in_output / max(1, len(one.output)))


def _gap(one: float, other: float) -> float:
    return abs(max(one, MIN_LOGPROB) - max(other, MIN_LOGPROB))


def floor_for(dtype: object) -> float:
    """``dtype``: torch's dtype or the value of --dtype."""
    return FLOAT32_FLOOR if str(dtype).removeprefix("torch.") in ("float32", "float") else HALF_FLOOR


class HealthyLevel:
    """Learns how much healthy probes differ in this deployment. Kernels, quantization and MoE routing all matter."""

    def __init__(self, floor: float) -> None:
        self._floor = floor
        #: the result of `integrity.calibration`; None until then
        self.rounding: float | None = None
        self._recent: deque[float] = deque(maxlen=HEALTHY_SAMPLES)

    def add(self, healthy_difference: float) -> None:
        if math.isfinite(healthy_difference):
            self._recent.append(healthy_difference)

    @property
    def median(self) -> float:
        """The median and not the maximum, so that a client with a few unusual prompts cannot blind the audits."""
        return statistics.median(self._recent) if self._recent else 0.0

    @property
    def threshold(self) -> float:
        return max(self._floor, HEALTHY_MULTIPLE * self.median, self.rounding_threshold)

    @property
    def rounding_threshold(self) -> float:
        """Bounded, because a lone group is calibrated while it is suspect."""
        return min(GROSS_DIFFERENCE, ROUNDING_MULTIPLE * (self.rounding or 0.0))

    def may_be_rounding(self, found: float) -> bool:
        """Whether a difference above the threshold may be healthy all the same, for lack of a calibration."""
        return self.rounding is None and found <= GROSS_DIFFERENCE

    def confirms(self, suspect: float, control: float) -> bool:
        """``control``: the difference between two computations of the same probe that share no suspect state."""
        return suspect > self.threshold and suspect > CONTROL_MULTIPLE * control


def outliers(answers: Mapping[int, Scores], threshold: float) -> dict[int, float]:
    """The workers that a majority contradicts, each with its difference from that majority.

    Without a majority of at least two, no worker is an outlier: of two that disagree, either may be wrong.
    """
    # Quadratic only if the first worker is not in the majority.
    for reference in answers.values():
        differences = {worker: difference(reference, answer) for worker, answer in answers.items()}
        differing = {worker: each for worker, each in differences.items() if each > threshold}
        if 2 * len(differing) < len(answers):
            return differing
    return {}
