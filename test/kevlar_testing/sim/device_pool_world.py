"""`pool_world` for ranks on a GPU, which lags behind the host and stops independently of it.

The device executes launched work in order, one write at a time. It may keep running for a while after the host crashes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from kevlar_testing.sim.pool_world import STEPS, Memory, PoolWorld, Rank, Sequence
from sglang_kevlar.kv.persistent.page_hashes import Written


class _Told(NamedTuple):
    """What the device copies to the host when a pass begins."""

    #: the allocation number of the first slot of each page
    numbers: np.ndarray
    #: the slots of each request
    slots: dict[int, list[int]]


class DeviceRank(Rank):
    """Does what `kv.persistent.device_pool` does."""

    def __init__(self, memory: Memory, pages: int, page: int, *rest: Any) -> None:
        super().__init__(memory, pages, page, *rest)
        #: for each slot, the number of its latest allocation
        self.numbers = np.frombuffer(memory.take(pages * page * 8, "numbers"), np.uint64)
        self._given_out = int(self.numbers.max())
        #: writes that were launched and have not run: an array, a slot and a value
        self._stream: deque[tuple[np.ndarray, int, int]] = deque()
        self._launched = self._ran = 0
        #: The allocation numbers once all launched work has run. The product reads them on the device.
        self._later = self.numbers.copy()

    # -- the device

    def _put(self, array: np.ndarray, slot: int, value: int) -> None:
        self._stream.append((array, slot, value))
        self._launched += 1

    def _run_device(self, until: int) -> None:
        while self._ran < until:
            array, slot, value = self._stream[0]
            array[slot] = value
            self._memory.moment(self._chance)  # if the kill tears this write, the device may redo it afterwards
            self._stream.popleft()
            self._ran += 1

    def after_kill(self) -> None:
        for _ in range(self._chance.randrange(len(self._stream) + 1)):
            array, slot, value = self._stream.popleft()
            array[slot] = value

    # -- the host

    def before_agreement(self) -> None:
        self.table.compare(self.numbers[:: self._page])

    def after_agreement(self) -> None:
        self.numbers[:: self._page] = self._later[:: self._page] = self.table.allocated

    def _give_out(self, slots: np.ndarray) -> None:
        self._given_out += 1
        for slot in slots.tolist():
            self._put(self.numbers, slot, self._given_out)
        self._later[slots] = self._given_out

    def _launch(self, written: list[tuple[int, int]]) -> Callable[[], Any]:
        for slot, value in written:
            self._put(self.kv, slot, value)
        told = _Told(self._later[:: self._page].copy(), {id(each): list(each.slots) for each in self._running})
        end = self._launched
        # The device may run ahead of what the host waits for.
        self._run_device(self._ran + self._chance.randrange(len(self._stream) + 1))

        def wait() -> _Told:
            self._run_device(end)
            return told

        return wait

    def _slots_of(self, sequence: Sequence, told: _Told) -> list[int]:
        return told.slots[id(sequence)]

    def _hash_of(self, page: int, told: _Told) -> bytes | None:
        return self.table.hash_of(page) if self.table.allocated[page] == told.numbers[page] else None

    def _keep(self, written: list[Written], told: _Told) -> None:
        for sequence in written:
            self._memory.between_lines(self._chance, self.table.begin, sequence.pages, told.numbers[sequence.pages])
            self._memory.between_lines(self._chance, self.table.keep, sequence, 2**62)


class DevicePoolWorld(PoolWorld):
    rank = DeviceRank


def simulate(seed: int, only: frozenset[str] | None = None, steps: int = STEPS) -> PoolWorld:
    world = DevicePoolWorld(seed, only)
    for _ in range(steps):
        world.epoch()
    return world
