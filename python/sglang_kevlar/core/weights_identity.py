"""The answer to "which weights are these?", for a group of any kind and for a response that has begun.

Paths, labels and folders are reused for other weights, and equal weights have many paths. So no decision compares
those. It compares two `WeightsIdentity` values: weights that are different are never mixed in one response, and a
response that moves to unknown weights is marked.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from sglang_kevlar.core.weights_name import CHANGING, WeightsName, may_be_same


class Match(Enum):
    """The result of comparing two sets of weights."""

    EQUAL = "equal"
    DIFFERENT = "different"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class WeightsIdentity:
    """What the frontend knows about one set of weights. An empty field is unknown."""

    #: the update that the group was told to load; external workers get none, and all have `AT_START`
    name: WeightsName = CHANGING
    #: The weight version that responses report. Empty for a group of our own that has the version of its `name`.
    label: str = ""
    #: What the ranks found in the files (`config.weight_files`). An update from tensors changes only the `name`.
    fingerprint: str = ""

    def compare(self, other: WeightsIdentity) -> Match:
        """Names and labels can show that weights differ. Only a fingerprint shows that they are equal."""
        if _differ(self.name, other.name) or _differ(self.label, other.label):
            return Match.DIFFERENT
        if self.fingerprint and other.fingerprint:
            return Match.EQUAL if may_be_same(self.fingerprint, other.fingerprint) else Match.DIFFERENT
        return Match.UNKNOWN

    def differs_from(self, other: WeightsIdentity) -> bool:
        return self.compare(other) is Match.DIFFERENT


def _differ(one: str, other: str) -> bool:
    return bool(one and other) and one != other
