"""Expert parallelism: outputs match those of a single rank, also when a rank crashes."""

from __future__ import annotations

from pathlib import Path

import pytest

from kevlar_testing.e2e.cases import LONG_PROMPT, answered, check, native
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import through_a_kill

pytestmark = pytest.mark.slow

GREEDY = [
    native("greedy", sampling={"max_new_tokens": 100}),
    native("long", prompt=LONG_PROMPT, sampling={"max_new_tokens": 60}),
    native("batch", prompt=["class Node:", "import os\n"], sampling={"max_new_tokens": 40}),
]


@pytest.mark.timeout(900)
def test_two_expert_parallel_ranks_match_a_single_rank(models: Path, tmp_path: Path) -> None:
    with Server(models / "moe-f32", tmp_path / "alone", groups=1) as alone:
        expected = answered(alone.url, GREEDY)
    with Server(models / "moe-f32", tmp_path / "log", "--tp-size", "2", "--ep-size", "2") as server:
        check(expected, [case.run(server.url) for case in GREEDY])
        answers = through_a_kill(server, GREEDY)
        check(expected, answers)
        assert any(answer.redirects for answer in answers)
