"""The time limits of re-forming, its circuit breakers, and what is logged. The rules: test/sim/test_reform_sim.py."""

from __future__ import annotations

from kevlar_testing.fakes.scripted_group import Group
from sglang_kevlar.runtime.supervisor.controller import EpochEnd


def kill_a_rank(group: Group) -> None:
    group.everybody["rank1"].kill()
    group.await_start()


def fail_start(group: Group) -> None:
    group.await_start()
    group.end_epoch(EpochEnd("it failed"))


def restart_both_ranks(group: Group) -> bool:
    """Returns whether the new ranks load their weights in place."""
    group.everybody["rank0"].kill()
    kill_a_rank(group)
    return group.everybody["rank0"].loads_in_place


def timeout_s(group: Group) -> int:
    return round(group._start_deadline - group.started_at)


def test_a_reform_has_a_shorter_timeout_than_a_start() -> None:
    group = Group(reforms=True, serves=False, start_timeout=1800.0)
    for startup_s, reform_timeout_s in ((20.0, 60), (0.5, 10)):
        group.await_start()
        assert timeout_s(group) == 1800
        group.run_for(startup_s)
        group.serve()
        kill_a_rank(group)
        assert timeout_s(group) == reform_timeout_s
        group.serve()
        restart_both_ranks(group)


def test_two_failed_reforms_open_the_circuit_breaker_for_five_minutes() -> None:
    group = Group(reforms=True, spare_ranks=1)
    for _ in range(2):
        kill_a_rank(group)
        assert group.method.name == "reform"
        fail_start(group)
        opened_at = group.now
        group.serve()  # a start does not count for or against re-forms
    assert group.lines[-1].endswith("no re-forms for 300 s, because 2 in a row failed")
    group.run_for(opened_at + 290 - group.now)
    assert not group.kept
    kill_a_rank(group)
    assert group.serve()[0] == "new_processes"
    group.run_for(10)
    assert group.kept
    kill_a_rank(group)
    assert group.lines[-1].endswith("a re-form is tried again, after 2 in a row failed")
    # A successful re-form resets the circuit breaker.
    group.serve()
    group.run_for(60)
    kill_a_rank(group)
    assert "tried again" not in group.lines[-1]
    fail_start(group)
    group.serve()
    kill_a_rank(group)
    assert group.method.name == "reform"


def test_a_failed_first_start_switches_to_loading_in_place_with_exponential_backoff() -> None:
    group = Group(reforms=True, serves=False, spare_ranks=1, restart_backoff_max=1.0)
    fail_start(group)
    group.serve()
    assert group.lines[-1] == "for 300 s weights are not loaded first, and no rank outlives an epoch, because 1 failed"
    group.run_for(290)
    assert restart_both_ranks(group)
    group.serve()
    group.run_for(10)
    # After another failure, the circuit breaker stays open twice as long.
    assert not restart_both_ranks(group)
    fail_start(group)
    group.serve()
    group.run_for(590)
    assert restart_both_ranks(group)
    group.serve()
    group.run_for(10)
    assert not group.kept
    assert not restart_both_ranks(group)
    assert group.lines[-1].endswith("weights are loaded first again, after 2 in a row failed")
    # A success closes the circuit breaker.
    group.serve()
    group.run_for(1)
    assert [spare.name for spare in group.kept] == ["rank0"] and not group.method.breaker.failures
