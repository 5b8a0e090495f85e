"""Compares a request's response after a worker crash with its failure-free baseline, and gives a verdict."""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from kevlar_testing.conformance.client import Answer, Choice

LOGPROB_TOLERANCE = 1e-3


class Verdict(enum.StrEnum):
    EXACT = "continued exactly"
    #: the expected output is unknown (sampled without a seed), but no token was lost, duplicated or retracted
    KEPT = "continued"
    #: differs from the baseline and is marked as approximate, but has the same token count and finish reasons
    APPROXIMATE = "continued, marked approximate"
    #: the baseline's output, but with different token counts in its usage
    MISCOUNTED = "continued, usage wrong"
    DIFFERENT = "continued with another answer"
    REFUSED = "refused clearly"
    CUT = "cut"
    SILENT = "cut but reported as complete"
    HUNG = "hung"
    #: the last two verdicts do not rate a failover
    UNSUPPORTED = "not served, fault or not"
    NOT_HIT = "not hit by the fault"


@dataclass(frozen=True)
class Judgement:
    verdict: Verdict
    detail: str = ""


def judge(undisturbed: Answer, disturbed: Answer, exact: bool) -> Judgement:
    """With ``exact``, the response must equal the baseline. Otherwise only its form and length must match."""
    return _failure(undisturbed, disturbed) or (_judge_exact if exact else _judge_inexact)(undisturbed, disturbed)


def judge_non_repeatable(baseline: Answer, disturbed: Answer, form: Mapping[str, str]) -> Judgement:
    """For an engine whose outputs do not repeat: the response must finish, obey its grammar, and count its tokens.

    ``form``: see `Feature.form`.
    """
    import regex  # for partial matches; it comes with the engine, which the other verdicts do not need

    if failure := _failure(baseline, disturbed):
        return failure
    if len(disturbed.choices) != len(baseline.choices):
        return Judgement(Verdict.DIFFERENT, f"{len(disturbed.choices)} sequences, not {len(baseline.choices)}")
    for choice in disturbed.choices:
        if not choice.finish:
            return Judgement(Verdict.SILENT, f"no finish reason after {_amount(disturbed)}")
        if choice.token_ids and choice.usage and len(choice.token_ids) != choice.usage[1]:
            return Judgement(Verdict.MISCOUNTED, f"{len(choice.token_ids)} tokens are counted as {choice.usage[1]}")
        for name, pattern in form.items():
            text = choice.text if name == "text" else choice.parts.get(name, "")
            if not regex.fullmatch(pattern, text, partial=_is_at_limit(choice)):
                return Judgement(Verdict.DIFFERENT, f"{name} is against its grammar: {text!r}")
    # A stop string or the end of a grammar may come at any token, but the token limit is known.
    if all(map(_is_at_limit, baseline.choices + disturbed.choices)):
        return _miscount(baseline, disturbed) or Judgement(Verdict.KEPT)
    return Judgement(Verdict.KEPT)


def _is_at_limit(choice: Choice) -> bool:
    reason = choice.finish.get("type") if isinstance(choice.finish, dict) else choice.finish
    return reason in ("length", "max_tokens", "incomplete")


def _failure(baseline: Answer, disturbed: Answer) -> Judgement | None:
    """The verdict of a response that has not ended well, whatever its output is."""
    if (problem := unusable(baseline)) is not None:
        return Judgement(Verdict.UNSUPPORTED, problem)
    if disturbed.hung:
        return Judgement(Verdict.HUNG, f"silent after {_amount(disturbed)}")
    if error := disturbed.error or _aborted(disturbed):
        if disturbed.done:
            # A client that waits for the end marker would take the partial output for a complete response.
            return Judgement(Verdict.SILENT, f"after {_amount(disturbed)}: the end marker follows the error {error}")
        return Judgement(Verdict.REFUSED, f"after {_amount(disturbed)}: {error}")
    if disturbed.broken:
        return Judgement(Verdict.CUT, f"after {_amount(disturbed)}: {disturbed.broken}")
    if not disturbed.done:
        return Judgement(Verdict.CUT, f"after {_amount(disturbed)}: the stream ends without its end marker")
    if disturbed.retracted:
        return Judgement(Verdict.DIFFERENT, f"taken back: {disturbed.retracted}")
    if disturbed.after_end:
        return Judgement(Verdict.DIFFERENT, f"after the end: {disturbed.after_end}")
    return None


def unusable(undisturbed: Answer) -> str | None:
    """Return why this response cannot serve as a baseline, or None if it can."""
    problem = undisturbed.error or _aborted(undisturbed) or undisturbed.broken or undisturbed.retracted
    if problem:
        return problem
    if not undisturbed.done or not undisturbed.choices:
        return "the undisturbed answer is not complete"
    return None


def _aborted(answer: Answer) -> str:
    """SGLang ends an aborted request with this finish reason, without an error."""
    for choice in answer.choices:
        if choice.finish == "abort" or (isinstance(choice.finish, dict) and choice.finish.get("type") == "abort"):
            return f"finish reason {choice.finish}"
    return ""


