"""Judges the answer to one request."""

from __future__ import annotations

from typing import Literal, TypeAlias

import msgspec

End: TypeAlias = Literal[
    "complete",  # it is right, as far as it can be compared
    "tie",  # it takes another way where two tokens are equally likely
    "left",  # its client left on purpose
    "frontend",  # it ended with a frontend that we killed
    "refused",  # the server refused it, with an error that says why
    "cut",
    "hung",
    "changed",
    "short",
    "doubled",
]
#: These answers are wrong whatever the scenario demands.
BROKEN: tuple[End, ...] = ("cut", "hung", "short", "doubled")


class Reference(msgspec.Struct, frozen=True):
    """The answer without faults: its tokens, and for each position
    the two likeliest tokens and how far they are apart."""

    output: list[int]
    likeliest: list[tuple[int, int]]
    gaps: list[float]


class Answer(msgspec.Struct, kw_only=True):
    """What became of a request. Times are in monotonic seconds. ``stall``: longest wait between two tokens."""

    prompt: int
    asked: int
    started: float
    end: End = "cut"
    #: what the server said, or what is wrong with the answer
    detail: str = ""
    output: list[int] = []
    ended: float = 0.0
    first_token: float | None = None
    stall: float = 0.0
    redirects: int = 0
    streamed: bool = False


def judge(output: list[int], asked: int, reference: Reference | None, tie: float) -> tuple[End, str]:
    """Judge a complete answer. Without a reference only its length counts."""
    if reference is not None:
        expected = reference.output[:asked]
        fork = next((i for i, (one, other) in enumerate(zip(output, expected, strict=False)) if one != other), None)
        if fork is not None and (problem := _problem_at(fork, output, expected, reference, tie)) is not None:
            return problem
        if fork is not None and len(output) == asked:
            return "tie", f"it takes another way from token {fork} on, at a tie of {reference.gaps[fork]:.2g}"
    if len(output) < asked:
        return "short", f"{len(output)} tokens instead of {asked}"
    if len(output) > asked:
        return "doubled", f"{len(output)} tokens instead of {asked}"
    return "complete", ""


def _problem_at(
    fork: int, output: list[int], expected: list[int], reference: Reference, tie: float
) -> tuple[End, str] | None:
    """What is wrong with an answer that differs from its reference from ``fork`` on; None if that is a tie."""
    if output[fork] in reference.likeliest[fork] and reference.gaps[fork] < tie:
        return None
    rest = output[fork:]
    for again in range(1, min(fork, 8) + 1):
        # Does it repeat some tokens, and then go on as expected?
        if len(rest) > again and rest == expected[fork - again : fork - again + len(rest)]:
            return "doubled", f"{again} tokens before token {fork} came twice"
    gap = reference.gaps[fork]
    return "changed", f"token {fork} is {output[fork]}, not {expected[fork]} (the likeliest two are {gap:.2g} apart)"
