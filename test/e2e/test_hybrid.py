"""Models with recurrent states on the CPU platform, compared with transformers and with failure-free runs."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.e2e.family import check_answers, check_resumes_exactly, engine_of, reference
from kevlar_testing.e2e.migrations import check_moved
from kevlar_testing.e2e.resume_engine import ResumeEngine
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import PERSISTENT, check_restarted
from kevlar_testing.e2e.token_requests import (
    CHECKS,
    max_recomputed,
    wait_linked,
)

pytestmark = pytest.mark.gate

PORT = 33970
NO_BUFFER = {"mamba_radix_cache_strategy": "no_buffer", "disable_overlap_schedule": True}
NO_OVERLAP = "--disable-overlap-schedule"
OTHERS = ("qwen3.5", "falcon-h1", "nemotron-h", "granite-hybrid")

CONFIGURATIONS: list[Any] = [
    pytest.param(("qwen3-next", {}), id="qwen3-next"),
    pytest.param(("qwen3.5", {}), id="qwen3.5"),
    pytest.param(("qwen3.5", {"chunked_prefill_size": 64, "page_size": 16}), id="pages"),
    pytest.param(("qwen3-next", NO_BUFFER), id="no-buffer"),
    pytest.param(("qwen3-next", {"tp_size": 2}), id="tp2"),
    pytest.param(("qwen3.5", {"mamba_radix_cache_strategy": "extra_buffer_lazy"}), id="lazy"),
    pytest.param(("qwen3.5", {"enable_int8_mamba_checkpoint": True}), id="int8"),
    pytest.param(("falcon-h1", {}), id="falcon-h1"),
    pytest.param(("granite-hybrid", {}), id="granite-hybrid"),
    pytest.param(("nemotron-h", NO_BUFFER), id="nemotron-h"),
]


@pytest.fixture(scope="module", params=CONFIGURATIONS)
def started(request: pytest.FixtureRequest, models: Path) -> Iterator[tuple[ResumeEngine, Path]]:
    family, arguments = request.param
    model = models / f"{family}-f32"
    engine = engine_of(model, PORT, **arguments)
    yield engine, model
    engine.shutdown()


@pytest.mark.slow
def test_greedy_output_matches_transformers(started: tuple[ResumeEngine, Path]) -> None:
    engine, model = started
    expected = reference(model)
    for _ in range(2):
        check_answers(engine, expected)


@pytest.mark.slow
def test_a_resumed_request_continues_exactly(started: tuple[ResumeEngine, Path]) -> None:
    check_resumes_exactly(started[0])


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "family",
    [
        "qwen3-next",
        *(pytest.param(f, marks=pytest.mark.slow) for f in OTHERS),
    ],
)
def test_migrated_requests_reuse_their_recurrent_state(models: Path, tmp_path: Path, family: str) -> None:
    """The server is started with no model-specific flag."""
    with Server(models / f"{family}-f32", tmp_path / "log") as server:
        wait_linked(server)
        check_moved(server, max_recomputed(server))


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_states_that_cannot_be_replicated_are_recomputed(models: Path, tmp_path: Path) -> None:
    flags = "--mamba-radix-cache-strategy", "no_buffer", NO_OVERLAP
    with Server(models / "qwen3-next-f32", tmp_path / "log", *flags) as server:
        check_moved(server, None)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("flags", [(), ("--page-size", "16"), ("--tp-size", "2"), PERSISTENT])
def test_a_restarted_rank_reuses_recurrent_states(models: Path, tmp_path: Path, flags: tuple[str, ...]) -> None:
    """They come from the store, also if the operator asks for a persistent pool."""
    with Server(models / "qwen3-next-f32", tmp_path / "log", *flags, groups=1, env=CHECKS) as server:
        check_restarted(server)
