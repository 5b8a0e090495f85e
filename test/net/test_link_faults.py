"""Which frames a link fault drops, and when the others arrive. No network and no clock are used."""

from __future__ import annotations

import pytest

from kevlar_testing.net.link_faults import NONE, Faults, Path


def arrivals(faults: Faults, frames: int = 1000, seed: str = "1") -> list[float | None]:
    """Return the arrival times of frames that are sent one per millisecond."""
    path = Path(seed)
    path.faults = faults
    return [path.enter(number * 0.001) for number in range(frames)]


def test_drops_follow_the_rate_and_the_seed() -> None:
    lost = [due is None for due in arrivals(Faults(drop=0.3))]
    assert 250 < sum(lost) < 350
    assert lost == [due is None for due in arrivals(Faults(drop=0.3, delay=1, jitter=0.5))]
    assert lost != [due is None for due in arrivals(Faults(drop=0.3), seed="2")]


def test_jitter_delays_and_keeps_the_order() -> None:
    due = arrivals(Faults(delay=0.05, jitter=0.02))
    delays = [at - number * 0.001 for number, at in enumerate(due)]
    assert due == sorted(due)
    assert min(delays) >= 0.05 - 1e-9 and 0.065 < max(delays) <= 0.07 + 1e-9


def test_a_blocked_path_drops_frames_in_flight() -> None:
    path = Path("1")
    path.faults = Faults(delay=1)
    assert path.enter(0.0) == 1.0
    path.faults = Faults(blocked=True)
    assert path.enter(0.6) is None and not path.leave()


def test_frames_sent_after_healing_do_not_overtake_frames_in_flight() -> None:
    path = Path("1")
    path.faults = Faults(delay=1)
    assert path.enter(0.0) == 1.0
    path.faults = NONE
    assert path.enter(0.6) == 1.0
    assert path.leave() and path.leave()
    assert path.enter(1.1) == 1.1


@pytest.mark.parametrize("wrong", [{"drop": 1.1}, {"delay": -1}, {"jitter": float("inf")}])
def test_invalid_faults_are_refused(wrong: dict[str, float]) -> None:
    with pytest.raises(ValueError, match=next(iter(wrong))):
        Faults(**wrong)
