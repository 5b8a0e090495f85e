"""Which ranks outlive an epoch (`rank_reuse.policy`), for how long, and what is logged. The rules:
test/sim/test_reform_sim.py."""

from __future__ import annotations

from sglang_kevlar.rank_reuse.policy import Reforming


def survivors(rules: Reforming, now: float) -> frozenset[str]:
    return rules.survivors(served=True, planned=False, alive=["rank0"], now=now)


def reform(rules: Reforming, now: float) -> None:
    """A re-form that fails."""
    rules.form(["rank0"], now)
    rules.ended(None, True, now)


def start(rules: Reforming, now: float, works: bool = True) -> None:
    """A start of new processes. If it succeeds, the epoch serves for a long time and is then killed."""
    rules.form([], now)
    if works:
        rules.succeeded(now)
    rules.ended(1000.0 if works else None, not works, now)


def test_a_reform_has_a_shorter_timeout_than_a_start() -> None:
    rules = Reforming((), 1800.0)
    rules.form([], 10.0)
    assert rules.deadline() == 1810.0
    rules.succeeded(30.0)  # 20 s
    rules.form(["rank0"], 100.0)
    assert rules.deadline() == 160.0
    rules.succeeded(101.0)
    rules.form([], 200.0)
    assert rules.deadline() == 2000.0
    rules.succeeded(200.5)
    rules.form(["rank0"], 300.0)
    assert rules.deadline() == 310.0


def test_two_failed_reforms_open_the_circuit_breaker_for_five_minutes() -> None:
    rules = Reforming(["rank0"], 100.0)
    start(rules, 0.0)
    reform(rules, 10.0)
    assert survivors(rules, 10.0)
    reform(rules, 20.0)
    assert not survivors(rules, 20.0) and not survivors(rules, 319.0)
    assert rules.suspended_until == 320.0 and not rules.keeps_spares(True, 319.0)
    assert rules.breaker_notes(119.0) == ["no re-forms for 201 s, because 2 in a row failed"]
    start(rules, 100.0)  # a start does not count for or against re-forms
    assert not survivors(rules, 319.0) and survivors(rules, 320.0)
    assert not rules.breaker_notes(320.0) and rules.keeps_spares(True, 320.0)
    # A successful re-form resets the circuit breaker.
    rules.form(["rank0"], 1000.0)
    assert rules.tried_again() == "a re-form is tried again, after 2 in a row failed"
    rules.ended(60.0, True, 1060.0)
    rules.form(["rank0"], 1061.0)
    assert rules.tried_again() == ""
    rules.ended(None, True, 1062.0)
    assert survivors(rules, 1062.0)


def test_a_failed_first_start_switches_to_loading_in_place_with_exponential_backoff() -> None:
    rules = Reforming(["rank0"], 100.0)
    start(rules, 0.0, works=False)
    start(rules, 10.0)
    [text] = rules.breaker_notes(10.0)
    assert text == "for 300 s weights are not loaded first, and no rank outlives an epoch, because 1 failed"
    rules.form([], 309.0)
    assert rules.loads_in_place
    # After another failure, the circuit breaker stays open twice as long.
    start(rules, 310.0, works=False)
    assert not rules.loads_in_place and rules.suspect
    start(rules, 320.0)
    start(rules, 919.0)
    assert rules.loads_in_place and not rules.missing_spares([])
    rules.form([], 920.0)
    assert not rules.loads_in_place and rules.loads_first_again
    assert rules.tried_again() == "weights are loaded first again, after 2 in a row failed"
    # A success closes the circuit breaker.
    rules.succeeded(921.0)
    assert rules.missing_spares([]) == ["rank0"] and not rules.breaker_notes(921.0) and not rules.loads_first_again
