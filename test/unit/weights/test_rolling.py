"""Rolling weight updates: whichever groups are lost meanwhile, every request can start and finish on some group."""

from __future__ import annotations

import pytest

from sglang_kevlar.weights.rolling_plan import Done, Refuse, RollingUpdate, Switch, Take, Wait, version_of


def rolling(**fields: bool) -> RollingUpdate:
    return RollingUpdate("old", "new", **({"old_replayable": True} | fields))


def test_unnamed_weights_get_a_unique_version() -> None:
    assert version_of("/models/new/", []) == "new" and version_of("org/new", ["new", "new-2"]) == "new-3"
    assert version_of("/", ["weights"]) == "weights-2"


def test_two_groups_are_updated_one_after_the_other() -> None:
    course = rolling()
    assert course.next({0: "old", 1: "old"}, 5) == Take(0, last=False)
    assert course.next({0: "new", 1: "old"}, 5) == Switch() and course.proven
    course.switched = True
    assert course.next({0: "new", 1: "old"}, 5) == Take(1, last=True)
    assert isinstance(course.next({0: "new"}, 5), Wait)
    assert course.next({0: "new", 1: "new"}, 0) == Done()


def test_requests_switch_to_the_new_weights_when_half_of_the_groups_have_them() -> None:
    course = rolling(proven=True)
    for new in range(5):
        serving = {group: "new" if group < new else "old" for group in range(5)}
        assert course.next(serving, 0) == (Switch() if new >= 3 else Take(new, last=False))


def test_only_serving_group_is_not_taken_out_of_service() -> None:
    for replayable in (True, False):
        assert isinstance(rolling(proven=True, old_replayable=replayable).next({0: "old"}, 0), Wait)
    assert isinstance(rolling(proven=True).next({}, 0), Wait), "one starts with the old weights"


def test_starting_group_gets_the_old_weights_while_they_are_needed_and_unserved() -> None:
    course = rolling()
    assert course.starts_with({0: "old"}, 0) == "old", "nobody knows yet whether the new ones can be loaded"
    course.proven = True
    assert course.starts_with({0: "old"}, 9) == "new"
    assert course.starts_with({0: "new"}, 0) == "old", "requests still begin with them"
    course.switched = True
    assert course.starts_with({0: "new"}, 1) == "old"
    assert course.starts_with({0: "new"}, 0) == "new"


def test_unrecoverable_old_weights_are_given_up() -> None:
    course = rolling(old_replayable=False)
    assert course.starts_with({}, 9) == "new"
    assert isinstance(course.next({}, 9), Wait)
    assert course.next({0: "new"}, 9) == Switch()
    course.switched = True
    assert course.next({0: "new"}, 9) == Refuse()


def test_old_and_new_weights_must_have_different_names() -> None:
    with pytest.raises(AssertionError):
        RollingUpdate("same", "same", old_replayable=True)
