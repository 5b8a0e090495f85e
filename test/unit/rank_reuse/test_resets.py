"""When a supervisor resets its ranks, and when it gives up. The processes and the clock are the test's."""

from __future__ import annotations

import random

import pytest

from kevlar_testing.fakes.scripted_group import RANKS, SLOTS, Group
from sglang_kevlar.core.circuit_breaker import LONGEST
from sglang_kevlar.core.evidence import BlameVerdict
from sglang_kevlar.core.recovery import PROBATION_S, Obstacle
from sglang_kevlar.rank_reuse.reset_method import (
    IDLE_TIMEOUT_S,
    MAX_LOAD_RESETS,
    READY_TIMEOUT_S,
    STOP_LOOPS,
)


@pytest.mark.parametrize("reforms", [False, True])
def test_ranks_that_raise_at_the_same_place_begin_the_next_epoch_with_a_new_detokenizer(reforms: bool) -> None:
    group = Group(reforms)
    before = group.pids()
    group.raise_on_all()
    assert group.serve() == ("reset", "off") and group._formed == "reset" and group.now < 1
    assert group.pids()[:2] == before[:2] and group.pids()[2] != before[2]


@pytest.mark.parametrize("hangs", [False, True])
def test_after_a_detokenizers_failure_the_first_rank_is_asked_to_stop_the_loops(hangs: bool) -> None:
    group = Group()
    if hangs:
        group._on_kill_order(1, "hang", planned=False, site="detokenizer")
    else:
        group.everybody["detokenizer"].kill()
    group.run_for(1)
    assert STOP_LOOPS in group.everybody["rank0"].signals and group.phase == "down"
    for rank in RANKS:
        group.hear(rank, place="here")
    assert group.serve() == ("reset", "off")


def rank_1_alone(group: Group) -> None:
    group.hear("rank1", error="KeyError", place="here")


def rank_exits_while_it_waits(group: Group) -> None:
    rank_1_alone(group)
    group.everybody["rank1"].kill()


def late_doubt(group: Group) -> None:
    rank_1_alone(group)
    group.hear("rank0", error="KeyError", doubt=Obstacle("in_layers", "a layer"))


@pytest.mark.parametrize(
    ("fail", "reason"),
    [
        (rank_1_alone, "ranks_differ"),
        (lambda group: group.raise_on_all(places=("here", "there")), "ranks_differ"),
        (lambda group: group.raise_on_all(places=("here", "")), "device"),
        (late_doubt, "in_layers"),
        (rank_exits_while_it_waits, "failure_type"),
        (lambda group: group.everybody["rank0"].kill(), "failure_type"),
        (lambda group: group._on_kill_order(1, "hang", planned=False), "failure_type"),
        (lambda group: group._on_kill_order(1, "restart", planned=True), "operator"),
    ],
)
def test_any_doubt_means_new_processes(fail, reason: str) -> None:
    group = Group()
    before = group.pids()
    fail(group)
    assert group.serve() == ("new_processes", reason) and not {*before} & {*group.pids()}
    assert group.now <= IDLE_TIMEOUT_S + 0.5


def test_with_reforming_on_only_the_rank_that_has_raised_alone_is_replaced() -> None:
    group = Group(reforms=True)
    before = group.pids()
    rank_1_alone(group)
    assert group.serve() == ("reform", "ranks_differ")
    assert group.pids()[0] == before[0] and group.pids()[1] != before[1]


def test_resets_that_do_not_become_ready_are_given_up_and_open_the_circuit_breaker() -> None:
    group = Group()
    for _ in range(2):
        group.run_for(PROBATION_S)
        group.raise_on_all()
        group.run_for(READY_TIMEOUT_S + 0.5)
        assert group.serve() == ("new_processes", "failed_start")
    group.everybody["detokenizer"].kill()
    assert group.serve() == ("new_processes", "circuit_breaker")
    group.run_for(PROBATION_S)
    group.raise_on_all()
    assert group.serve()[0] == "reset"


def test_an_unexplained_exception_needs_new_processes_until_the_group_has_served_for_ten_minutes() -> None:
    group = Group()
    found = []
    for served_s in (0, PROBATION_S / 2, PROBATION_S / 4, PROBATION_S / 4 + 1):
        group.run_for(served_s)
        group.raise_on_all()
        found.append(group.serve())
    assert found == [("reset", "off"), *[("new_processes", "probation")] * 2, ("reset", "off")]


@pytest.mark.parametrize(("verdict", "resets"), [(BlameVerdict.REQUEST, 10), (BlameVerdict.LOAD, MAX_LOAD_RESETS)])
def test_a_request_explains_any_number_of_exceptions_and_the_load_a_few(verdict: BlameVerdict, resets: int) -> None:
    group, methods = Group(), []
    for _ in range(10):
        group.raise_on_all(verdict=verdict)
        methods.append(group.serve()[0])
    assert methods == ["reset"] * resets + ["new_processes"] * (10 - resets)


@pytest.mark.parametrize("reforms", [False, True])
def test_in_random_orders_of_events_a_reset_needs_equal_places_and_the_group_always_returns(reforms: bool) -> None:
    resets = 0
    for seed in range(100):
        chance, group = random.Random(seed), Group(reforms)
        for _ in range(5):
            group.now += LONGEST
            before, places, has_doubt = group.pids(), {}, False
            group.everybody["detokenizer"].kill() if chance.random() < 0.5 else group.hear("rank0", error="E")
            for rank in chance.sample(RANKS, 2):
                group.run_for(chance.choice([0, 0.01, 1, IDLE_TIMEOUT_S]))
                if group.pids() != before:
                    break
                event = chance.choice(["here"] * 6 + ["there", "doubt", "exit"])
                has_doubt |= event in ("doubt", "exit")
                if event == "exit":
                    group.everybody[rank].kill()
                elif event == "doubt":
                    group.hear(rank, error="E", doubt=Obstacle("device", ""))
                    group.everybody[rank].kill()
                else:
                    places[rank] = event
                    group.hear(rank, place=event)
            method, _ = group.serve()
            assert len(group._all()) == len(SLOTS), seed
            if method == "reset":
                resets += 1
                assert group.pids()[:2] == before[:2] and not has_doubt, seed
                assert len(places) == 2 and len({*places.values()}) == 1, seed
            elif method == "new_processes":
                assert not {*before} & {*group.pids()}, seed
    assert resets > 50
