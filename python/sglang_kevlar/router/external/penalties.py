"""Lets a plain SGLang server go on with penalties for tokens that it has not made itself.

SGLang counts only the tokens of the present request. What came before travels as ``logit_bias``, which adds to the
logits as penalties do.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

#: the logit of a likely token, as language models have it
_USUAL_LOGIT = 20.0
#: after so many tokens a presence penalty is put in anew
_RENEWED = 64
#: a token that came as often is rare
_RARE = 2


def counted(prompt: Sequence[int], tokens: Sequence[int], late: bool) -> Counter[int]:
    """How often penalties have counted each token when the next one is drawn. ``late``: see `ServerFacts`."""
    return Counter([*prompt[-1:], *tokens[:-1]] if late else tokens)


def with_bias(given: dict[str, Any], more: Iterable[tuple[int, float]]) -> None:
    """Add to the ``logit_bias`` of sampling parameters."""
    bias = {int(token): float(value) for token, value in (given.get("logit_bias") or {}).items()}
    for token, value in more:
        bias[token] = bias.get(token, 0.0) + value
    if bias:
        given["logit_bias"] = {str(token): value for token, value in bias.items()}


def near(given: dict[str, Any], params: Any, counts: Counter[int], caches: bool) -> int | None:
    """Change sampling parameters so that a presence or repetition penalty comes near to what it would be.

    benchmark/figures.md says how near. Returns after how many tokens this has to be done again; None: never.

    * **Presence**: ``logit_bias`` is exact for the tokens that are there. New ones have no penalty until it is done
      again. Without a cache that would cost too much. So then the server counts, too, and only rare tokens have a bias:
      the others come again soon, and would count twice.
    * **Repetition** divides a logit, which nobody outside sees. A bias takes as much from rare tokens as the penalty
      would from a usual logit. The server counts, too.
    """
    presence, repetition = params.presence_penalty, params.repetition_penalty
    usual = _USUAL_LOGIT * (1 - 1 / repetition)
    if presence and caches:
        given.pop("presence_penalty", None)
        with_bias(given, ((token, -presence - usual * (count <= _RARE)) for token, count in counts.items()))
        return _RENEWED
    with_bias(given, ((token, -presence - usual) for token, count in counts.items() if count <= _RARE))
    return None
