"""When a group's weight cache daemons are kept, replaced or given up."""

from __future__ import annotations

import pytest

from sglang_kevlar.config.plan import EXIT_WEIGHTS_GONE
from sglang_kevlar.core.evidence import BlameVerdict, Diagnosis, FailureFacts
from sglang_kevlar.core.feature_switches import UNRELATED_AFTER_S
from sglang_kevlar.runtime.supervisor.controller import EpochEnd
from sglang_kevlar.weights.daemons.policy import (
    CRASH_LOOP_LENGTH,
    MAX_FAILED_STARTS,
    MAX_UNSTABLE_SETS,
    DaemonPolicy,
    Start,
)

CRASH = EpochEnd("a crash")
HANG = EpochEnd("a hang", by_itself=False)
KILL = EpochEnd("a kill", by_itself=False, facts=FailureFacts(is_from_outside=True))
RESTART = EpochEnd("a restart", planned=True, by_itself=False)
HARDWARE = EpochEnd("Xid 79", facts=FailureFacts(diagnosis=Diagnosis(BlameVerdict.DEVICE)))
ON_ANOTHER_NODE = EpochEnd("node 1: a crash", by_itself=False, kind="exit")


class Group:
    def __init__(self) -> None:
        self.policy = DaemonPolicy()
        self.now = 0.0

    @property
    def next_start(self) -> Start:
        return self.policy.choose(has_ranks=False)

    def run(self, end: EpochEnd, serves_s: float | None = 1.0, loads: bool = True, exit_by_itself: bool | None = None):
        """One epoch. It never becomes ready without ``serves_s``, and a daemon exits with ``exit_by_itself``."""
        if self.next_start is Start.LOAD:
            self.policy.on_load()
            if loads:
                self.policy.on_loaded()
        if serves_s is not None:
            self.policy.on_ready(self.now)
            self.now += serves_s
        if exit_by_itself is not None:
            self.policy.on_exit("a daemon has exited", exit_by_itself)
        self.policy.on_epoch_end(end, serves_s is not None, self.now)
        return self.next_start


@pytest.mark.parametrize(
    "end",
    [KILL, *(EpochEnd("", facts=FailureFacts(**{fact: True})) for fact in ("is_poison", "is_out_of_memory"))],
)
def test_failures_with_a_known_cause_keep_the_daemons_however_many(end: EpochEnd) -> None:
    group = Group()
    assert {group.run(end) for _ in range(100)} == {Start.MAP}


@pytest.mark.parametrize(
    "end",
    [
        RESTART,
        HARDWARE,
        EpochEnd("node 1 shuts down", by_itself=False, kind="left", passing=True),
        EpochEnd("node 1", by_itself=False, kind="exit", facts=FailureFacts(exit_status=EXIT_WEIGHTS_GONE)),
    ],
)
def test_a_doubt_about_the_weights_replaces_the_daemons(end: EpochEnd) -> None:
    assert Group().run(end) is Start.LOAD


def test_killed_daemons_are_replaced_however_often() -> None:
    group = Group()
    assert {group.run(KILL, exit_by_itself=False) for _ in range(100)} == {Start.LOAD}


def test_daemons_that_keep_crashing_are_given_up() -> None:
    group = Group()
    starts = [group.run(KILL, exit_by_itself=True) for _ in range(MAX_UNSTABLE_SETS)]
    assert starts == [Start.LOAD, Start.WITHOUT_DAEMONS]


@pytest.mark.parametrize("end", [CRASH, HANG])
def test_a_crash_loop_replaces_the_daemons_and_a_second_one_gives_them_up(end: EpochEnd) -> None:
    group = Group()
    starts = [group.run(end) for _ in range(CRASH_LOOP_LENGTH * MAX_UNSTABLE_SETS)]
    assert starts == [Start.MAP, Start.MAP, Start.LOAD, Start.MAP, Start.MAP, Start.WITHOUT_DAEMONS]


def test_crashes_that_are_far_apart_are_no_loop() -> None:
    group = Group()
    assert {group.run(CRASH, UNRELATED_AFTER_S) for _ in range(100)} == {Start.MAP}


@pytest.mark.parametrize("end", [CRASH, ON_ANOTHER_NODE])
def test_a_failed_start_replaces_daemons_that_have_served_and_gives_up_new_ones(end: EpochEnd) -> None:
    group = Group()
    group.run(KILL)
    assert [group.run(end, None), group.run(end, None)] == [Start.LOAD, Start.WITHOUT_DAEMONS]


def test_a_rank_that_is_killed_during_its_start_keeps_daemons_that_have_loaded() -> None:
    assert Group().run(KILL, None) is Start.MAP
    assert Group().run(KILL, None, loads=False) is Start.LOAD


def test_daemons_that_are_killed_in_each_load_are_given_up() -> None:
    group = Group()
    starts = [group.run(CRASH, None, loads=False, exit_by_itself=False) for _ in range(MAX_FAILED_STARTS)]
    assert starts == [Start.LOAD, Start.LOAD, Start.WITHOUT_DAEMONS]


def test_new_daemons_beside_which_every_start_is_killed_are_given_up() -> None:
    group = Group()
    assert [group.run(KILL, None) for _ in range(MAX_FAILED_STARTS)] == [Start.MAP, Start.MAP, Start.WITHOUT_DAEMONS]


def test_daemons_that_have_served_are_replaced_and_then_given_up_if_every_start_is_killed() -> None:
    group = Group()
    group.run(KILL)
    starts = [group.run(KILL, None) for _ in range(2 * MAX_FAILED_STARTS)]
    assert starts == [Start.MAP, Start.MAP, Start.LOAD, Start.MAP, Start.MAP, Start.WITHOUT_DAEMONS]


def test_daemons_that_were_the_cause_stay_off_until_an_operator_restarts() -> None:
    group = Group()
    group.run(CRASH, None)
    assert {group.run(CRASH, 10 * UNRELATED_AFTER_S) for _ in range(10)} == {Start.WITHOUT_DAEMONS}
    assert group.run(RESTART) is Start.LOAD


def test_daemons_that_were_not_the_cause_return_after_the_group_has_served() -> None:
    group = Group()
    assert {group.run(CRASH, None) for _ in range(10)} == {Start.WITHOUT_DAEMONS}
    assert group.run(KILL) is Start.LOAD


def test_no_daemon_loads_beside_ranks_that_hold_weights() -> None:
    assert DaemonPolicy().choose(has_ranks=True) is Start.WITHOUT_DAEMONS
