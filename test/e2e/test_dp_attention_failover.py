"""DP attention (``--attn-dp-size``): each DP rank of a group has its own requests and KV cache."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from server import Server
from test_shadow import CHECKS, flush, request, run_all, tokens
from test_single_group_recovery import run_through_a_kill

FLAGS = ("--tp-size", "2", "--attn-dp-size", "2", "--ep-size", "2")
#: enough requests for both DP ranks
CASES = [request(tokens(length, length), 120) for length in (40, 300, 700, 90, 500, 20)]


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
    # Whichever DP rank resumes a request either has its KV or copies it from the other DP rank.
    assert max(answer.recomputed for answer in answers) <= 2, [answer.recomputed for answer in answers]


def test_both_dp_ranks_serve_requests(server: Server) -> None:
    case = request(tokens(300, 1), 8)
    for part in (0, 1):
        flush(server)
        there = {**case.body, "stream": False, "routed_dp_rank": part}
        answers = [httpx.post(f"{server.url}{case.path}", json=there, timeout=60).json() for _ in range(2)]
        assert [answer["meta_info"]["cached_tokens"] for answer in answers] == [0, 299]
