"""DP attention (``--attn-dp-size``): each DP rank of a group has its own requests and KV cache."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.dp_attention import CASES, FLAGS
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import run_through_a_kill
from kevlar_testing.e2e.token_requests import CHECKS, RECOMPUTED, flush, request, run_all, tokens

pytestmark = pytest.mark.gate


@pytest.fixture(scope="module")
def server(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with Server(
        models / "mla-moe-f32", tmp_path_factory.mktemp("parts") / "log", *FLAGS, groups=1, env=CHECKS
    ) as server:
        yield server


def test_requests_resume_exactly_when_a_rank_crashes(server: Server) -> None:
    expected = run_all(server, CASES)
    flush(server)
    answers = run_through_a_kill(server, CASES)
    assert [one.difference(other) for one, other in zip(expected, answers, strict=True)] == [None] * len(CASES)
    assert [answer.redirects for answer in answers] == [1] * len(CASES)
    # Each request resumes on the DP rank whose store has its KV.
    assert max(answer.recomputed for answer in answers) <= RECOMPUTED, [answer.recomputed for answer in answers]


def test_both_dp_ranks_serve_requests(server: Server) -> None:
    case = request(tokens(300, 1), 8)
    for part in (0, 1):
        flush(server)
        there = {**case.body, "stream": False, "routed_dp_rank": part}
        answers = [httpx.post(f"{server.url}{case.path}", json=there, timeout=60).json() for _ in range(2)]
        assert [answer["meta_info"]["cached_tokens"] for answer in answers] == [0, 299]
