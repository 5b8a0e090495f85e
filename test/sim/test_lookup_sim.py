"""Frontends behind one DNS name come and go, answers lag or are empty, and a group follows the live frontends."""

from __future__ import annotations

import random

import pytest

from sglang_kevlar.cluster.sessions.found_addresses import FoundAddresses

MOST = 6


class World:
    def __init__(self, seed: int) -> None:
        self.chance = random.Random(seed)
        self.live: set[str] = set()
        #: The result of a lookup, which lags behind.
        self.known: set[str] = set()
        self.found = FoundAddresses(MOST)
        self.connected: set[str] = set()

    def frontends_change(self) -> None:
        for _ in range(self.chance.randrange(3)):
            if self.live and (len(self.live) == MOST or self.chance.random() < 0.5):
                self.live.remove(self.chance.choice(sorted(self.live)))
            else:
                self.live.add(f"10.0.0.{self.chance.randrange(1, 40)}:1")
        if self.chance.random() < 0.7:
            self.known = {*self.live}

    def look_up(self, is_gone: bool = False) -> None:
        before = self.connected & self.live
        dialled = self.found.dialled([[], [] if is_gone else self.known], before)
        assert before <= {*dialled}, "a frontend that lives was left"
        assert len(dialled) <= MOST and dialled == sorted(dialled, key=self.found.order)
        self.connected = {*dialled} & self.live


@pytest.mark.parametrize("seed", range(50))
def test_group_follows_the_live_frontends(seed: int) -> None:
    w = World(seed)
    for _ in range(w.chance.randrange(100)):
        w.frontends_change()
        w.look_up(is_gone=w.chance.random() < 0.2)
    w.known = {*w.live}
    w.look_up()
    assert w.connected == w.live
    assert {*w.found.dialled([[], w.live], w.connected)} == w.live, "what is gone is dialled no more"


def test_frontends_are_ordered_by_name_and_then_by_address() -> None:
    answers = [["[fd00::1]:1", "10.0.0.10:1"], ["10.0.0.9:1", "10.0.0.10:1", "9.0.0.1:1"]]
    assert FoundAddresses().dialled(answers, []) == ["10.0.0.10:1", "[fd00::1]:1", "9.0.0.1:1", "10.0.0.9:1"]
