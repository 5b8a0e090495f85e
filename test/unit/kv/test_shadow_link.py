"""The sender's link state: parcels never overlap in the window, and the target's keys are tracked."""

from __future__ import annotations

import sys
import threading
from collections import deque

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sglang_kevlar.kv.replication.link_state import MIN_SATURATED_S, SPEED_MEMORY_S, LinkSpeed, ShadowLink
from sglang_kevlar.kv.replication.protocol import ShadowCounters
from sglang_kevlar.kv.replication.status import summary


@given(st.integers(1, 40), st.lists(st.integers(-3, 40), max_size=60))
@settings(max_examples=100, deadline=None)
def test_parcels_in_flight_never_overlap(size: int, steps: list[int]):
    """A positive step sends a parcel of that size; any other acknowledges the oldest parcel."""
    link = ShadowLink(size)
    #: offset, size, number, and the start of its reservation, including any padding at the end of the window
    flying: deque[tuple[int, int, int, int]] = deque()
    for number, step in enumerate(steps):
        if step <= 0:
            if flying:
                link.acknowledge(flying.popleft()[2], [])
            continue
        if step > size:
            with pytest.raises(AssertionError):
                link.send(step, 1, number, 0.0)
            continue
        offset = link.send(step, 1, number, 0.0)
        if offset is None:
            # Refused only for lack of space: the free space is fragmented or too short.
            begin, last = flying[0][3], flying[-1][0] + flying[-1][1]
            free = [(last, size), (0, begin)] if begin < last else [(last, begin)]
            assert all(end - start < step for start, end in free)
            continue
        assert offset >= 0 and offset + step <= size
        assert all(offset + step <= other or other + length <= offset for other, length, *_ in flying)
        assert flying or offset == 0, "all of an empty window is one piece"
        before = flying[-1][0] + flying[-1][1] if flying else 0
        flying.append((offset, step, number, offset if offset else before % size))
    assert link.used >= sum(length for _, length, *_ in flying)
    assert link.used <= size
    while flying:
        link.acknowledge(flying.popleft()[2], [])
    assert link.used == 0
    assert link.send(size, 1, len(steps), 0.0) is not None, "the whole window is free again"


def test_missing_returns_the_first_key_that_the_target_lacks():
    link = ShadowLink(8)
    keys = [b"a", b"b", b"c", b"d"]
    assert link.missing(keys, 0) == 0
    link.known.update(keys[:3])
    assert [link.missing(keys, start) for start in range(5)] == [3, 3, 3, 3, 4]
    assert link.missing(keys[:2], 0) == 2
    assert link.missing([], 0) == 0
    link.acknowledge(-1, [b"b", b"never sent"])
    assert [link.missing(keys, start) for start in range(3)] == [1, 1, 3]


def test_scheduler_can_read_tokens_in_flight_while_the_sender_modifies_them():
    link = ShadowLink(1000)
    errors = []
    stop = threading.Event()

    def ask() -> None:
        try:
            while not stop.is_set():
                assert link.in_flight_tokens >= 0
        except Exception as error:
            errors.append(error)

    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    asking = threading.Thread(target=ask)
    asking.start()
    try:
        for sequence in range(20000):
            link.send(10, 1, sequence, 0.0)
            if sequence % 50 == 49:
                link.acknowledge(sequence - 25, [])
    finally:
        stop.set()
        asking.join()
        sys.setswitchinterval(before)
    assert not errors


def test_speed_counts_only_the_time_in_which_kv_waits_for_the_link():
    speed = LinkSpeed()
    for second in range(10):
        speed.on_acknowledged(second, second, is_saturated=False)
    speed.on_acknowledged(10, 10.0, is_saturated=True)
    speed.on_acknowledged(20, 10.0 + MIN_SATURATED_S / 2, is_saturated=True)
    assert speed.blocks_per_s == 0
    speed.on_acknowledged(40, 10.0 + 1.5 * MIN_SATURATED_S, is_saturated=False)
    speed.on_acknowledged(41, 1000.0, is_saturated=False)
    assert speed.blocks_per_s == pytest.approx(20 / MIN_SATURATED_S)


def test_speed_follows_a_link_that_becomes_slower():
    speed, total, span = LinkSpeed(), 0, 10 * int(SPEED_MEMORY_S)
    for second in range(2 * span):
        total += 1000 if second < span else 100
        speed.on_acknowledged(total, second, is_saturated=True)
    assert speed.blocks_per_s == pytest.approx(100, rel=0.01)


@pytest.mark.parametrize(("speeds", "slowest"), [((0, 0, 0), None), ((0, 300, 200), 200)])
def test_status_has_the_speed_of_the_slowest_link_and_says_whether_it_is_the_limit(speeds, slowest):
    ranks = [ShadowCounters(linked=True, link_bytes_per_s=speed, link_limited=speed == 200) for speed in speeds]
    status = summary(ranks, len(ranks))
    assert (status["link_bytes_per_s"], status["link_limited"]) == (slowest, slowest is not None)
