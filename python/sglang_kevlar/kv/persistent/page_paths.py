"""Reconstructs the paths of the radix tree from a pool's page hash table (`kv.persistent.page_hashes`)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

import numpy as np

#: a large odd number, whose multiples look random
_SCATTER = np.uint32(0x9E3779B1)
#: average length of a run after cutting
_RUN_PAGES = 128


class Path(NamedTuple):
    """The consecutive pages of a context, from its first page on."""

    #: hash of the namespace
    namespace: bytes
    #: Many paths may share a prefix, so the runs are concatenated only on demand.
    runs: list[np.ndarray]

    @property
    def pages(self) -> np.ndarray:
        return np.concatenate(self.runs)


class PagePaths:
    """One path for each leaf of the radix tree that the page hashes form."""

    def __init__(self, runs: Runs, begins: Mapping[bytes, list[int]], tokens: np.ndarray) -> None:
        """``begins`` maps each namespace hash to its root runs. ``tokens`` has the tokens of each page of the pool."""
        self._runs = runs
        self._begins = begins
        self._tokens = tokens

    def __iter__(self) -> Iterator[Path]:
        for namespace, heads in self._begins.items():
            todo = [(head, 0) for head in heads]
            path: list[np.ndarray] = []
            while todo:
                head, depth = todo.pop()
                path[depth:] = [self._runs.pages(head)]
                if after := self._runs.after(head):
                    todo += [(child, len(path)) for child in (*after[1:], after[0])]
                else:
                    yield Path(namespace, [*path])

    def pages_behind(self, namespace: bytes) -> np.ndarray:
        """All pages in the namespace."""
        todo, runs = [*self._begins.get(namespace, [])], [np.empty(0, np.int64)]
        while todo:
            head = todo.pop()
            runs.append(self._runs.pages(head))
            todo += self._runs.after(head)
        return np.concatenate(runs)

    def along(self, namespace: bytes, tokens: np.ndarray) -> np.ndarray:
        """The pages that hold the longest prefix of ``tokens`` (in the format of `page_hashes.rows_of`)."""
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
    """The tree of pages, split into runs: every page of a run except the last has exactly one child.

    A pool has up to millions of pages but few branches. So per-page work is vectorized with numpy, over all runs at
    once. Long runs are cut at pseudo-random pages, so that this takes few steps.
    """

    def __init__(self, pages: np.ndarray, before: np.ndarray) -> None:
        """``before`` has, for each of ``pages``, the index of its parent in ``pages``, or -1."""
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
            continues = at >= 0
            steps.append((at[continues], run[continues]))
        at, run = map(np.concatenate, zip(*steps, strict=True))
        lengths = np.bincount(run, minlength=len(self.heads))
        ends = np.cumsum(lengths)
        begin = ends - lengths
        order = np.empty(count, np.int64)
        order[begin[run] + np.repeat(np.arange(len(steps)), [len(at) for at, _ in steps])] = at
        #: all pages, grouped by run
        self._pages = pages.take(order, mode="clip")
        heads = self.heads.tolist()
        self._spans = dict(zip(heads, zip(begin.tolist(), ends.tolist(), strict=True), strict=True))
        run_of = dict(zip(order[ends - 1].tolist(), heads, strict=True))  # by its last page
        self._after: dict[int, list[int]] = {}
        branches = self.heads[before[self.heads] >= 0]
        for follower, page in zip(branches.tolist(), before[branches].tolist(), strict=True):
            self._after.setdefault(run_of[page], []).append(follower)

    def pages(self, head: int) -> np.ndarray:
        """The pages of the run that starts at ``head``."""
        begin, end = self._spans[head]
        return self._pages[begin:end]

    def first_pages(self, heads: list[int]) -> np.ndarray:
        """The first page of each of these runs."""
        return self._all[heads]

    def after(self, head: int) -> list[int]:
        """The heads of this run's child runs."""
        return self._after.get(head, [])
