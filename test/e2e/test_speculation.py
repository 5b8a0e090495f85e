"""Speculative decoding on the CPU platform gives the same tokens as normal decoding, also after a resume."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import httpx
import pytest
from sglang.srt.arg_groups.overrides import resolved_view

from kevlar_testing.e2e.cases import native
from kevlar_testing.e2e.resume_cases import Case, cases, check_resumes, differences
from kevlar_testing.e2e.resume_engine import ResumeEngine
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.speculation import ALGORITHMS, command_line, flags_of
from kevlar_testing.e2e.streams import Streams, through_a_kill

pytestmark = pytest.mark.gate

#: test_shadow_at_size.py has the gate's kill with NGRAM, which needs no draft model.
GATE_TIER = ("EAGLE",)
#: algorithms that the engine test runs with the overlap schedule; the server test runs without it
OVERLAPPED = ("EAGLE", "EAGLE3")


def start(models: Path, target: str, overlap: bool = False, **flags: Any) -> ResumeEngine:
    """``overlap``: with the overlap schedule, as on a GPU. SGLang turns it off on a CPU."""
    hook = "sglang.srt.arg_groups.speculative_hook._disable_overlap_schedule_for_cpu"
    with mock.patch(hook, lambda _: None) if overlap else contextlib.nullcontext():
        engine = _engine(models, target, **flags)
    assert resolved_view(engine.server_args).disable_overlap_schedule is (bool(flags) and not overlap)
    return engine


def _engine(models: Path, target: str, **flags: Any) -> ResumeEngine:
    return ResumeEngine(
        model_path=str(models / target),
        dtype="float32",
        device="cpu",
        port=33970,
        log_level="error",
        max_total_tokens=20000,
        max_running_requests=64,
        reasoning_parser="qwen3",
        enable_deterministic_inference=True,
        **flags,
    )


#: The cases that differ most.
NAMES = (
    "greedy, long prompt", "all penalties", "log-probs", "regex, penalties", "reasoning tokens", "sampled",
    "sampled, min_p, penalties",
)  # fmt: skip
#: SGLang 1.0 refuses min_p with speculative decoding.
REFUSED = [case for case in cases(seeded=True) if "min_p" in case.request.params]
TESTED = [case for case in cases(seeded=True) if case.name not in {each.name for each in REFUSED}]
FEW = [case for case in TESTED if case.name in NAMES]

Answers = dict[str, dict[str, Any]]


@pytest.fixture(scope="module")
def reference(models: Path) -> Callable[[str], Answers]:
    """The responses of a model without speculation."""

    @functools.cache
    def answers(target: str) -> Answers:
        engine = start(models, target)
        try:
            found = engine.run([case.request for case in TESTED])
            return {case.name: answer for case, answer in zip(TESTED, found, strict=True)}
        finally:
            engine.shutdown()

    return answers


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "tested"),
    [
        pytest.param("EAGLE", FEW, id="EAGLE"),
        pytest.param("NGRAM", FEW, id="NGRAM"),
        *(pytest.param(name, TESTED, id=f"{name}, all") for name in ALGORITHMS),
    ],
)
def test_outputs_match_normal_decoding_also_after_a_resume(
    models: Path, reference: Callable[[str], Answers], algorithm: str, tested: list[Case]
) -> None:
    target = ALGORITHMS[algorithm].target
    whole = reference(target)
    engine = start(models, target, algorithm in OVERLAPPED, **flags_of(models, algorithm))
    try:
        for refusal in engine.run([case.request for case in REFUSED]):
            assert "min_p is not supported" in refusal["error"]
        engine.run([case.request for case in tested])
        # NGRAM drafts from text that it has seen, so its drafts are correct only in this second run.
        answers = engine.run([case.request for case in tested])
        for case, answer in zip(tested, answers, strict=True):
            expected = whole[case.name]
            expected["meta_info"]["cached_tokens"] = answer["meta_info"]["cached_tokens"]
            wrong = [each for each in differences(expected, answer, 0) if not each.endswith("sent again")]
            assert not wrong, f"{case.name}: {wrong}"
        drafts = sum(answer["meta_info"]["spec_num_correct_drafts"] for answer in answers)
        assert drafts > 10, "hardly any draft was accepted, so this test shows nothing"
        check_resumes(engine, tested, before_resume=engine.forget)
    finally:
        engine.shutdown()


@pytest.mark.parametrize(
    "algorithm",
    [
        *GATE_TIER,
        *(pytest.param(name, marks=pytest.mark.slow) for name in ALGORITHMS if name not in GATE_TIER),
    ],
)
@pytest.mark.timeout(600)
def test_streams_resume_when_a_rank_crashes(models: Path, tmp_path: Path, algorithm: str) -> None:
    asked = [native(f"stream {n}", prompt=f"class Node{n}:", sampling={"max_new_tokens": 250}) for n in range(3)]
    asked.append(native("sampled", sampling={"max_new_tokens": 250, "temperature": 0.8, "sampling_seed": 5}))
    flags = (*command_line(models, algorithm), "--enable-deterministic-inference")

    def metadata() -> dict[str, Any]:
        """The metadata of a non-streamed response."""
        body = {"text": "import os", "sampling_params": {"temperature": 0, "max_new_tokens": 250, "ignore_eos": True}}
        answer = httpx.post(f"{server.url}/generate", json=body, timeout=120).json()
        assert len(answer["output_ids"]) == 250
        meta: dict[str, Any] = answer["meta_info"]
        return meta

    with Server(models / ALGORITHMS[algorithm].target, tmp_path / "log", *flags) as server:
        expected = Streams(server, asked).answers()
        with ThreadPoolExecutor(1) as pool:
            late = pool.submit(metadata)
            answers = through_a_kill(server, asked)
        assert [whole.difference(moved) for whole, moved in zip(expected, answers, strict=True)] == [None] * len(asked)
        assert any(answer.redirects for answer in answers)
        after = late.result()
        assert sum(after["spec_correct_drafts_histogram"]) == after["spec_verify_ct"]
        # A verification gives its correct drafts and one token. Each attempt's first token comes from its prefill, and
        # the last verification may give more than is asked for.
        assert after["spec_verify_ct"] + after["spec_num_correct_drafts"] == pytest.approx(250, abs=8)
