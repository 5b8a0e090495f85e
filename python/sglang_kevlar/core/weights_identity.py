"""The answer to "which weights are these?", for a group of any kind and for a response that has begun.

Paths, labels and folders are reused for other weights, and equal weights have many paths. So no decision compares
those. It compares two `WeightsIdentity` values: weights that are different are never mixed in one response, and a
response that moves to unknown weights is marked.
"""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass
from enum import Enum
from functools import lru_cache
from itertools import combinations, product

from sglang_kevlar.core.weights_name import CHANGING, WeightsName, may_be_same

#: In nats. Probes that differ by no more are equal: float32 rounds so much when it sums in another order.
EQUAL_DIFFERENCE = 1e-4
#: So are probes within this multiple of the difference between one worker's own runs, up to `MAX_NOISE`.
NOISE_MULTIPLE = 2.0
MAX_NOISE = 0.1
#: Probes that differ by more are of different weights. One model in two precisions has differed by up to 0.22, and
#: two related models by 0.85 or more (``benchmark/extra/probe_differences.py``).
GROSS_DIFFERENCE = 0.45
#: The same for workers whose own runs differ widely: `NOISE_MULTIPLE` times their noise, but at most this.
MAX_GROSS_DIFFERENCE = 1.0


class Match(Enum):
    """The result of comparing two sets of weights."""

    EQUAL = "equal"
    DIFFERENT = "different"
    UNKNOWN = "unknown"


@dataclass(frozen=True, eq=False)
class Probe:
    """The fingerprint of an external worker, whose files the frontend cannot read: its logprobs for a fixed prompt."""

    #: the finite logprobs of each time that the worker was asked
    runs: tuple[tuple[float, ...], ...]

    @property
    def mean(self) -> float:
        return statistics.fmean(self.runs[0])

    def summary(self) -> Probe:
        """Small enough to travel with each output. It can show that weights are equal, but not that they differ."""
        return Probe(((self.mean,),))


@dataclass(frozen=True, slots=True)
class PodFiles:
    """What an external worker that runs SGLang-Kevlar says about its weights."""

    #: the fingerprint of its replicas; not empty
    weights_id: str
    #: its --json-model-override-args, with which equal files may be another model
    overrides: str = ""


@dataclass(frozen=True, slots=True)
class WeightsIdentity:
    """What the frontend knows about one set of weights. An empty field is unknown."""

    #: the update that the group was told to load; external workers get none, and all have `AT_START`
    name: WeightsName = CHANGING
    #: The weight version that responses report. Empty for a group of our own that has the version of its `name`.
    label: str = ""
    #: What the ranks found in the files (`config.weight_files`). An update from tensors changes only the `name`.
    fingerprint: str = ""
    #: an external worker has this in place of a `fingerprint`
    probe: Probe | None = None
    #: between two external workers that have it, this decides in place of the `probe`
    files: PodFiles | None = None

    def compare(self, other: WeightsIdentity) -> Match:
        """Names and labels can show that weights differ. Only files or probes show that they are equal."""
        if _differ(self.name, other.name) or _differ(self.label, other.label):
            return Match.DIFFERENT
        if self.fingerprint and other.fingerprint:
            return Match.EQUAL if may_be_same(self.fingerprint, other.fingerprint) else Match.DIFFERENT
        if self.files is not None and other.files is not None:
            if not may_be_same(self.files.weights_id, other.files.weights_id):
                return Match.DIFFERENT
            if self.files.overrides == other.files.overrides:
                return Match.EQUAL
        if self.probe is not None and other.probe is not None:
            return _compare_probes(self.probe, other.probe)
        return Match.UNKNOWN

    def differs_from(self, other: WeightsIdentity) -> bool:
        return self.compare(other) is Match.DIFFERENT

    def without_name(self) -> WeightsIdentity:
        """For a request, whose name is in `Entry.weights`: an update changes that by rules of its own."""
        return WeightsIdentity(CHANGING, self.label, self.fingerprint, self.probe, self.files)

    def followed_by(self, later: WeightsIdentity) -> WeightsIdentity:
        """The weights of a response that has got further tokens from ``later``.

        What is known of its first weights stays, so that unknown weights are no bridge to different ones. They are
        different only if the group was updated under the response, as a trainer's pause allows.
        """
        if self.differs_from(later):
            return later
        fingerprint = max(self.fingerprint, later.fingerprint, key=len)
        return WeightsIdentity(
            later.name, self.label or later.label, fingerprint, self.probe or later.probe, self.files or later.files
        )


def _differ(one: str, other: str) -> bool:
    return bool(one and other) and one != other


@lru_cache(maxsize=4096)  # each stream of a lost worker is compared with all other workers
def _compare_probes(one: Probe, other: Probe) -> Match:
    """Only a gross difference in every run counts, because mixed GPUs round differently."""
    if len(one.runs[0]) != len(other.runs[0]):
        return Match.EQUAL if math.isclose(one.mean, other.mean, rel_tol=1e-6) else Match.UNKNOWN
    closest = min(_difference(*pair) for pair in product(one.runs, other.runs))
    repetitions = [*combinations(one.runs, 2), *combinations(other.runs, 2)]
    noise = max((_difference(*pair) for pair in repetitions), default=0.0)
    if closest > max(GROSS_DIFFERENCE, min(NOISE_MULTIPLE * noise, MAX_GROSS_DIFFERENCE)):
        return Match.DIFFERENT
    tolerance = max(EQUAL_DIFFERENCE, min(NOISE_MULTIPLE * noise, MAX_NOISE))
    return Match.EQUAL if closest <= tolerance else Match.UNKNOWN


def _difference(one: tuple[float, ...], other: tuple[float, ...]) -> float:
    return statistics.fmean(abs(mine - theirs) for mine, theirs in zip(one, other, strict=True))
