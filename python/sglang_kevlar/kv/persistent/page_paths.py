"""Pages that follow each other, as they lie in the table of a KV pool (`kv.persistent.page_hashes`)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

import numpy as np

#: a large odd number, whose multiples look drawn
_SCATTER = np.uint32(0x9E3779B1)
#: so many pages has a run that was cut, on average
_RUN_PAGES = 128


class Path(NamedTuple):
    """Pages that follow each other, from the first one of a context on."""

    #: its hash
    namespace: bytes
    #: Many paths may begin with the same pages, so they are put together when they are needed.
    runs: list[np.ndarray]

    @property
    def pages(self) -> np.ndarray:
        return np.concatenate(self.runs)


class PagePaths:
    """A path to each leaf of the radix tree that the hashes make."""

    def __init__(self, runs: Runs, begins: Mapping[bytes, list[int]], tokens: np.ndarray) -> None:
        """``begins``: for the hash of each namespace the runs that follow it. ``tokens``: of each page of the pool."""
        self._runs = runs
        self._begins = begins
        self._tokens = tokens

    def __iter__(self) -> Iterator[Path]:
        for namespace, heads in self._begins.items():
            todo = [(head, 0) for head in heads]
            path: list[np.ndarray] = []
            while todo:
                head, depth = todo.pop()
                del path[depth:]
                while True:
                    path.append(self._runs.pages(head))
                    after = self._runs.after(head)
                    if not after:
                        break
                    todo += [(other, len(path)) for other in after[1:]]
                    head = after[0]
                yield Path(namespace, [*path])

    def pages_behind(self, namespace: bytes) -> np.ndarray:
        """All that follow it."""
        todo, runs = [*self._begins.get(namespace, [])], [np.empty(0, np.int64)]
        while todo:
            head = todo.pop()
            runs.append(self._runs.pages(head))
            todo += self._runs.after(head)
        return np.concatenate(runs)

    def along(self, namespace: bytes, tokens: np.ndarray) -> np.ndarray:
        """The pages that hold the longest beginning of these ``tokens`` (as `page_hashes.rows_of` makes them)."""
        longest, best = 0, [np.empty(0, np.int64)]
        todo: list[tuple[list[int], int, list[np.ndarray]]] = [(self._begins.get(namespace, []), 0, [])]
        while todo:
            heads, begin, path = todo.pop()
            if begin > longest:
                longest, best = begin, path
            if not heads or begin == len(tokens):
                continue
            fits = (self._tokens[self._runs.first_pages(heads)] == tokens[begin]).all(axis=1)
            for number in np.flatnonzero(fits).tolist():
                run = self._runs.pages(heads[number])
                pages = run[: len(tokens) - begin]
                same = (self._tokens[pages] == tokens[begin : begin + len(pages)]).all(axis=1)
                end = len(pages) if same.all() else int(same.argmin())
                after = self._runs.after(heads[number]) if end == len(run) else []
                todo.append((after, begin + end, [*path, pages[:end]]))
        return np.concatenate(best)


class Runs:
    """Pages that follow each other, in runs: each page of one but the last has a single successor.

    A pool has up to millions of pages and few places where contexts part. So what is done for each page is done by
    numpy, for all runs at the same time. Long ones are cut at random, so that this takes few steps.
    """

    def __init__(self, pages: np.ndarray, before: np.ndarray) -> None:
        """``before``: for each of ``pages`` the index of the one before it, or -1."""
        count = len(before)
        followers = np.bincount(before[before >= 0], minlength=count)
        cut = np.arange(count, dtype=np.uint32) * _SCATTER < np.uint32((1 << 32) // _RUN_PAGES)
        begins = (before < 0) | (followers.take(before, mode="clip") > 1) | cut
        self._all = pages
        #: the index of the first page of each run
        self.heads = np.flatnonzero(begins)
        inner = np.flatnonzero(~begins)
        after = np.full(count, -1, np.int32)
        after[before[inner]] = inner
        #: for each step: the next page of each run, and the number of that run
        steps: list[tuple[np.ndarray, np.ndarray]] = [(self.heads, np.arange(len(self.heads)))]
        while len(steps[-1][0]):
            at, run = steps[-1]
            at = after[at]
            goes_on = at >= 0
            steps.append((at[goes_on], run[goes_on]))
        at, run = map(np.concatenate, zip(*steps, strict=True))
        lengths = np.bincount(run, minlength=len(self.heads))
        ends = np.cumsum(lengths)
        begin = ends - lengths
        order = np.empty(count, np.int64)
        order[begin[run] + np.repeat(np.arange(len(steps)), [len(at) for at, _ in steps])] = at
        #: those of one run behind those of the other
        self._pages = pages.take(order, mode="clip")
        heads = self.heads.tolist()
        self._spans = dict(zip(heads, zip(begin.tolist(), ends.tolist(), strict=True), strict=True))
        run_of = dict(zip(order[ends - 1].tolist(), heads, strict=True))  # by its last page
        self._after: dict[int, list[int]] = {}
        parted = self.heads[before[self.heads] >= 0]
        for follower, page in zip(parted.tolist(), before[parted].tolist(), strict=True):
            self._after.setdefault(run_of[page], []).append(follower)

    def pages(self, head: int) -> np.ndarray:
        """Those of the run that begins with this one."""
        begin, end = self._spans[head]
        return self._pages[begin:end]

    def first_pages(self, heads: list[int]) -> np.ndarray:
        """Those of these runs."""
        first: np.ndarray = self._all[heads]
        return first

    def after(self, head: int) -> list[int]:
        """The first pages of the runs behind this one."""
        return self._after.get(head, [])
