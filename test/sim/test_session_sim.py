"""The real ends of sessions (`cluster.sessions.frontend_session`, `cluster.sessions.group_session`) in the simulated
world of `session_sim`.

Replay one run with ``python test/sim/campaign.py --world session --seed N``.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

import msgspec
import pytest

from kevlar_testing.sim.seeds import assert_bug_is_detected, simulate_from_run_seed
from kevlar_testing.sim.session_sim import GROUPS, STEPS, simulate
from sglang_kevlar.cluster.protocol import RequestsMessage, ToGroup
from sglang_kevlar.cluster.sessions import link
from sglang_kevlar.cluster.sessions.frontend_session import FrontendSession, Sessions
from sglang_kevlar.cluster.sessions.group_session import GroupSession
from sglang_kevlar.cluster.sessions.link import Effect, Link

pytestmark = pytest.mark.gate

SEEDS = 12


def test_delivered_messages_match_sent_ones_and_every_group_rejoins() -> None:
    worlds = [simulate(seed) for seed in range(SEEDS)]
    ends: Counter[str] = sum((Counter(world.ends) for world in worlds), Counter())
    assert set(ends) == {"silent", "over", "closed", "protocol", "left", "replaced"}, ends
    assert sum(world.delivered for world in worlds) > SEEDS * STEPS / 4, "what is judged"
    assert all(world.joins["frontend"] >= GROUPS for world in worlds)
    assert len({kind for world in worlds for kind in world.faults.counts}) >= 16, "kinds of faults"


def test_invariants_hold_for_the_seeds_of_this_run() -> None:
    simulate_from_run_seed(simulate, 8)


def test_a_run_replays_from_its_seed_and_from_its_fault_schedule() -> None:
    first, second = simulate(7), simulate(7)
    assert first.trace == second.trace and first.faults.happened == second.faults.happened
    again = simulate(7, frozenset(first.faults.happened))
    assert again.trace == first.trace and again.faults.counts == first.faults.counts
    assert not simulate(7, frozenset()).faults.counts


# Mutation tests: each breaks one rule, and the invariants must catch it.


def caught(match: str, **search: Any) -> None:
    assert_bug_is_detected(simulate, match, **search)


def test_unchecked_sequence_numbers_are_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Link, "arrived", lambda self, number: setattr(self, "expected", number + 1))
    caught("not a prefix")


def test_undetected_loss_of_the_last_message_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Link, "on_beat", lambda self, beat: None)
    caught("never arrived", first=14, often={"from group lost": 10.0, "to group lost": 10.0})


def test_missing_lease_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    real = Link.tick

    def tick(self: Link, now: float, to: bytes) -> list[Effect] | None:
        self._ticked_at = now  # no time passes
        return real(self, now, to)

    monkeypatch.setattr(Link, "tick", tick)
    caught("does not learn of the end|not whole")


def test_lease_that_counts_our_own_stalls_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link, "MAX_TICK_S", 1000.0)
    caught("of watched time only", first=3)


def test_missing_heartbeats_are_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link, "HEARTBEAT_INTERVAL_S", float("inf"))
    caught("where nothing was held up|not whole|not joined")


def test_session_that_continues_after_its_end_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    real = FrontendSession.end

    def end(self: FrontendSession, *args: Any, **options: Any) -> list[Effect]:
        effects = real(self, *args, **options)
        self.over = False
        return [effect for effect in effects if not isinstance(effect, link.HangUp)]

    monkeypatch.setattr(FrontendSession, "end", end)
    caught("after its end|ended twice")


def test_second_session_of_one_name_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    class Forgetful(dict[str, FrontendSession]):
        def get(self, *args: Any) -> None:
            return None

        def __delitem__(self, key: str) -> None:
            self.pop(key, None)

    real = Sessions.__init__

    def init(self: Sessions, *args: Any) -> None:
        real(self, *args)
        self._by_name = Forgetful()

    monkeypatch.setattr(Sessions, "__init__", init)
    caught("two sessions of")


def test_requests_for_an_ended_epoch_are_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    real = GroupSession.on_message

    def on_message(self: GroupSession, message: ToGroup, now: float) -> list[Effect]:
        if isinstance(message, RequestsMessage):
            message = msgspec.structs.replace(message, epoch=self.state.epoch)
        return real(self, message, now)

    monkeypatch.setattr(GroupSession, "on_message", on_message)
    caught("of a former epoch")


def test_group_that_does_not_retry_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    real = GroupSession._wait

    def wait(self: GroupSession, seconds: float, now: float) -> None:
        real(self, seconds + 1000.0, now)

    monkeypatch.setattr(GroupSession, "_wait", wait)
    caught("not whole")
