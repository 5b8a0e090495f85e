"""Sliding-window attention models on the CPU platform, compared with transformers and with failure-free runs."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.e2e.family import check_answers, check_resumes_exactly, engine_of, reference
from kevlar_testing.e2e.migrations import check_moved
from kevlar_testing.e2e.resume_engine import ResumeEngine
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import check_restarted
from kevlar_testing.e2e.token_requests import CHECKS, max_recomputed, wait_linked

pytestmark = pytest.mark.gate

PORT = 33960

CONFIGURATIONS: list[Any] = [
    pytest.param(("mellum", {"page_size": 16, "chunked_prefill_size": 64}), id="pages"),
    pytest.param(("mellum", {}), id="tokens"),
    pytest.param(("mellum", {"enable_deterministic_inference": True}), id="deterministic"),
    pytest.param(("mellum", {"disable_hybrid_swa_memory": True}), id="one-pool"),
    pytest.param(("mellum", {"disable_overlap_schedule": True, "tp_size": 2}), id="tp2"),
    pytest.param(("gpt-oss", {}), id="gpt-oss"),
]


@pytest.fixture(scope="module", params=CONFIGURATIONS)
def started(request: pytest.FixtureRequest, models: Path) -> Iterator[tuple[ResumeEngine, Path]]:
    family, arguments = request.param
    model = models / f"{family}-f32"
    # Most slot indices of the full pool are out of range for the smaller sliding-window pool.
    engine = engine_of(model, PORT, swa_full_tokens_ratio=0.3, **arguments)
    yield engine, model
    engine.shutdown()


@pytest.mark.slow
def test_greedy_output_matches_transformers(started: tuple[ResumeEngine, Path]) -> None:
    engine, model = started
    expected = reference(model)
    for _ in range(3):  # later rounds reuse freed slots
        check_answers(engine, expected)


@pytest.mark.slow
def test_a_resumed_request_continues_exactly(started: tuple[ResumeEngine, Path]) -> None:
    check_resumes_exactly(started[0])


@pytest.mark.timeout(600)
@pytest.mark.parametrize("family", ["mellum", pytest.param("gpt-oss", marks=pytest.mark.slow)])
@pytest.mark.feature_kill("models")
def test_migrated_requests_reuse_their_kv_and_sliding_windows(models: Path, tmp_path: Path, family: str) -> None:
    with Server(models / f"{family}-f32", tmp_path / "log", "--page-size", "16") as server:
        wait_linked(server)
        check_moved(server, max_recomputed(server))


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("flags", [(), ("--page-size", "16"), ("--tp-size", "2", "--disable-overlap-schedule")])
def test_a_restarted_rank_reuses_kv_and_sliding_windows(models: Path, tmp_path: Path, flags: tuple[str, ...]) -> None:
    with Server(models / "mellum-f32", tmp_path / "log", *flags, groups=1, env=CHECKS) as server:
        check_restarted(server)
