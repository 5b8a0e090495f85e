"""The lines that the command prints, and its exit status."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence

from sglang_kevlar.verify.workers.verdict import Outcome, Result

PASSED, FAILED, CANNOT_RUN = 0, 1, 2
MAX_DETAIL_CHARACTERS = 400
_ROW = "{:<22}{:<11}{:<12}{}"
HEADER = _ROW.format("API", "CUT IN", "RESULT", "DETAIL")


class CannotRunError(Exception):
    """Nothing can be tested. The message says why."""


def row(result: Result) -> str:
    return _ROW.format(*result.case, result.outcome, " ".join(result.detail.split())[:MAX_DETAIL_CHARACTERS])


def summary(results: Sequence[Result], blocked: Collection[str]) -> tuple[int, str]:
    """The exit status and the last line. ``blocked``: the router's requests that `allowlist` kept from the workers."""
    counts = Counter(result.outcome for result in results)
    tally = ", ".join(f"{counts[outcome]} {outcome.lower()}" for outcome in Outcome)
    problems = [f"{case.part} on {case.api}" for case, outcome, _ in results if outcome is Outcome.FAILED]
    problems += [f"the router sent {request}, which was blocked" for request in sorted(blocked)]
    if problems:
        return FAILED, f"FAILED: {'; '.join(problems)} ({tally})."
    if not counts[Outcome.RESUMED]:
        return CANNOT_RUN, f"NOTHING WAS TESTED: {tally}."
    return PASSED, f"PASSED: {tally}."
