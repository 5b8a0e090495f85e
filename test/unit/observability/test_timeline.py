"""Which state changes of groups the timeline records, and for how long."""

from __future__ import annotations

from sglang_kevlar.observability.history import CHANGES, WINDOW_S, Timeline


def test_only_state_changes_are_recorded() -> None:
    timeline = Timeline()
    for at, state, epoch in [(1, "starting", 1), (2, "ready", 1), (3, "ready", 1), (4, "down", 1), (5, "starting", 2)]:
        timeline.observe(float(at), [(0, state, epoch), (1, "ready", 7)])
    [first, second] = timeline.changes()
    assert first["group"] == 0 and second == {"group": 1, "changes": [[1.0, "ready", 7]]}
    assert first["changes"] == [[1.0, "starting", 1], [2.0, "ready", 1], [4.0, "down", 1], [5.0, "starting", 2]]


def test_new_epoch_is_recorded_even_if_the_state_is_unchanged() -> None:
    timeline = Timeline()
    timeline.observe(1.0, [(0, "ready", 1)])
    timeline.observe(2.0, [(0, "ready", 2)])
    assert timeline.changes()[0]["changes"] == [[1.0, "ready", 1], [2.0, "ready", 2]]


def test_state_at_the_start_of_the_window_is_retained() -> None:
    timeline = Timeline()
    timeline.observe(0.0, [(0, "starting", 1)])
    timeline.observe(10.0, [(0, "ready", 1)])
    timeline.observe(20.0 + WINDOW_S, [(0, "down", 1)])
    assert timeline.changes()[0]["changes"] == [[10.0, "ready", 1], [20.0 + WINDOW_S, "down", 1]]


def test_removed_group_is_shown_as_gone_and_later_dropped() -> None:
    timeline = Timeline()
    timeline.observe(0.0, [(0, "ready", 1), (5, "ready", 3)])
    timeline.observe(1.0, [(0, "ready", 1)])
    assert timeline.changes()[1]["changes"][-1] == [1.0, "gone", 3]
    timeline.observe(2.0, [(0, "ready", 1), (5, "starting", 4)])
    assert timeline.changes()[1]["changes"][-1] == [2.0, "starting", 4], "it may come back"
    timeline.observe(3.0, [(0, "ready", 1)])
    timeline.observe(4.0 + WINDOW_S, [(0, "ready", 1)])
    assert [one["group"] for one in timeline.changes()] == [0]


def test_history_of_a_flapping_group_is_bounded() -> None:
    timeline = Timeline()
    for i in range(3 * CHANGES):
        timeline.observe(i / 10, [(0, ("ready", "suspect")[i % 2], 1)])
    assert len(timeline.changes()[0]["changes"]) == CHANGES
