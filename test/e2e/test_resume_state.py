"""A resumed request has the same state as a twin that has decoded the same tokens.

`upstream.state` lists every attribute of SGLang's ``Req``. This test compares all that the list calls restored or
derived from the request, one token after the resume, when both requests have the same tokens.
"""

from __future__ import annotations

import json
import os
from array import array
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.e2e import resume_engine
from kevlar_testing.e2e.resume_cases import cases, derived_cases
from kevlar_testing.e2e.resume_engine import ResumeEngine, WithEnvironment
from sglang_kevlar.core.resume_state import ResumeState
from sglang_kevlar.upstream import state
from sglang_kevlar.upstream.releases import tested_version

pytestmark = pytest.mark.gate

#: where a stream with ``stream_interval=4`` has sent all its tokens
DELIVERED = 13
#: the environment variable with the file to which the scheduler appends the state of each request
RECORD = "KEVLAR_TEST_REQUEST_STATES"
#: a grammar's timing statistics
TIMINGS = ("grammar_stats", "kevlar_took")
HANDLINGS = {name: listed.handling for name, listed in state.table(tested_version())["attributes"].items()}
#: Each attempt has its own id, and the tokenizer is the scheduler's.
COMPARED = {name for name, handling in HANDLINGS.items() if handling in ("from the request", "restored")} - {
    "rid",
    "tokenizer",
}


def plain(value: Any, depth: int = 4) -> Any:
    """``value`` as JSON, down to ``depth`` levels of objects."""
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, set | frozenset):
        return sorted(value)
    if isinstance(value, list | tuple | array):
        return [plain(each, depth) for each in value]
    if isinstance(value, dict):
        return {str(key): plain(each, depth) for key, each in value.items()}
    names = getattr(value, "__struct_fields__", None) or getattr(value, "__dict__", ())
    members = {name: plain(getattr(value, name), depth - 1) for name in names if depth and name not in TIMINGS}
    return {"type": type(value).__name__, **members}


def run_recording_scheduler(*args: Any, **kwargs: Any) -> None:
    from sglang_kevlar.worker.scheduler import KevlarScheduler

    original = KevlarScheduler.process_batch_result

    def process_batch_result(scheduler: Any, batch: Any, *more: Any) -> None:
        original(scheduler, batch, *more)
        with open(os.environ[RECORD], "a") as file:
            for req in batch.reqs:
                if len(req.output_ids) == DELIVERED + 1:
                    values = {name: plain(value) if name in COMPARED else None for name, value in vars(req).items()}
                    print(json.dumps([req.rid, values]), file=file)

    KevlarScheduler.process_batch_result = process_batch_result
    resume_engine.run_kevlar_scheduler(*args, **kwargs)


class RecordingEngine(ResumeEngine):
    run_scheduler_process_func = WithEnvironment(run_recording_scheduler)


@pytest.fixture
def engine(models: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ResumeEngine]:
    monkeypatch.setenv(RECORD, str(tmp_path / "states"))
    engine = RecordingEngine(
        model_path=str(models / "llama-f32"),
        dtype="float32",
        device="cpu",
        port=33950,
        log_level="error",
        max_total_tokens=20000,
        reasoning_parser="qwen3",
        enable_deterministic_inference=True,
    )
    yield engine
    engine.shutdown()


def test_a_resumed_request_has_the_same_state_as_an_uninterrupted_one(engine: ResumeEngine, tmp_path: Path) -> None:
    tested = cases(seeded=True) + derived_cases(engine)
    decoded = zip(tested, engine.run([case.request for case in tested]), strict=True)
    twins = [(case, answer) for case, answer in decoded if len(answer["output_ids"]) > DELIVERED + 1]
    assert len(twins) > 30
    resumes = [
        ResumeState(
            output_ids=array("q", answer["output_ids"][:DELIVERED]),
            cached_tokens=answer["meta_info"]["cached_tokens"],
            input_logprobs_sent=bool(case.request.extra.get("return_logprob")),
        )
        for case, answer in twins
    ]
    resumed = engine.run([case.request for case, _ in twins], resumes)

    states = dict(map(json.loads, (tmp_path / "states").read_text().splitlines()))
    differences = []
    for (case, twin), answer in zip(twins, resumed, strict=True):
        expected, found = states[twin["meta_info"]["id"]], states[answer["meta_info"]["id"]]
        assert found["output_ids"] == twin["output_ids"][: DELIVERED + 1]
        # This also finds attributes that SGLang assigns later than in Req.__init__.
        assert [name for name in expected if name not in HANDLINGS and not name.startswith("kevlar_")] == []
        differences += [
            f"{case.name}: {name} is {found.get(name)}, expected {value}"
            for name, value in expected.items()
            if found.get(name) != value
        ]
    assert not differences, "\n".join(differences)
