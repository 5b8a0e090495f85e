"""Recurrent states and sliding windows are replicated as checkpoints, where groups cannot read each other's pools.

Equal tokens do not show that a state has arrived, so these tests compare logprobs.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kevlar_testing.e2e.cases import Answer, Case
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import start_on
from kevlar_testing.e2e.token_requests import CHECKS, RECOMPUTED, flush, request, run_all, tokens, wait_linked
from kevlar_testing.plugins.tiers import SEED

pytestmark = [pytest.mark.gate, pytest.mark.timeout(900)]

LOGPROB_TOLERANCE = 1e-4


@contextmanager
def serving(model: Path, tmp_path: Path, *flags: str, groups: int = 2, **env: str) -> Iterator[Server]:
    with Server(model, tmp_path / "log", "--keep-kv", "off", *flags, groups=groups, env=CHECKS | env) as server:
        wait_linked(server)
        yield server


def scored(length: int, new_tokens: int, seed: int, **fields: object) -> Case:
    return request(tokens(length, seed), new_tokens, return_logprob=True, top_logprobs_num=4, **fields)


def interval_of(server: Server) -> int:
    status = server.wait(lambda s: s["groups"][0]["shadow"]["checkpoint_interval_tokens"], "an interval", 60)
    return status["groups"][0]["shadow"]["checkpoint_interval_tokens"]


def largest_difference(expected: list[Answer], answers: list[Answer]) -> float:
    """Between the logprobs of all positions, after the tokens have been found equal."""
    assert [answer.token_ids for answer in answers] == [answer.token_ids for answer in expected]
    one, other = (
        [entry[0] for answer in each for top in answer.choices[0].logprobs["output_top_logprobs"] for entry in top]
        for each in (expected, answers)
    )
    return max(abs(a - b) for a, b in zip(one, other, strict=True))


def through_a_kill(server: Server, cases: list[Case], generated: int) -> list[Answer]:
    wait_linked(server)
    flush(server)
    streams = start_on(server, 0, cases, generated)
    server.kill(0)
    answers = streams.answers()
    assert [answer.redirects for answer in answers] == [1] * len(cases)
    return answers


def check_kills(server: Server, kills: int, requests: int = 3, tolerance: float = LOGPROB_TOLERANCE) -> None:
    """Contexts of at least four intervals, of which one passes a checkpoint while it decodes."""
    interval, chance = interval_of(server), random.Random(SEED)
    lengths = [5 * interval - 20, *(4 * interval + chance.randrange(interval) for _ in range(requests - 1))]
    cases = [scored(length, 300, seed) for seed, length in enumerate(lengths)]
    expected, recomputed = run_all(server, cases), []
    for _ in range(kills):
        answers = through_a_kill(server, cases, chance.randrange(50, 150))
        difference = largest_difference(expected, answers)
        assert difference <= tolerance
        recomputed += [answer.recomputed for answer in answers]
        print(f"interval {interval}, recomputed {recomputed[-requests:]}, logprobs within {difference:.1e}")
    assert max(recomputed) <= interval + RECOMPUTED


@pytest.mark.parametrize("kills", [1, pytest.param(4, marks=pytest.mark.slow)])
@pytest.mark.parametrize("family", ["qwen3.5", "gpt-oss", pytest.param("nemotron-h", marks=pytest.mark.slow)])
def test_a_failover_recomputes_one_interval_at_most(models: Path, tmp_path: Path, family: str, kills: int) -> None:
    with serving(models / f"{family}-f32", tmp_path) as server:
        check_kills(server, kills)
