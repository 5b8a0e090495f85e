"""Carries sampling penalties over to an external worker that did not generate the earlier tokens.

SGLang penalizes only the tokens of the current request. The penalties for earlier tokens are sent as ``logit_bias``,
which is added to the logits in the same way.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

#: The typical logit of a likely token in a language model.
_TYPICAL_LOGIT = 20.0
#: The bias for a presence penalty is refreshed after this many tokens.
_REFRESH_INTERVAL_TOKENS = 64
#: A token that occurred at most this often counts as rare.
_MAX_RARE_COUNT = 2


def counted(prompt: Sequence[int], tokens: Sequence[int], late: bool) -> Counter[int]:
    """The token counts that penalties use when the next token is sampled. ``late``: `ServerFacts.counts_late`."""
    return Counter([*prompt[-1:], *tokens[:-1]] if late else tokens)


def add_bias(given: dict[str, Any], more: Iterable[tuple[int, float]]) -> None:
    """Add to the ``logit_bias`` of sampling parameters."""
    bias = {int(token): float(value) for token, value in (given.get("logit_bias") or {}).items()}
    for token, value in more:
        bias[token] = bias.get(token, 0.0) + value
    if bias:
        given["logit_bias"] = {str(token): value for token, value in bias.items()}


def add_frequency_bias(given: dict[str, Any], penalty: float, counts: Mapping[int, int]) -> None:
    """A frequency penalty is additive, so a bias carries it over exactly."""
    if penalty:
        add_bias(given, ((token, -penalty * count) for token, count in counts.items()))


def near(given: dict[str, Any], counts: Counter[int], caches: bool) -> int | None:
    """Change sampling parameters to approximate a presence or repetition penalty.

    Returns after how many tokens the bias must be refreshed, or None for never. benchmark/extra/moved_penalties.py
    measures the error.

    * **Presence**: ``logit_bias`` is exact for the existing tokens. New tokens have no penalty until the next refresh.
      Without a prefix cache, refreshing would cost too much. Then the worker applies the penalty too, and only rare
      tokens get a bias: frequent ones recur soon, and would be penalized twice.
    * **Repetition** divides a logit, which is not visible from outside. Rare tokens get a bias equal to what the
      penalty would take from a typical logit. The worker applies the penalty too.
    """
    presence, repetition = float(given.get("presence_penalty") or 0), float(given.get("repetition_penalty") or 1)
    if not presence and repetition == 1:
        return None
    repetition_bias = _TYPICAL_LOGIT * (1 - 1 / repetition)
    if presence and caches:
        given.pop("presence_penalty", None)
        add_bias(
            given,
            ((token, -presence - repetition_bias * (count <= _MAX_RARE_COUNT)) for token, count in counts.items()),
        )
        return _REFRESH_INTERVAL_TOKENS
    add_bias(
        given, ((token, -presence - repetition_bias) for token, count in counts.items() if count <= _MAX_RARE_COUNT)
    )
    return None
