"""A failing run shrinks to a short run that can be replayed."""

from __future__ import annotations

import logging

import campaign
import pytest

from kevlar_testing.sim import failover_world, shadow_sim
from kevlar_testing.sim.shrink import Failure, attempt, shrink
from sglang_kevlar.core.journal import Entry
from sglang_kevlar.kv.replication.link_state import ShadowLink

pytestmark = pytest.mark.gate


@pytest.fixture(autouse=True)
def quiet_log():
    yield
    logging.disable(logging.NOTSET)


def smallest(simulate, steps: int) -> tuple[int, int, Failure]:
    for seed in range(40):
        failure = attempt(simulate, seed, None, steps)
        if isinstance(failure, Failure):
            small, events, fewer = shrink(simulate, seed, failure, steps, seconds=20.0)
            again = attempt(simulate, seed, events, fewer)
            assert isinstance(again, Failure) and again.place == failure.place, "it does not replay"
            return len(failure.happened), len(events), small
    pytest.fail("nothing fails")


def test_a_failing_shadow_run_shrinks(monkeypatch):
    real = ShadowLink.acknowledge
    monkeypatch.setattr(ShadowLink, "acknowledge", lambda self, sequence, gone: real(self, sequence, ()))
    before, after, _ = smallest(shadow_sim.simulate, 100)
    assert after < before / 4


def test_a_failing_failover_run_shrinks(monkeypatch):
    real = Entry.resume_state

    def late(self):
        state = real(self)
        return state and type(state)(output_ids=state.output_ids[:-1])

    monkeypatch.setattr(Entry, "resume_state", late)
    _, after, small = smallest(failover_world.simulate, 200)
    assert after <= 12, small.happened


def test_campaign_counts_faults_and_prints_the_replay_command(monkeypatch, capsys):
    assert campaign.run(5, 300, 60.0, ["failover", "session"]) == 0
    assert "no invariant broken" in capsys.readouterr().out
    monkeypatch.setattr(campaign, "SHRINK_SECONDS", 3.0)
    monkeypatch.setattr(Entry, "resume_state", lambda self: None)
    assert campaign.run(1, 10**6, 60.0, ["failover"]) == 1
    said = capsys.readouterr().out
    assert "shrunk from" in said and "--world failover --seed" in said and "--only" in said
