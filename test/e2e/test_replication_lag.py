"""Replication keeps up with a scheduler that never waits for it.

The engines are paced (`sglang_cpu.pacing`): a decode step lasts 70 ms, so the sender gets a core in time.
"""

from __future__ import annotations

import pytest

from kevlar_testing import warm
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import start_on
from kevlar_testing.e2e.token_requests import RECOMPUTED, assert_same, flush, request, tokens, wait_linked
from kevlar_testing.plugins import lockstep
from sglang_cpu import pacing

pytestmark = pytest.mark.gate

#: Their blocks of 16 tokens end at different steps, so at each kill one of them has nearly the longest tail.
CASES = [request(tokens(length, length), 80) for length in (100, 104, 108, 112)]
KILL_AT_TOKENS = 56


def test_a_kill_recomputes_32_tokens_at_most_unless_the_sender_is_late(models, tmp_path) -> None:
    def through_a_kill() -> list:
        flush(server)
        wait_linked(server)
        streams = start_on(server, 0, CASES, KILL_AT_TOKENS)
        server.kill(0)
        answers = streams.answers()
        assert [answer.redirects for answer in answers] == [1] * len(CASES)
        server.wait_ready()
        return answers

    env = {pacing.VARIABLE: "slowdown=2,load_s=0.1", lockstep.NO_TRANSIT_WAIT: "1"}
    env |= {warm.BROKEN: "late_sender", "KEVLAR_TEST_PLANTED": str(tmp_path / "late")}
    with Server(models / "llama-f32", tmp_path / "log", "--keep-kv", "off", env=env) as server:
        in_time = through_a_kill()
        assert max(answer.recomputed for answer in in_time) <= RECOMPUTED
        (tmp_path / "late").touch()
        late = through_a_kill()
        assert max(answer.recomputed for answer in late) > RECOMPUTED
        assert_same(in_time, late)
        print("recomputed tokens:", [[answer.recomputed for answer in each] for each in (in_time, late)])


@pytest.mark.slow
def test_a_failover_counts_recomputed_tokens_although_outputs_overtake_their_report(models, tmp_path) -> None:
    env = {pacing.VARIABLE: "slowdown=2,load_s=0.1", warm.BROKEN: "late_start_reports"}
    with Server(models / "llama-f32", tmp_path / "log", "--keep-kv", "off", env=env) as server:
        wait_linked(server)
        streams = start_on(server, 0, CASES, 24)
        server.kill(0)
        recomputed = [answer.recomputed for answer in streams.answers()]
        (failover,) = server.status()["failovers"]
        assert failover["recomputed_tokens"] == sum(recomputed) >= len(CASES)
