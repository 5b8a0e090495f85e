"""Ranks crash at random token counts and their KV is reused: no response may change."""

from __future__ import annotations

import os
import random
import signal
from pathlib import Path

import pytest

from kevlar_testing.e2e.dp_attention import CASES, FLAGS
from kevlar_testing.e2e.losing_ranks import MANY
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import HOST_TIER, PERSISTENT
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import CHECKS, assert_same, run_all
from kevlar_testing.plugins.tiers import short_and_soak

STAGES = ("--pp-size", "2")


@pytest.mark.parametrize("kills", short_and_soak("KEVLAR_DEATHS", short=3, soak=50, timeout_each_s=120))
@pytest.mark.parametrize(
    ("model", "flags"),
    [
        ("mla-moe-f32", FLAGS),
        ("qwen3-moe-f32", FLAGS),
        ("llama-f32", STAGES),
        ("mla-f32", (*STAGES, "--page-size", "16", "--chunked-prefill-size", "96")),
        ("llama-f32", HOST_TIER),
        ("llama-f32", (*STAGES, *PERSISTENT)),
    ],
)
def test_responses_are_unchanged_by_repeated_rank_crashes(
    models: Path, tmp_path: Path, model: str, flags: tuple[str, ...], kills: int
) -> None:
    """Each kill hits either rank of the busier group."""
    chance = random.Random(5)
    with Server(models / model, tmp_path / "log", *flags, "--restart-backoff", "0.1", *MANY, env=CHECKS) as server:
        expected = run_all(server, CASES)
        for _ in range(kills):
            streams = Streams(server, CASES)
            streams.wait_total(chance.randint(1, 100))  # no response is complete yet
            group = server.serving_group()
            before = server.group(group)
            os.kill(chance.choice(before["pids"]["ranks"]), signal.SIGKILL)
            answers = streams.answers()
            assert_same(expected, answers)
            assert any(answer.redirects for answer in answers)
            server.wait(lambda s: s["groups"][group]["epoch"] > before["epoch"], "the next epoch")  # noqa: B023
            server.wait_ready()
