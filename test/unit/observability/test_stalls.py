"""What the frontend reports about streams that stalled although no group crashed."""

from __future__ import annotations

import pytest

from sglang_kevlar.core.activity_log import UNKNOWN, ActivityLog
from sglang_kevlar.core.heartbeat import Heartbeat, Observation, Phase
from sglang_kevlar.observability.stalls import STALL_ITL_FACTOR, STALL_MERGE_WINDOW_S, STALL_MIN_S, StallDetector


def beat(phase: Phase, tokens: int = 0, since: float = 0.0) -> Heartbeat:
    return Heartbeat(phase, tokens, int(since * 1e9), int(since * 1e9), 1)


def seen(phase: Phase, tokens: int = 0, since: float = 0.0, **others) -> Observation:
    return Observation({"rank0": beat(phase, tokens, since), "detokenizer": beat(Phase.LISTENING)}, **others)


def watched(what, begin: float = 100.0, end: float = 102.0) -> ActivityLog:
    """An activity log of ten polls a second, each of which observes ``what(time)``."""
    doings = ActivityLog()
    for tenth in range(round(begin * 10), round(end * 10) + 1):
        doings.record(tenth / 10, what(tenth / 10))
    return doings


@pytest.mark.parametrize(
    ("what", "is_stall"),
    [
        (
            lambda at: seen(Phase.FORWARD, 8192, at - 0.02),
            "the replica ran prefills for 2.0 s, up to 8192 tokens at a time",
        ),
        (lambda at: seen(Phase.FORWARD, 5, at - 0.02), "the replica decoded other requests for 2.0 s"),
        (lambda at: seen(Phase.FORWARD, 5, 100.1), "one forward pass over 5 tokens took 1.9 s"),
        (lambda at: seen(Phase.CONTROL), "the replica executed an admin call for 2.0 s"),
        (lambda at: seen(Phase.IDLE, stopped=frozenset({"rank0"})), "rank0 was stopped for 2.0 s"),
        (lambda at: seen(Phase.IDLE, traced=frozenset({"rank0"})), "rank0 was stopped for 2.0 s"),
        (lambda at: Observation({"detokenizer": beat(Phase.DETOKENIZE)}), "the replica detokenized for 2.0 s"),
        (lambda at: seen(Phase.IDLE), "the replica was idle for 2.0 s"),
    ],
)
def test_stall_explanation_names_the_groups_activity(what, is_stall):
    assert watched(what).between(100.0, 102.0, requests=5) == is_stall


def test_stall_is_explained_by_the_longest_activity():
    doings = watched(lambda at: seen(Phase.FORWARD, 4096 if at < 101.5 else 3, at))
    assert doings.between(100.0, 102.0, 3) == "the replica ran prefills for 1.5 s, up to 4096 tokens at a time"


def test_gap_in_the_observations_blames_the_frontend():
    doings = watched(lambda at: seen(Phase.FORWARD, 3, at), end=100.3)
    doings.record(102.0, seen(Phase.FORWARD, 3, 102.0))
    assert doings.between(100.0, 102.0, 3) == "the frontend's event loop was blocked for 1.7 s"


def test_stall_of_an_unobserved_group_has_no_explanation():
    assert ActivityLog().between(100.0, 102.0, 3) == UNKNOWN


def is_stall(gap: float, waited: float, tokens: int = 1) -> bool:
    """Whether a stream counts as stalled if it got ``tokens`` tokens after ``waited`` seconds, and its usual ITL is
    ``gap``."""
    stalls = StallDetector(lambda now: gap)
    stalls.on_output(object(), "a", 100.0 - waited, 100.0, tokens, retracted=False)
    return bool(stalls.over(100.0 + 2 * STALL_MERGE_WINDOW_S))


def test_usual_itl_is_not_a_stall():
    assert is_stall(0.02, STALL_MIN_S + 0.1) and not is_stall(0.02, STALL_MIN_S)
    assert is_stall(0.5, 0.5 + 0.5 * STALL_ITL_FACTOR + 0.1) and not is_stall(0.5, 0.5 * STALL_ITL_FACTOR), (
        "a slow model"
    )
    assert not is_stall(0.1, 3.0, tokens=25), "they come together"
    assert not is_stall(float("inf"), 60.0), "nobody knows yet what is usual"


def test_streams_that_resume_together_are_reported_as_one_stall():
    stalls, one, other = StallDetector(lambda now: 0.01), object(), object()
    stalls.on_output(one, "a", 98.0, 100.0, 1, retracted=False)
    stalls.on_output(other, "b", 98.0, 100.0, 1, retracted=False)
    stalls.on_output(one, "c", 97.5, 100.2, 1, retracted=True)
    assert stalls.over(100.5) == []
    first, second = stalls.over(100.1 + STALL_MERGE_WINDOW_S)
    assert (first.lifecycle, first.rids, first.since, first.until, first.retracted) == (
        one,
        ["a", "c"],
        97.5,
        100.0,
        True,
    )
    assert (second.lifecycle, second.rids) == (other, ["b"])
    assert stalls.over(200.0) == []
