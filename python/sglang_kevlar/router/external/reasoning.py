"""Whether a model has ended its thinking: a grammar holds only behind it, and usage counts it apart."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

#: upstream's key in ``custom_params`` for the end that a request has chosen (`sampling_params` of SGLang)
_CHOSEN_END = "__sglang_reasoning_end_token_ids"
_IN_GRAMMAR = "__sglang_reasoning_in_grammar"
_BUDGET = "thinking_budget"


@dataclass(frozen=True)
class ReasoningState:
    """How far an answer has come that begins with thinking."""

    #: how many tokens of it were thinking
    tokens: int
    ended: bool


def thinking_in(tokens: Sequence[int], end: Sequence[int]) -> ReasoningState:
    """``end``: the tokens that end it. Without them thinking goes on to the end, as SGLang counts."""
    size = len(end)
    first = list(end)
    for at in range(len(tokens) - size + 1) if size else ():
        if tokens[at] == first[0] and list(tokens[at : at + size]) == first:
            return ReasoningState(at + size, ended=True)
    return ReasoningState(len(tokens), ended=False)


def begun_end(tokens: Sequence[int], end: Sequence[int]) -> int:
    """How many tokens at the end of an answer may begin the end of its thinking."""
    lengths = range(min(len(tokens), len(end) - 1), 0, -1)
    return next((length for length in lengths if list(tokens[-length:]) == list(end[:length])), 0)


def end_of(custom_params: dict[str, Any] | None, usual: Sequence[int]) -> Sequence[int]:
    chosen = (custom_params or {}).get(_CHOSEN_END)
    return chosen if isinstance(chosen, list) and chosen else usual


def is_in_grammar(custom_params: dict[str, Any] | None) -> bool:
    """Whether the request's grammar describes the thinking, too, and so holds from the first token."""
    return (custom_params or {}).get(_IN_GRAMMAR) is True


def with_less_to_think(custom_params: dict[str, Any] | None, thought: int) -> dict[str, Any] | None:
    """The parameters for a request that goes on within its thinking."""
    budget = (custom_params or {}).get(_BUDGET)
    if custom_params is None or not isinstance(budget, int) or budget < 0:
        return custom_params
    return {**custom_params, _BUDGET: max(0, budget - thought)}
