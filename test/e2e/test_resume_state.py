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
from kevlar_testing.e2e.resume_cases import Case, cases, check_resumes, derived_cases, every_cut, prompt
from kevlar_testing.e2e.resume_engine import Request, ResumeEngine, WithEnvironment
from kevlar_testing.release_lines import IS_BEFORE_1_0_2, needs_1_0_2
from sglang_kevlar.core.resume_state import ResumeState
from sglang_kevlar.upstream import state
from sglang_kevlar.upstream.releases import tested_version

pytestmark = pytest.mark.gate

#: where a stream with ``stream_interval=4`` has sent all its tokens
DELIVERED = 13
#: the environment variable with the file to which the scheduler appends the state of each request
RECORD = "KEVLAR_TEST_REQUEST_STATES"
#: makes the tiny models write "</think>" and "<tool_call>" as one token
MARKER_BIAS = {"4": 50.0, "5": 50.0}
#: more tokens than `DELIVERED`
DIGITS = "1 2 3 4 5 6 7 8 9 0"
#: SGLang's `Engine` has no arguments for these fields
HTTP_FIELDS = ("initial_reasoning_state", "return_sampling_logprobs")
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

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**arguments)
        self._http_fields: dict[str, dict[str, Any]] = {}
        generate_request = self.tokenizer_manager.generate_request

        def with_http_fields(request: Any, *more: Any) -> Any:
            vars(request).update(self._http_fields.pop(request.rid))
            return generate_request(request, *more)

        self.tokenizer_manager.generate_request = with_http_fields

    async def async_generate(self, **arguments: Any) -> Any:
        self._http_fields[arguments["rid"]] = {name: arguments.pop(name) for name in HTTP_FIELDS if name in arguments}
        return await super().async_generate(**arguments)


@pytest.fixture(scope="module")
def record(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("resume") / "states"


@pytest.fixture(scope="module")
def engine(models: Path, record: Path) -> Iterator[ResumeEngine]:
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setenv(RECORD, str(record))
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


def spelling(text: str, initial: str, **params: Any) -> Request:
    """A request whose output is ``text``, with one token for each marker, and that ignores stops during reasoning."""
    fixed = {"temperature": 0.0, "max_new_tokens": 64, "regex": text, "logit_bias": MARKER_BIAS, "stop": ["END"]}
    return Request(
        prompt(90), fixed | {"ignore_stop_in_reasoning": True} | params, {"initial_reasoning_state": initial}
    )


def cases_of_1_0_2() -> list[Case]:
    greedy = {"temperature": 0.0, "max_new_tokens": 20}
    only_own_stops = {"stop_token_ids": [7], "stop_token_ids_only": True, "logit_bias": {"2": 50.0}}
    sampled = {"temperature": 0.9, "top_k": 50, "sampling_seed": 5}
    return [
        Case("stop in reasoning", spelling(f"a END {DIGITS}</think>b END c", "open")),
        Case("stop after reasoning", spelling(f"a END</think>{DIGITS} END c", "open")),
        Case("stop_regex in reasoning", spelling(f"a END</think>{DIGITS} END c", "open", stop=[], stop_regex="EN?D")),
        Case("a tool call ends reasoning", spelling(f"a END<tool_call>{DIGITS} END c", "open")),
        Case("no reasoning", spelling(f"{DIGITS} END c", "closed")),
        Case("reasoning that the model may open", spelling(f"{DIGITS} END c", "self_opened")),
        Case("stop_token_ids_only", Request(prompt(91), greedy | only_own_stops)),
        Case("sampling log-probs", Request(prompt(92), greedy | sampled, {"return_sampling_logprobs": True})),
    ]


def test_a_resumed_request_has_the_same_state_as_an_uninterrupted_one(engine: ResumeEngine, record: Path) -> None:
    tested = cases(seeded=True) + derived_cases(engine) + ([] if IS_BEFORE_1_0_2 else cases_of_1_0_2())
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

    states = dict(map(json.loads, record.read_text().splitlines()))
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


@needs_1_0_2("its request fields")
def test_the_fields_of_1_0_2_resume_exactly_after_every_token(engine: ResumeEngine) -> None:
    tested = cases_of_1_0_2()
    *spelled, only_own_stops, _ = engine.run([case.request for case in tested])
    for case, answer in zip(tested, spelled, strict=False):
        # Only our frontend trims the match of a pattern, and this engine has SGLang's.
        assert answer["text"].removesuffix("END") == case.request.params["regex"].removesuffix("END c"), case.name
    assert only_own_stops["output_ids"] == [2] * 20
    check_resumes(engine, tested, cuts_of=every_cut)


@needs_1_0_2("return_sampling_logprobs")
def test_a_resumed_request_sends_the_sampling_logprobs_of_its_new_tokens(engine: ResumeEngine) -> None:
    request = cases_of_1_0_2()[-1].request
    (whole,) = engine.run([request])
    (rest,) = engine.run([request], [ResumeState(output_ids=array("q", whole["output_ids"][:DELIVERED]))])
    expected, found = (answer["meta_info"]["output_token_sampling_logprobs"] for answer in (whole, rest))
    assert found == pytest.approx(expected[DELIVERED:], abs=1e-4)


@needs_1_0_2("ignore_stop_in_reasoning")
def test_a_delivered_stop_after_reasoning_finishes_the_request(engine: ResumeEngine) -> None:
    request = spelling("a END</think>b END c", "open")
    (whole,) = engine.run([request])
    (rest,) = engine.run([request], [ResumeState(output_ids=array("q", whole["output_ids"]))])
    assert "already finish" in rest["error"]