def _judge_exact(undisturbed: Answer, disturbed: Answer) -> Judgement:
    if (difference := first_difference(undisturbed, disturbed)) is None:
        return Judgement(Verdict.EXACT)
    if disturbed.approximate and _judge_inexact(undisturbed, disturbed).verdict == Verdict.KEPT:
        return Judgement(Verdict.APPROXIMATE, f"{disturbed.approximate}: {difference}")
    if _is_shortened(undisturbed, disturbed):
        return Judgement(Verdict.SILENT, difference)
    return Judgement(Verdict.MISCOUNTED if difference.startswith("usage") else Verdict.DIFFERENT, difference)


def _is_shortened(undisturbed: Answer, disturbed: Answer) -> bool:
    """Whether the output is a proper prefix of the baseline."""
    if len(disturbed.choices) > len(undisturbed.choices):
        return False
    pairs = list(zip(undisturbed.choices, disturbed.choices, strict=False))
    kept = all(_said(mine).startswith(_said(theirs)) for mine, theirs in pairs)
    length = sum(len(_said(choice)) for choice in disturbed.choices)
    return kept and length < sum(len(_said(choice)) for choice in undisturbed.choices)


def _judge_inexact(undisturbed: Answer, disturbed: Answer) -> Judgement:
    """For a feature that generates up to its token limit, so that the number of tokens is known."""
    if len(disturbed.choices) != len(undisturbed.choices):
        return Judgement(Verdict.DIFFERENT, f"{len(disturbed.choices)} sequences, not {len(undisturbed.choices)}")
    if miscount := _miscount(undisturbed, disturbed):
        return miscount
    if finish := _difference([c.finish for c in undisturbed.choices], [c.finish for c in disturbed.choices], "finish"):
        return Judgement(Verdict.DIFFERENT, finish)
    return Judgement(Verdict.KEPT)


def _miscount(baseline: Answer, disturbed: Answer) -> Judgement | None:
    expected, got = _tokens(baseline), _tokens(disturbed)
    verdict = Verdict.SILENT if sum(got) < sum(expected) else Verdict.DIFFERENT
    return None if expected == got else Judgement(verdict, f"tokens: {got}, not {expected}")


def _tokens(answer: Answer) -> list[int]:
    per_choice = [choice.usage[1] for choice in answer.choices if choice.usage]
    return per_choice or (answer.usage or [0, 0])[1:]


# ---- comparing


def first_difference(undisturbed: Answer, disturbed: Answer) -> str | None:
    """Describe the first difference, or return None if there is none. Log-probs are compared with a tolerance."""
    if len(undisturbed.choices) != len(disturbed.choices):
        return f"{len(disturbed.choices)} sequences, not {len(undisturbed.choices)}"
    fields: list[tuple[str, Callable[[Choice], Any]]] = [
        ("token ids", lambda choice: choice.token_ids),
        ("text", lambda choice: choice.text),
        ("parts", lambda choice: choice.parts),
        ("finish reason", lambda choice: choice.finish),
        ("log-probs", lambda choice: choice.logprobs),
        ("usage", lambda choice: choice.usage),
    ]
    for name, of in fields:
        mine, theirs = [of(choice) for choice in undisturbed.choices], [of(choice) for choice in disturbed.choices]
        if difference := _difference(mine, theirs, name):
            return difference
    return _difference(undisturbed.usage, disturbed.usage, "usage")


def _difference(expected: Any, got: Any, where: str) -> str | None:
    if isinstance(expected, float) and isinstance(got, float | int):
        return None if abs(expected - got) <= LOGPROB_TOLERANCE else f"{where}: {got}, not {expected}"
    if isinstance(expected, str) and isinstance(got, str) and expected != got:
        at = next(
            (i for i, (a, b) in enumerate(zip(expected, got, strict=False)) if a != b), min(len(expected), len(got))
        )
        return f"{where}, from character {at}: {got[at : at + 40]!r}, not {expected[at : at + 40]!r}"
    if isinstance(expected, list | tuple) and isinstance(got, list | tuple):
        for i, (a, b) in enumerate(zip(expected, got, strict=False)):
            if difference := _difference(a, b, f"{where}[{i}]"):
                return difference
        return None if len(expected) == len(got) else f"{where}: {len(got)} entries, not {len(expected)}"
    if isinstance(expected, dict) and isinstance(got, dict):
        return _difference(sorted(expected.items()), sorted(got.items()), where)
    return None if expected == got else f"{where}: {got!r}, not {expected!r}"


def _said(choice: Choice) -> str:
    """The complete output of one sequence, parsed parts included."""
    return "".join(choice.parts[name] for name in sorted(choice.parts)) + choice.text


def _amount(answer: Answer) -> str:
    characters = sum(len(_said(choice)) for choice in answer.choices)
    return f"{characters} characters" if characters else "nothing"
