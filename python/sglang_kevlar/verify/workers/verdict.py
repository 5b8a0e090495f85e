"""Judges a trial without relying on repeatable output.

There is no baseline to compare with. But the proxies see the prompt with which the router resumes, and what the worker
generates after it. The client's text across the cut must be a contiguous piece of those two.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from enum import StrEnum
from typing import NamedTuple

from sglang_kevlar.verify.workers.cases import Case, Part
from sglang_kevlar.verify.workers.trial import Cut, Trial

#: how many letters and digits after the cut are compared
COMPARED_CHARACTERS = 40
#: A beginning with fewer different characters, such as "ha ha ha", may well be followed by itself.
_DISTINCT_CHARACTERS = 6
#: Templates and parsers change whitespace and escapes, and a cut may split the bytes of a character.
_NOT_COMPARED = re.compile(r"\\+(?:u[0-9a-fA-F]{4}|.)|[^A-Za-z0-9]")


class Outcome(StrEnum):
    RESUMED = "resumed"
    FAILED = "FAILED"
    NOT_TESTED = "not tested"


class Result(NamedTuple):
    case: Case
    outcome: Outcome
    detail: str


def judge(trials: Sequence[Trial]) -> Result:
    """``trials``: those of one case so far. All but the last have tested nothing."""
    trial = trials[-1]
    case, cut = trial.case, trial.cut
    if cut is None:
        return Result(case, Outcome.NOT_TESTED, _why_not_cut(trial))
    if problem := _stream_problem(trial):
        return Result(case, Outcome.FAILED, problem)
    if case.part is Part.TOOL_CALL and trial.received.reached_token_limit:
        return Result(case, Outcome.NOT_TESTED, "the model reached the token limit in its tool calls")
    if problem := _call_problem(trial) if case.part is Part.TOOL_CALL else _text_problem(trial, cut):
        return Result(case, Outcome.FAILED, problem)
    if _ends_at_cut(trial):
        # A model may sample the end of the part right after the cut, but hardly twice.
        is_lost = sum(_ends_at_cut(each) for each in trials if each.cut and each.cut.had_more) > 1
        return Result(case, Outcome.FAILED if is_lost else Outcome.NOT_TESTED, f"the {case.part} ended at the cut")
    if _matches_worker(trial, cut):
        return Result(case, Outcome.RESUMED, _how_resumed(trial, cut))
    if any(not isinstance(resume.prompt, str) for resume in trial.resumes):
        return Result(case, Outcome.NOT_TESTED, "the stream finished, but checking it needs /v1/detokenize")
    return Result(case, Outcome.FAILED, f"output was lost, repeated or changed after {cut.prefix!r}")


def lacks_api(trial: Trial) -> bool:
    return trial.status in (404, 405, 501)


def _why_not_cut(trial: Trial) -> str:
    part, received = trial.case.part, trial.received
    if lacks_api(trial):
        return f"the worker lacks this API (status {trial.status})"
    if received.error:
        return f"the request failed before any cut: {received.error}"
    if received.of(part).strip():
        return f"the {part} came in too few events to be cut"
    return f"the model wrote no {part}" + (" within the token limit" if received.reached_token_limit else "")


def _stream_problem(trial: Trial) -> str | None:
    received = trial.received
    if received.error:
        return received.error
    if len(received.finish_reasons) != 1:
        return f"the stream had {len(received.finish_reasons)} finish reasons instead of one"
    if len(received.ids) > 1:
        return "the id of the response changed"
    return None if trial.resumes else "the router ended the stream without asking a worker for the rest"


def _call_problem(trial: Trial) -> str | None:
    for call in trial.received.calls:
        if call.parsed() is None:
            return f"the arguments of the tool call are not a JSON object: {call.arguments!r}"
    return None


def _text_problem(trial: Trial, cut: Cut) -> str | None:
    before, whole = _comparable(cut.prefix), _comparable(trial.received.of(trial.case.part))
    if not whole.startswith(before):
        return f"the {trial.case.part} before the cut changed"
    if len(set(before)) >= _DISTINCT_CHARACTERS and whole.startswith(before * 2):
        return f"the {trial.case.part} started again after {cut.prefix!r}"
    return None


def _ends_at_cut(trial: Trial) -> bool:
    return trial.cut is not None and trial.cut.prefix.startswith(trial.received.of(trial.case.part).rstrip())


def _matches_worker(trial: Trial, cut: Cut) -> bool:
    if trial.case.part is Part.TOOL_CALL:
        # Only the values, because many models do not write their calls as JSON.
        values = (trial.received.calls[0].parsed() or {}).values()
        texts = [value for value in values if isinstance(value, str)]
    else:
        texts = [trial.received.of(trial.case.part)]
    length = len(_comparable(cut.prefix)) + COMPARED_CHARACTERS
    contexts = (
        _comparable(resume.prompt + "".join(map(resume.output.of, Part)))
        for resume in trial.resumes
        if isinstance(resume.prompt, str)
    )
    return any(all(_comparable(text)[:length] in context for text in texts) for context in contexts)


def _comparable(text: str) -> str:
    return _NOT_COMPARED.sub("", text)


def _how_resumed(trial: Trial, cut: Cut) -> str:
    notes = [f"worker {cut.worker} -> {trial.resumes[-1].worker}", f"{trial.mode} mode"]
    if trial.resumes[-1].output.of(trial.case.part).startswith(cut.prefix):
        notes.append("replayed")
    if trial.is_forced_call:
        notes.append("forced call")
    if trial.is_unprotected:
        notes.append("unprotected: may fail unless the worker repeats its output")
    return ", ".join(notes)
