"""Frontends behind one DNS name come and go, lookups lag and fail, and a group follows the live frontends."""

from __future__ import annotations

import random

import pytest

from sglang_kevlar.cluster.sessions.found_addresses import LOOKUP_INTERVAL_S, STALE_ADDRESS_TTL_S, FoundAddresses

MOST = 6
NAMES = ["other:1", "frontends:1"]


class World:
    def __init__(self, seed: int) -> None:
        self.chance = random.Random(seed)
        self.now = 0.0
        self.live: set[str] = set()
        #: The result of a lookup, which lags behind.
        self.known: set[str] = set()
        self.found = FoundAddresses(NAMES, MOST)
        self.connected: set[str] = set()

    def frontends_change(self) -> None:
        for _ in range(self.chance.randrange(3)):
            if self.live and (len(self.live) == MOST or self.chance.random() < 0.5):
                self.live.remove(self.chance.choice(sorted(self.live)))
            else:
                self.live.add(f"10.0.0.{self.chance.randrange(1, 40)}:1")
        if self.chance.random() < 0.7:
            self.known = {*self.live}

    def look_up(self) -> None:
        self.now += LOOKUP_INTERVAL_S
        fails = self.chance.random() < 0.2
        self.found.found("frontends:1", [] if fails else self.known, self.now)
        before = self.connected & self.live
        dialled = self.found.dialled(before, self.now)
        assert before <= {*dialled}, "a frontend that lives was left"
        assert len(dialled) <= MOST and dialled == sorted(dialled, key=self.found.order)
        self.connected = {*dialled} & self.live


@pytest.mark.parametrize("seed", range(50))
def test_group_follows_the_live_frontends(seed: int) -> None:
    w = World(seed)
    for _ in range(w.chance.randrange(100)):
        w.frontends_change()
        w.look_up()
    w.known = {*w.live}
    ends = w.now + 2 * STALE_ADDRESS_TTL_S + 10 * LOOKUP_INTERVAL_S
    while w.now < ends:
        w.look_up()
    assert w.connected == w.live
    w.found.found("frontends:1", w.live, w.now)
    assert {*w.found.dialled(w.connected, w.now)} == w.live, "what is gone is dialled no more"


def test_frontends_are_ordered_by_name_and_then_by_address() -> None:
    found = FoundAddresses(["b:1", "a:1"], 16)
    found.found("a:1", ["10.0.0.9:1", "10.0.0.10:1", "9.0.0.1:1"], 0.0)
    found.found("b:1", ["[fd00::1]:1", "10.0.0.10:1"], 0.0)
    assert found.dialled([], 0.0) == ["10.0.0.10:1", "[fd00::1]:1", "9.0.0.1:1", "10.0.0.9:1"]
