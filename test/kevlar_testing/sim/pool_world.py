"""A simulated group whose ranks are killed between any two writes to their persistent KV pools.

The page hashes are the real `kv.persistent.page_hashes`. The scheduler is a simplified model: it overlaps forward
passes as SGLang's overlap scheduler and pipeline parallelism do, shares prefixes, evicts, retracts and aborts. A
token's KV is a hash of all tokens up to it, so the correct content of every hashed page is known.
"""

from __future__ import annotations

import random
import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import Any

import numpy as np

from kevlar_testing.sim.faults import Faults
from sglang_kevlar.kv.persistent import page_hashes
from sglang_kevlar.kv.persistent.page_hashes import PageHashTable, Written
from sglang_kevlar.kv.persistent.page_paths import Path

page_hashes._PAGES_PER_CHECKSUM = 4
page_hashes._FILTER_BITS = 6
STEPS = 12
_MEMORY = 1 << 12
_LONGEST = 14


class Wrong(AssertionError):
    """A successor would use the KV of other tokens, or two ranks would restore different pages."""


class Killed(BaseException):
    """The rank was killed."""


def kv(namespace: bytes, tokens: tuple[int, ...]) -> int:
    return hash((namespace, tokens)) & (2**64 - 1) | 1


class Memory:
    """The memory of one rank. The rank crashes after `kill_after` moments, with some words of its last write
    missing."""

    def __init__(self) -> None:
        self.words = np.zeros(_MEMORY // 8, np.uint64)
        self._end = 0
        self._moments = 0
        self._before = self.words.copy()

    def open(self) -> None:
        self._end = 0

    def take(self, size: int, _what: str) -> memoryview:
        begin, self._end = self._end, self._end + -(-size // 8) * 8
        return memoryview(self.words).cast("B")[begin : begin + size]

    def kill_after(self, moments: int) -> None:
        self._moments = moments
        self._before[:] = self.words

    def moment(self, chance: random.Random) -> None:
        """A point between two writes at which the rank may be killed."""
        self._moments -= 1
        if self._moments == 0:
            lost = np.array([chance.random() < 0.5 for _ in range(len(self.words))]) if chance.random() < 0.5 else False
            self.words[lost & (self.words != self._before)] = self._before[lost & (self.words != self._before)]
            raise Killed
        if self._moments == 1:
            self._before[:] = self.words

    def between_lines(self, chance: random.Random, write: Callable[..., None], *arguments: Any) -> None:
        """Call a method of `PageHashTable`, with a `moment` before each of its lines."""

        def trace(frame: FrameType, event: str, _: Any) -> Any:
            if frame.f_code.co_filename != page_hashes.__file__:
                return None
            if event == "line" and frame.f_code.co_name in ("allocate", "begin", "keep", "_keep"):
                self.moment(chance)
            return trace

        sys.settrace(trace)
        try:
            write(*arguments)
        finally:
            sys.settrace(None)


class Sequence:
    """A request. ``slots`` has one for each position."""

    def __init__(self, namespace: bytes, prompt: tuple[int, ...], length: int) -> None:
        self.namespace, self.tokens, self.length = namespace, prompt, length
        self.slots: list[int] = []
        self.held: list[int] = []


class Rank:
    """A rank during one epoch."""

    def __init__(self, memory: Memory, pages: int, page: int, namespaces: list[bytes], chance: random.Random) -> None:
        self._memory, self._page, self._chance, self._namespaces = memory, page, chance, namespaces
        self.kv = np.frombuffer(memory.take(pages * page * 8, "kv"), np.uint64)
        self.table = PageHashTable(memory.take, pages, page)
        self._pages = pages
        #: page of each cached prefix, and how many requests use it
        self._cached: dict[tuple[bytes, tuple[int, ...]], int] = {}
        self._users: dict[int, int] = {}
        self._free: list[int] = []
        self._running: list[Sequence] = []

    def before_agreement(self) -> None: ...

    def after_agreement(self) -> None: ...

    def after_kill(self) -> None: ...

    def take_over(self, paths: list[Path]) -> None:
        for path in paths:
            tokens = tuple(self.table.tokens_of(path.pages).tolist())
            for count, found in enumerate(path.pages.tolist(), 1):
                self._cached[path.namespace, tokens[: count * self._page]] = found
        used = {*self._cached.values()}  # two pages may hold the same KV
        self._users = dict.fromkeys(used, 0)
        self._free = [page for page in range(1, self._pages) if page not in used]

    # -- the scheduler

    def run(self, steps: int, behind: int) -> None:
        """The result of a forward pass is processed once ``behind`` later passes have begun."""
        begun: deque[Callable[[], None]] = deque()
        for _ in range(steps):
            begun.append(self._begin_pass())
            if len(begun) > behind:
                begun.popleft()()

    def _begin_pass(self) -> Callable[[], None]:
        """Allocate slots. The forward pass and the processing of its result run after the next pass has begun."""
        if self._running and self._chance.random() < 0.15:
            self._drop(self._chance.choice(self._running), again=self._chance.random() < 0.7)
        if len(self._running) < 3 and self._chance.random() < 0.7:
            prompt = tuple(self._chance.randrange(2) for _ in range(self._chance.randrange(1, _LONGEST // 2)))
            self._running.append(
                Sequence(self._chance.choice(self._namespaces), prompt, self._chance.randrange(7, _LONGEST))
            )
        batch = [(each, *span) for each in list(self._running) if (span := self._extend(each)) is not None]
        written = [
            (slot, kv(s.namespace, s.tokens[: n + 1])) for s, b, e in batch for n, slot in enumerate(s.slots[b:e], b)
        ]
        wait = self._launch(written)

        def end_pass() -> None:
            allocations = wait()
            self._hash_pages([(s, b, e) for s, b, e in batch if s in self._running and len(s.slots) >= e], allocations)
            for sequence, _, end in batch:
                if sequence in self._running and len(sequence.slots) == end == len(sequence.tokens):
                    if end >= sequence.length:
                        self._drop(sequence, again=False)
                    else:
                        sequence.tokens += (self._chance.randrange(2),)

        return end_pass

    def _launch(self, written: list[tuple[int, int]]) -> Callable[[], Any]:
        """A pass writes these values to the slots. Returns a function that waits for its end, for `_hash_pages`."""
        allocations = self.table.allocations

        def compute() -> int:
            for slot, value in written:
                self.kv[slot] = value
                self._memory.moment(self._chance)
            return allocations

        return compute

    def _hash_pages(self, batch: list[tuple[Sequence, int, int]], allocations: Any) -> None:
        written = []
        for sequence, begin, end in batch:
            first, last = begin // self._page, end // self._page
            if first == last:
                continue
            slots = self._slots_of(sequence, allocations)
            pages = np.array(slots[first * self._page : last * self._page : self._page]) // self._page
            before: bytes | None = sequence.namespace
            if first:
                before = self._hash_of(slots[first * self._page - 1] // self._page, allocations)
            if before is not None:
                tokens = np.array(sequence.tokens[first * self._page : last * self._page]).reshape(-1, self._page)
                written.append(Written(before, pages, tokens))
        self._keep(written, allocations)

    def _slots_of(self, sequence: Sequence, _allocations: Any) -> list[int]:
        return sequence.slots

    def _hash_of(self, page: int, _allocations: Any) -> bytes | None:
        return self.table.hash_of(page)

    def _keep(self, written: list[Written], allocations: Any) -> None:
        for sequence in written:
            self._memory.between_lines(self._chance, self.table.keep, sequence, allocations)

    # -- slots

    def _extend(self, sequence: Sequence) -> tuple[int, int] | None:
        """Allocate slots for all tokens without one. Returns their positions; None if the pool is full or none is
        needed."""
        if not sequence.slots:
            while (n := len(sequence.slots) + self._page) < len(sequence.tokens):
                page = self._cached.get((sequence.namespace, sequence.tokens[:n]))
                if page is None:
                    break
                self._users[page] += 1
                sequence.held.append(page)
                sequence.slots += range(page * self._page, (page + 1) * self._page)
        begin, end = len(sequence.slots), len(sequence.tokens)
        if begin == end:
            return None
        needed = -(-end // self._page) - -(-begin // self._page)
        pages = self._allocate(needed)
        if pages is None:
            return None
        for position in range(begin, end):
            fresh = position % self._page == 0
            sequence.slots.append(pages.pop(0) * self._page if fresh else sequence.slots[-1] + 1)
        self._give_out(np.array(sequence.slots[begin:end]))
        return begin, end

    def _give_out(self, slots: np.ndarray) -> None:
        self._memory.between_lines(self._chance, self.table.allocate, slots // self._page)

    def _allocate(self, count: int) -> list[int] | None:
        while len(self._free) < count:
            unused = [key for key, page in self._cached.items() if not self._users[page]]
            if not unused:
                return None
            self._free.append(self._forget(max(unused, key=lambda key: len(key[1]))))
        given, self._free = self._free[:count], self._free[count:]
        return given

    def _forget(self, key: tuple[bytes, tuple[int, ...]]) -> int:
        page = self._cached.pop(key)
        del self._users[page]
        return page

    def _drop(self, sequence: Sequence, again: bool) -> None:
        """End the request and cache its full pages, or, with ``again``, retract it so that it restarts."""
        whole = len(sequence.slots) // self._page if not again and len(sequence.slots) == len(sequence.tokens) else 0
        for number in range(-(-len(sequence.slots) // self._page)):
            page = sequence.slots[number * self._page] // self._page
            key = (sequence.namespace, sequence.tokens[: (number + 1) * self._page])
            if page in sequence.held:
                self._users[page] -= 1
            elif number < whole and key not in self._cached:
                self._cached[key], self._users[page] = page, 0
            else:
                self._free.append(page)
        sequence.slots, sequence.held = [], []
        if not again:
            self._running.remove(sequence)


class PoolWorld:
    """A group of two ranks, or of two stages, epoch after epoch."""

    rank: type[Rank] = Rank

    def __init__(self, seed: int, only: frozenset[str] | None = None) -> None:
        self.faults = Faults(seed, only)
        self.chance = self.faults.random
        self.page = self.chance.choice([1, 2, 4])
        self.pages = self.chance.randrange(8, 40) // self.page + 4
        self.namespaces = [bytes([number]) * page_hashes.HASH_BYTES for number in (1, 2)]
        self.memories = [Memory(), Memory()]
        #: the number of restored pages
        self.kept = 0

    def epoch(self) -> None:
        """The successors restore what is there. Then both ranks run in lockstep, until each crashes at its own
        moment."""
        seed, moments = self.chance.random(), self.chance.randrange(1, self.chance.choice([30, 200]))
        behind = self.chance.choice([1, 2, 3])
        tables = self._open()
        agreed = [[*rank.table.paths(self.namespaces)] for rank in tables]
        self._judge(tables, agreed)
        for rank, memory, paths in zip(tables, self.memories, agreed, strict=True):
            rank.take_over(paths)
            memory.kill_after(max(1, moments + self.chance.choice([0, 0, self.chance.randrange(-30, 30)])))
            rank._chance = random.Random(seed)
            try:
                rank.run(STEPS * 8, behind)
            except Killed:
                self.faults.counts["kill"] += 1
                rank.after_kill()

    def _open(self) -> list[Rank]:
        ranks = []
        for memory in self.memories:
            memory.open()
            ranks.append(self.rank(memory, self.pages, self.page, self.namespaces, self.chance))
        for rank in ranks:
            rank.before_agreement()
        agree([rank.table for rank in ranks])
        for rank in ranks:
            rank.after_agreement()
        return ranks

    def _judge(self, ranks: list[Rank], agreed: list[list[Path]]) -> None:
        one, other = ([(path.namespace, path.pages.tolist()) for path in paths] for paths in agreed)
        if one != other:
            raise Wrong(f"the ranks' trees differ: {one} and {other}")
        for rank, paths in zip(ranks, agreed, strict=True):
            for path in paths:
                tokens = tuple(rank.table.tokens_of(path.pages).tolist())
                slots = (path.pages[:, None] * self.page + np.arange(self.page)).reshape(-1).tolist()
                for position, slot in enumerate(slots, 1):
                    if int(rank.kv[slot]) != kv(path.namespace, tokens[:position]):
                        raise Wrong(f"slot {slot} has not the KV of {tokens[:position]}")
            self.kept += len({page for path in paths for page in path.pages.tolist()})


class _Asked(Exception):
    """A rank waits in a collective for the other ranks' values."""


def agree(tables: list[PageHashTable]) -> None:
    """`PageHashTable.agree` on all ranks, which write after the last collective. Repeating it is faster than
    threads."""
    answers: list[np.ndarray] = []

    def least(known: Iterator[np.ndarray], said: list[np.ndarray], mine: np.ndarray) -> np.ndarray:
        for answer in known:
            return answer
        said.append(mine)
        raise _Asked

    while True:
        said: list[np.ndarray] = []
        for table in tables:
            with suppress(_Asked):
                table.agree(partial(least, iter(answers), said))
        if not said:
            return
        answers.append(np.minimum.reduce(said))


def simulate(seed: int, only: frozenset[str] | None = None, steps: int = STEPS) -> PoolWorld:
    world = PoolWorld(seed, only)
    for _ in range(steps):
        world.epoch()
    return world
