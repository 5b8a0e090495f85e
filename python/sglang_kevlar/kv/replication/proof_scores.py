"""Decides whether the logprobs of two prefix hits differ by more than rounding explains. All numbers are in nats."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

#: how many ordinary hits, each in other slots, show how much rounding changes logprobs
REPEATED_HITS = 3
#: the tolerance of the mean difference is this multiple of the largest one between those hits
ROUNDING_MULTIPLE = 4.0
#: The lowest tolerances of the mean difference, since hits may repeat exactly by chance.
FLOAT32_TOLERANCE, HALF_TOLERANCE = 1e-5, 0.01
#: The less certain a model is of an answer, the more its logprob varies. So an answer may lose this multiple of its
#: highest surprisal in ordinary hits, and at least so many nats. A model that knows no answer passes in any case.
ANSWER_MULTIPLE, MIN_ANSWER_TOLERANCE = 1.5, 1.5
#: a control must differ by this multiple of a tolerance
CONTROL_MULTIPLE = 2.0
#: Lower logprobs count as this value. Models mask some tokens with -inf or huge negative logits.
MIN_LOGPROB = -50.0


class Scores(NamedTuple):
    """The next token's logprobs in the requests of one hit. NaN for a request that has failed."""

    #: (requests, tokens): of the tokens in the context. These show a fault in any model, also one with random weights.
    of_context: np.ndarray
    #: (facts,): of the right answer to each fact (`planted_facts`). These show a fault under much more noise.
    answers: np.ndarray


class Tolerance(NamedTuple):
    #: of `mean_difference`
    mean: float
    #: (facts,): what each answer may lose
    answers: np.ndarray

    def multiple(self, ordinary: Scores, other: Scores) -> float:
        """By how many tolerances ``other`` is off."""
        lost = np.nan_to_num(ordinary.answers - np.maximum(other.answers, MIN_LOGPROB), nan=math.inf)
        return max(mean_difference(ordinary, other) / self.mean, float((lost / self.answers).max(initial=0)))


def mean_difference(one: Scores, other: Scores) -> float:
    """Of the context's tokens, in the request where it is largest. NaN gives infinity."""
    gaps = np.abs(np.maximum(one.of_context, MIN_LOGPROB) - np.maximum(other.of_context, MIN_LOGPROB))
    return math.inf if np.isnan(gaps).any() else float(gaps.mean(axis=1).max())


def tolerance_of(ordinary: Scores, repeated: Sequence[Scores], is_float32: bool) -> Tolerance:
    """``repeated``: further hits of the same tokens, which a prefill has computed. Without any, the lowest."""
    rounding = max(itertools.starmap(mean_difference, itertools.combinations(repeated, 2)), default=0.0)
    surprisal = -np.min([each.answers for each in (ordinary, *repeated)], axis=0).clip(MIN_LOGPROB)
    return Tolerance(
        max(FLOAT32_TOLERANCE if is_float32 else HALF_TOLERANCE, ROUNDING_MULTIPLE * rounding),
        np.maximum(MIN_ANSWER_TOLERANCE, ANSWER_MULTIPLE * surprisal),
    )


def widest(tolerances: Sequence[Tolerance]) -> Tolerance:
    return Tolerance(max(each.mean for each in tolerances), np.max([each.answers for each in tolerances], axis=0))
