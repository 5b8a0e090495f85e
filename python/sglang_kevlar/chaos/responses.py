"""Classifies the response to one request by comparing it with the failure-free baseline."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, TypeAlias

import msgspec

End: TypeAlias = Literal[
    "complete",  # correct, as far as it can be compared
    "tie",  # diverges from the baseline where two tokens are almost equally likely
    "left",  # the client disconnected on purpose
    "frontend",  # lost with a frontend that a fault killed
    "refused",  # the server returned an explicit error
    "cut",
    "hung",
    "changed",
    "short",
    "doubled",
]
#: How the output names each `End` whose own name does not explain it.
_END_LABELS = {
    "tie": "diverged at a near-tie",
    "left": "cancelled by the client",
    "frontend": "lost with a killed frontend",
    "refused": "ended with an error",
    "cut": "cut off",
    "changed": "with changed tokens",
    "short": "with lost tokens",
    "doubled": "with repeated tokens",
}
#: These outcomes violate both ``answers: exact`` and ``answers: whole``.
BROKEN: tuple[End, ...] = ("cut", "hung", "short", "doubled")


class Reference(msgspec.Struct, frozen=True):
    """The failure-free baseline: its tokens and, for each position, the top two tokens and their logprob gap."""

    output: list[int]
    top_tokens: list[tuple[int, int]]
    gaps: list[float]


class RequestResult(msgspec.Struct, kw_only=True):
    """The result of a request. Times are in monotonic seconds. ``stall`` is the longest inter-token latency."""

    prompt: int
    asked: int
    started: float
    end: End = "cut"
    #: the server's error message, or what is wrong with the response
    detail: str = ""
    output: list[int] = []
    ended: float = 0.0
    first_token: float | None = None
    stall: float = 0.0
    redirects: int = 0
    streamed: bool = False


def describe_ends(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {_END_LABELS.get(end, end)}" for end, count in counts.items())


def judge(output: list[int], asked: int, reference: Reference | None, tie: float) -> tuple[End, str]:
    """Classify a finished response. Without a reference, only its length is checked."""
    if reference is not None:
        expected = reference.output[:asked]
        fork = next((i for i, (one, other) in enumerate(zip(output, expected, strict=False)) if one != other), None)
        if fork is not None and (problem := _problem_at(fork, output, expected, reference, tie)) is not None:
            return problem
        if fork is not None and len(output) == asked:
            return "tie", f"diverges from the baseline at token {fork} (top logprobs {reference.gaps[fork]:.2g} apart)"
    if len(output) < asked:
        return "short", f"{len(output)} tokens instead of {asked}"
    if len(output) > asked:
        return "doubled", f"{len(output)} tokens instead of {asked}"
    return "complete", ""


def _problem_at(
    fork: int, output: list[int], expected: list[int], reference: Reference, tie: float
) -> tuple[End, str] | None:
    """Classify a response that diverges from its reference at ``fork``. Returns None if that is a tie."""
    if output[fork] in reference.top_tokens[fork] and reference.gaps[fork] < tie:
        return None
    rest = output[fork:]
    for repeated in range(1, min(fork, 8) + 1):
        # Check whether the response repeats some tokens and then continues as expected.
        if len(rest) > repeated and rest == expected[fork - repeated : fork - repeated + len(rest)]:
            return "doubled", f"{repeated} tokens before token {fork} were duplicated"
    gap = reference.gaps[fork]
    return "changed", f"token {fork} is {output[fork]}, not {expected[fork]} (the top two logprobs are {gap:.2g} apart)"
