"""Models with recurrent states on the CPU platform, compared with transformers and with failure-free runs."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.e2e.family import check_answers, check_resumes_exactly, engine_of, reference
from kevlar_testing.e2e.peer_kv_copy import NO_REPLICATION
from kevlar_testing.e2e.peer_kv_copy import check as check_moved
from kevlar_testing.e2e.resume_engine import ResumeEngine
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import run_through_a_kill
from kevlar_testing.e2e.token_requests import (
    CHECKS,
    assert_same,
    flush,
    max_recomputed,
    request,
    run_all,
    tokens,
    wait_linked,
)
from kevlar_testing.release_lines import IS_0_5
from sglang_kevlar.kv.persistent.recurrent_states import SNAPSHOT_INTERVAL_TOKENS

pytestmark = pytest.mark.gate

PORT = 33970
NO_BUFFER = {"mamba_radix_cache_strategy": "no_buffer", "disable_overlap_schedule": True}
NO_OVERLAP = "--disable-overlap-schedule"
OTHERS = ("qwen3.5", "falcon-h1", "nemotron-h", "granite-hybrid")
#: From a persistent pool, a request recomputes this many tokens plus one. The last outputs may not have been sent.
MOST = SNAPSHOT_INTERVAL_TOKENS + 2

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
        if IS_0_5:  # states are not replicated there, and come from the crashed group's pool
            check_moved(server, MOST, 1)
        else:
            wait_linked(server)
            check_moved(server, max_recomputed(server), 1)
        assert any(group["kv"]["copied_tokens"] for group in server.status()["groups"]) == IS_0_5


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("family", "flags"),
    [
        *((family, NO_REPLICATION) for family in ("qwen3-next", *OTHERS)),
        ("qwen3-next", ("--mamba-radix-cache-strategy", "no_buffer", NO_OVERLAP)),  # which cannot be replicated
    ],
)
def test_without_replication_states_are_copied_from_the_crashed_groups_pool(
    models: Path, tmp_path: Path, family: str, flags: tuple[str, ...]
) -> None:
    with Server(models / f"{family}-f32", tmp_path / "log", *flags) as server:
        check_moved(server, MOST, 1)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "flags",
    [(), ("--page-size", "16"), ("--tp-size", "2"), ("--mamba-radix-cache-strategy", "no_buffer", NO_OVERLAP)],
)
def test_a_restarted_rank_reuses_recurrent_states(models: Path, tmp_path: Path, flags: tuple[str, ...]) -> None:
    with Server(models / "qwen3-next-f32", tmp_path / "log", *flags, groups=1, env=CHECKS) as server:
        # Each prompt ends a few tokens before a page boundary. No state is saved before the first boundary.
        cases = [request(tokens(length, length), 200) for length in (44, 300, 908)]
        expected = run_all(server, cases)
        for _ in range(3):
            flush(server)
            answers = run_through_a_kill(server, cases)
            assert_same(expected, answers)
            assert max(answer.recomputed for answer in answers) <= MOST + 1, [answer.recomputed for answer in answers]
