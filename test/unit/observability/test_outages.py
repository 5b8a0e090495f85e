"""The duration of a group's outage, and its breakdown into phases."""

from __future__ import annotations

from dataclasses import asdict

import pytest

from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.outages import Outages

STARTUP = {
    "startup_time": {"load_weight": 6.0, "scheduler_e2e": 9.0, "cuda_graph": {"prefill": 0.5, "decode": 1.0}},
    "weights_from": "group 1",
}


def test_outage_phases_add_up_to_the_time_since_the_loss() -> None:
    outages = Outages()
    outages.ready(0, 5, 5, InitInfo.read(STARTUP))
    assert outages.serves(0, 6) is None, "it was not lost before"
    outages.lost(0, 100)
    outages.lost(0, 104)  # a start that failed
    outages.ready(0, 115, 10, InitInfo.read(STARTUP))
    outage = outages.serves(0, 117)
    assert outage is outages.last[0] and outage is not None
    assert asdict(outage) == {
        "advice": "",
        "seconds": 17, "waited_s": 5, "started_s": 2.5, "weights_s": 6, "graphs_s": 1.5, "changes_s": 2,
        "weights_from": "group 1",
    }  # fmt: skip
    assert str(outage).startswith(
        "17.0 s (5.0 s until it started, 2.5 s for its processes, 6.0 s for weights from group 1"
    )


@pytest.mark.parametrize("said", [{}, {"startup_time": None}, {"startup_time": {"cuda_graph": 20.0}}, STARTUP])
def test_startup_work_before_the_crash_is_not_part_of_the_outage(said: dict[str, object]) -> None:
    outages = Outages()
    outages.lost(1, 100)
    outages.ready(1, 101, 30, InitInfo.read(said))  # a spare took over
    outage = outages.serves(1, 101.5)
    assert outage is not None and outage.waited_s == 0
    assert sum(parts := list(asdict(outage).values())[1:-2]) == outage.seconds == 1.5
    assert all(seconds >= 0 for seconds in parts)
