"""Finds the end of a response's reasoning. A grammar applies only after it, and usage counts it separately."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

#: SGLang's key in ``custom_params`` for a request's own end marker (see SGLang's `sampling_params`).
_CHOSEN_END = "__sglang_reasoning_end_token_ids"
_IN_GRAMMAR = "__sglang_reasoning_in_grammar"


@dataclass(frozen=True)
class ReasoningState:
    """The progress of a response that starts with reasoning."""

    #: The number of reasoning tokens.
    tokens: int
    ended: bool


@dataclass(frozen=True)
class Tracking:
    """How a worker finds the reasoning of one request, for its usage and its stops, but not for its grammar."""

    #: "closed", "open" or "self_opened", as in ``initial_reasoning_state``
    initial: str
    start: Sequence[int]
    end: Sequence[int]
    early_ends: Sequence[Sequence[int]]

    def state_of(self, tokens: Sequence[int]) -> ReasoningState:
        has_start = bool(self.start) and all(a == b for a, b in zip(tokens, self.start, strict=False))
        is_open = self.initial == "open" or (self.initial == "self_opened" and has_start)
        if not (is_open and self.end):
            return ReasoningState(0, ended=True)
        state = reasoning_state_of(tokens, self.end)
        for marker in self.early_ends:
            if (early := reasoning_state_of(tokens[: state.tokens], marker)).ended:
                state = ReasoningState(early.tokens - len(marker), ended=True)
        return state

    def partial_marker_length(self, tokens: Sequence[int]) -> int:
        """How many of the last ``tokens`` may begin a marker, which a worker sees only if it generates all of it."""
        if self.state_of(tokens).ended:
            return 0
        if self.initial == "self_opened" and len(tokens) < len(self.start):
            return len(tokens)
        return max(partial_end_length(tokens, marker) for marker in (self.end, *self.early_ends))


def reasoning_state_of(tokens: Sequence[int], end: Sequence[int]) -> ReasoningState:
    """``end``: the end marker. Without one, SGLang counts the whole response as reasoning."""
    size = len(end)
    first = list(end)
    for at in range(len(tokens) - size + 1) if size else ():
        if tokens[at] == first[0] and list(tokens[at : at + size]) == first:
            return ReasoningState(at + size, ended=True)
    return ReasoningState(len(tokens), ended=False)


def partial_end_length(tokens: Sequence[int], end: Sequence[int]) -> int:
    """The length of the longest suffix of ``tokens`` that is a proper prefix of the end marker."""
    lengths = range(min(len(tokens), len(end) - 1), 0, -1)
    return next((length for length in lengths if list(tokens[-length:]) == list(end[:length])), 0)


def end_of(custom_params: dict[str, Any] | None, default: Sequence[int]) -> Sequence[int]:
    chosen = (custom_params or {}).get(_CHOSEN_END)
    return chosen if isinstance(chosen, list) and chosen else default


def is_in_grammar(custom_params: dict[str, Any] | None) -> bool:
    """Whether the request's grammar also covers the reasoning, and so applies from the first token."""
    return (custom_params or {}).get(_IN_GRAMMAR) is True
