"""The ladder of recoveries."""

from __future__ import annotations

import pytest

from sglang_kevlar.core.recovery import OFF, Obstacle, Recovery, after_failed_start, choose_recovery

ABSENT = Obstacle("unavailable", "not started")
IN_LAYERS = Obstacle("in_layers", "inside a layer")


@pytest.mark.parametrize(
    ("obstacles", "expected"),
    [
        ({"standby": None, "reset": None}, Recovery("standby")),
        ({"standby": OFF, "reset": None, "reform": None}, Recovery("reset", "off")),
        ({"reset": IN_LAYERS, "reform": None}, Recovery("reform", "in_layers", "no reset: inside a layer")),
        (
            {"standby": ABSENT, "reset": IN_LAYERS},
            Recovery("new_processes", "unavailable", "no warm standby: not started; no reset: inside a layer"),
        ),
        ({}, Recovery("new_processes", "off")),
    ],
)
def test_the_fastest_method_without_an_obstacle_is_chosen_and_the_others_are_explained(obstacles, expected) -> None:
    assert choose_recovery(obstacles) == expected


def test_only_new_processes_follow_a_failed_start_and_an_earlier_obstacle_stays() -> None:
    recovery = choose_recovery(after_failed_start({"standby": OFF, "reset": None, "reform": None}, "a timeout"))
    assert (recovery.method, recovery.reason) == ("new_processes", "failed_start")
    assert choose_recovery(after_failed_start({"reset": IN_LAYERS, "reform": None}, "")).reason == "in_layers"
