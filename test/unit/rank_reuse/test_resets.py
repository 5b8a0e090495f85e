"""When a supervisor resets its ranks, and when it gives up. The processes and the clock are the test's."""

from __future__ import annotations

import dataclasses
import itertools
import random
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.batch_sizes import BatchRecord
from sglang_kevlar.core.circuit_breaker import LONGEST
from sglang_kevlar.core.evidence import FailureFacts, Verdict
from sglang_kevlar.core.recovery import PROBATION_S, Obstacle
from sglang_kevlar.rank_reuse.controller import ReformingGroup
from sglang_kevlar.rank_reuse.reset_policy import IDLE_TIMEOUT_S, MAX_LOAD_RESETS, READY_TIMEOUT_S, RankReport
from sglang_kevlar.runtime.supervisor.controller import EpochEnd

RANKS = ("rank0", "rank1")
SLOTS = (*RANKS, "detokenizer")
_pids = itertools.count()


class Member:
    """Also its own process."""

    ready = leaving = is_dead = was_asked_to_stop = False

    def __init__(self, name: str, can_leave: bool) -> None:
        self.name, self.pid, self.process, self.can_leave = name, next(_pids), self, can_leave

    def kill(self) -> None:
        self.is_dead = True

    def ending(self) -> bool:
        return self.is_dead

    def stopped(self) -> bool:
        return False

    def ask_to_leave(self) -> None: ...

    def ask_to_stop_loops(self) -> None:
        self.was_asked_to_stop = True


class Group(ReformingGroup[Any]):
    _promote_member = _read_status = _log = _on_ready = _on_epoch_gone = _report = _report_first = _quit_cause = Mock()

    def __init__(self, reforms: bool = False) -> None:
        self.now, self._reforms = 0.0, reforms
        #: what the ranks have left in their heartbeat pages
        self.raised: FailureFacts | None = None
        #: the members of the epoch that began last
        self.everybody: dict[str, Member] = {}
        forks = Mock(importing=False, warm=True, suspect=False)
        options = {"makes_next": False, "exit_on_failed_start": False}
        super().__init__(KevlarArgs(), SLOTS, fork_server=forks, clock=lambda: self.now, **options)
        self.serve()

    def _fixed_reset_obstacle(self) -> None:
        return None

    def _end_epoch(self, end: EpochEnd) -> None:
        """Complete the facts, as the supervisor does."""
        has_lost_detokenizer = [slot for slot in SLOTS if self.everybody[slot].is_dead] == ["detokenizer"]
        facts = self.raised or (FailureFacts("detokenizer") if has_lost_detokenizer else end.facts)
        facts = msgspec.structs.replace(facts, probation_s=self._probation().remaining_s)
        super()._end_epoch(dataclasses.replace(end, facts=facts))

    def _begin_epoch(self, ahead: bool = False) -> int:
        self.raised = None
        return self._epoch + 1

    def _new_member(self, slot: str) -> Member:
        return Member(slot, can_leave=self._reforms and slot in RANKS)

    def _join(self, member: Member) -> None:
        assert not member.is_dead
        member.ready = False
        self.everybody[member.name] = member

    def run_for(self, seconds: float) -> None:
        """As the supervisor's loop does. Members that were asked to leave do so."""
        until = self.now + seconds
        while True:
            for member in self._all():
                if member.is_dead:
                    self._on_dead(member, f"{member.name} exited", by_itself=False, hopeless=False)
                elif member.leaving:
                    self._on_status(member, {"status": "left"})
            if self.now >= self._start_at():
                self._start()
            self._check_deadlines()
            if self.now >= until:
                return
            self.now = min(until, max(self._next_deadline(), self.now + 0.05))

    def serve(self) -> tuple[str, str]:
        """Let the next epoch become ready, and return how it came about."""
        deadline = self.now + IDLE_TIMEOUT_S + self._kevlar.restart_backoff_max + 1
        while self._phase != "starting" or not self._members:
            assert self.now < deadline, "no epoch begins"
            self.run_for(0.1)
        for member in self._members.values():
            member.ready = True
        self._ready_if_all()
        return self._recovery.method, self._recovery.reason

    def report(self, rank: str, verdict: Verdict = Verdict.OPEN, **fields: Any) -> None:
        if not self.everybody[rank].is_dead:
            if error := fields.get("error"):
                batch = BatchRecord(is_too_large=verdict is Verdict.LOAD)
                self.raised = FailureFacts(batch=batch, exception=error, is_poison=verdict is Verdict.REQUEST)
            self._on_status(self.everybody[rank], msgspec.to_builtins(RankReport(**fields)))

    def raise_on_all(self, places: tuple[str, str] = ("here", "here"), verdict: Verdict = Verdict.OPEN) -> None:
        for rank, place in [*zip(RANKS, ("", ""), strict=True), *zip(RANKS, places, strict=True)]:
            self.report(rank, error="KeyError", verdict=verdict, place=place)

    def pids(self) -> list[int]:
        return [self.everybody[slot].pid for slot in SLOTS]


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
    assert group.everybody["rank0"].was_asked_to_stop and group._phase == "down"
    for rank in RANKS:
        group.report(rank, place="here")
    assert group.serve() == ("reset", "off")


def rank_1_alone(group: Group) -> None:
    group.report("rank1", error="KeyError", place="here")


def rank_exits_while_it_waits(group: Group) -> None:
    rank_1_alone(group)
    group.everybody["rank1"].kill()


def late_doubt(group: Group) -> None:
    rank_1_alone(group)
    group.report("rank0", error="KeyError", doubt=Obstacle("in_layers", "a layer"))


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


@pytest.mark.parametrize(("verdict", "resets"), [(Verdict.REQUEST, 10), (Verdict.LOAD, MAX_LOAD_RESETS)])
def test_a_request_explains_any_number_of_exceptions_and_the_load_a_few(verdict: Verdict, resets: int) -> None:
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
            group.everybody["detokenizer"].kill() if chance.random() < 0.5 else group.report("rank0", error="E")
            for rank in chance.sample(RANKS, 2):
                group.run_for(chance.choice([0, 0.01, 1, IDLE_TIMEOUT_S]))
                if group.pids() != before:
                    break
                event = chance.choice(["here"] * 6 + ["there", "doubt", "exit"])
                has_doubt |= event in ("doubt", "exit")
                if event == "exit":
                    group.everybody[rank].kill()
                elif event == "doubt":
                    group.report(rank, error="E", doubt=Obstacle("device", ""))
                    group.everybody[rank].kill()
                else:
                    places[rank] = event
                    group.report(rank, place=event)
            method, _ = group.serve()
            assert len(group._all()) == len(SLOTS), seed
            if method == "reset":
                resets += 1
                assert group.pids()[:2] == before[:2] and not has_doubt, seed
                assert len(places) == 2 and len({*places.values()}) == 1, seed
            elif method == "new_processes":
                assert not {*before} & {*group.pids()}, seed
    assert resets > 50
