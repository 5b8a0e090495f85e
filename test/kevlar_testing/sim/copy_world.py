"""A simulated rank whose KV cache is copied while it runs: reader and writer interleave line by line.

The copying is done by `kv.persistent.reader`. The rank is that of `pool_world`.
"""

from __future__ import annotations

import random
import sys
import threading
from types import FrameType
from typing import Any

import numpy as np

from kevlar_testing.sim.faults import Faults
from kevlar_testing.sim.pool_world import Killed, Memory, Rank, Wrong, kv
from sglang_kevlar.kv.persistent import page_hashes
from sglang_kevlar.kv.persistent import reader as reading
from sglang_kevlar.kv.persistent.page_hashes import hashes_behind, words_of
from sglang_kevlar.kv.persistent.reader import PoolReader

STEPS = 60
NAMESPACES = [bytes([number]) * page_hashes.HASH_BYTES for number in (1, 2)]
#: lines that read what the other rank writes
_READING = {
    page_hashes.__file__: {"find", "_search", "hashes_along", "proof", "written"},
    reading.__file__: {"copy", "_copy_pages"},
}


class _Turns:
    """Two threads, only one of which runs at a time."""

    def __init__(self) -> None:
        self._mine, self._theirs = threading.Semaphore(0), threading.Semaphore(0)

    def other(self) -> None:
        """Called by the first thread: let the second thread run until it yields."""
        self._theirs.release()
        self._mine.acquire()

    def back(self) -> None:
        self._mine.release()
        self._theirs.acquire()


class CopyWorld:
    def __init__(self, seed: int, only: frozenset[str] | None = None) -> None:
        self.faults = Faults(seed, only)
        self.chance = self.faults.random
        self.page = self.chance.choice([1, 2, 4])
        pages = self.chance.randrange(8, 24) // self.page + 4
        self._turns = _Turns()
        #: how many interleaving points (`Memory.moment`) the rank passes before it yields to the reader
        self._moments = 0
        self._over = False
        memory = Memory()
        memory.moment = self._moment  # type: ignore[method-assign]
        self._rank = Rank(memory, pages, self.page, NAMESPACES, random.Random(seed))
        self._rank.take_over([])
        self._own = np.zeros(pages * self.page, np.uint64)
        self._reader = PoolReader.__new__(PoolReader)
        self._reader._page = self.page
        self._reader.refresh = lambda: self._rank.table  # type: ignore[method-assign]
        self._reader._kv = [self._rank.kv.view(np.uint8).reshape(-1, 8 * self.page)]
        self.copied = self.hashed = 0

    # -- the rank

    def _run(self) -> None:
        self._turns._theirs.acquire()
        try:
            self._rank.run(sys.maxsize, behind=1)  # one call: passes pending when `run` returns never finish
        except Killed:
            pass
        finally:
            self._over = True
            self._turns._mine.release()

    def _moment(self, _: random.Random) -> None:
        self._moments -= 1
        if self._moments <= 0:
            self._turns.back()
        if self._over:
            raise Killed

    def _let_it_run(self, moments: int) -> None:
        if self._over:
            raise RuntimeError("the thread of the rank has ended by an error")
        self._moments = moments
        self._turns.other()

    # -- the group that copies

    def _trace_reads(self, frame: FrameType, event: str, _: Any) -> Any:
        reading = _READING.get(frame.f_code.co_filename, ())
        if frame.f_code.co_name not in reading:
            return None
        if event == "line" and self.chance.random() < 0.3:
            self._let_it_run(self.chance.choice([1, 2, 5, 40]))
        return self._trace_reads

    def step(self) -> None:
        """Copy the KV of a cached or running sequence of the rank, as far as its pages are hashed."""
        self._let_it_run(self.chance.randrange(1, 60))
        known = [(sequence.namespace, sequence.tokens) for sequence in self._rank._running] + [*self._rank._cached]
        if not known:
            return
        namespace, tokens = self.chance.choice(known)
        whole = len(tokens) // self.page
        if not whole:
            return
        rows = np.array(tokens[: whole * self.page]).reshape(whole, self.page)
        wanted = words_of(hashes_behind(namespace, rows))
        _, others = self.chance.choice([known[0], (namespace, tokens)])
        others = np.array(others[: len(others) // self.page * self.page]).reshape(-1, self.page)
        there = self._rank.table.find(words_of(hashes_behind(namespace, others)))[:whole]
        sys.settrace(self._trace_reads)
        try:
            hashed = self._rank.table.hashes_along(namespace, there, rows[: len(there)])
        finally:
            sys.settrace(None)
        if (hashed != wanted[: len(hashed)]).any():
            raise Wrong(f"these are not the hashes of {tokens}")
        self.hashed += len(hashed)
        self._copy(namespace, tokens, wanted)

    def _copy(self, namespace: bytes, tokens: Any, hashes: np.ndarray, hint: np.ndarray | None = None) -> None:
        """Copy the pages with these hashes, and check their KV. ``hint``: where the pages were a moment ago."""
        pages = np.array(self.chance.sample(range(len(self._own) // self.page), len(hashes)))
        there = len(self._rank.table.find(hashes))  # now
        sys.settrace(self._trace_reads)
        try:
            copied = self._reader.copy(hashes, [self._own.view(np.uint8).reshape(-1, 8)], pages, hint)
        finally:
            sys.settrace(None)
        self.copied += copied
        self.faults.counts["written meanwhile"] += there > copied
        for number, page in enumerate(pages[:copied].tolist()):
            for position in range(self.page):
                until = number * self.page + position + 1
                if int(self._own[page * self.page + position]) != kv(namespace, tokens[:until]):
                    raise Wrong(f"what was copied is not the KV of {tokens[:until]}")

    def run(self, steps: int) -> None:
        thread = threading.Thread(target=self._run)
        thread.start()
        try:
            for _ in range(steps):
                self.step()
        finally:
            if not self._over:
                self._over = True
                self._turns.other()
            thread.join()


class RequestCopyWorld(CopyWorld):
    """The reader takes the pages of a running request from the request table, which may be stale by then."""

    def step(self) -> None:
        self._let_it_run(self.chance.randrange(1, 60))
        running = [request for request in self._rank._running if len(request.slots) >= 2 * self.page]
        if not running:
            return
        request = self.chance.choice(running)
        namespace, count = request.namespace, len(request.slots) // self.page
        tokens = request.tokens[: count * self.page]
        there = np.array(request.slots[: count * self.page : self.page], np.int64) // self.page
        sys.settrace(self._trace_reads)
        try:
            hashes = self._rank.table.hashes_along(namespace, there, np.array(tokens).reshape(count, self.page))
        finally:
            sys.settrace(None)
        if len(hashes):
            self._copy(namespace, tokens, hashes, there[: len(hashes)])


def simulate_request_copies(seed: int) -> RequestCopyWorld:
    world = RequestCopyWorld(seed)
    world.run(STEPS)
    return world


def simulate(seed: int, only: frozenset[str] | None = None, steps: int = STEPS) -> CopyWorld:
    world = CopyWorld(seed, only)
    world.run(steps)
    return world
