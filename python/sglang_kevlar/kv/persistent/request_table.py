"""The request table, which lists the pages of each request. It lives in the persistent memory.

Its readers are the groups that take over a request. The table is only a hint: readers validate pages by their hashes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

#: finished requests that keep their entry
FINISHED_ENTRIES = 256
# Piece names, which are part of the memory's format.
WORDS, PAGES = "requests", "pages of requests"
#: One word per request packs its number and its page count.
_NUMBER_SHIFT = 28
_COUNT_MASK = (1 << _NUMBER_SHIFT) - 1


class Request(NamedTuple):
    #: increases with each new request
    number: int
    pages: int


def request_of(word: int) -> Request:
    return Request(word >> _NUMBER_SHIFT, word & _COUNT_MASK)


class RequestTable:
    """The reader's side. Each request has an entry, which is reused some time after the request finishes."""

    def __init__(self, words: Any, pages: Any) -> None:
        """``words`` and ``pages`` are the memory of the pieces `WORDS` and `PAGES`."""
        #: the word of each entry (0 if unused)
        self._words = np.frombuffer(words, np.uint64)
        self._pages = np.frombuffer(pages, np.uint32).reshape(len(self._words), -1)

    def words(self) -> np.ndarray:
        """A snapshot of all entries' words; decode them with `request_of`."""
        return self._words.copy()

    def pages(self, entry: int, first: int, last: int) -> np.ndarray:
        return self._pages[entry, first:last].astype(np.int64)

    def last_pages(self, most: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """For all requests with pages: the entry, the page count capped at ``most``, and the last counted page."""
        words = self.words()
        entries = np.flatnonzero(words)
        counts = np.minimum(words[entries] & np.uint64(_COUNT_MASK), most).astype(np.int64)
        entries, counts = entries[counts > 0], counts[counts > 0]
        return entries, counts, self._pages[entries, counts - 1].astype(np.int64)


class RequestTableWriter(RequestTable):
    """The writer's side, used by the rank that runs the requests."""

    def __init__(self, take: Callable[[int, str], Any], running: int, pages: int, page: int) -> None:
        """``take(size, name)`` maps a piece of persistent memory.

        ``running`` is the maximum number of running requests, ``pages`` the maximum pages per request, and ``page`` the
        page size in tokens.
        """
        entries = running + FINISHED_ENTRIES
        super().__init__(take(8 * entries, WORDS), take(4 * entries * pages, PAGES))
        self._page = page
        self._places: dict[str, int] = {}
        #: entries whose pages the radix tree may have replaced with duplicates since they were recorded
        self._moving: set[int] = set()
        self._scan_entries()  # the requests that a predecessor has left count as finished

    def _scan_entries(self) -> None:
        used = [entry for entry in np.argsort(self._words).tolist() if self._words[entry]]
        self._ended = deque(used)
        # Popped from the end, lowest entry first, so that no more memory is touched than needed.
        self._unused = sorted(set(range(len(self._pages))) - set(used), reverse=True)
        self._last = request_of(int(self._words.max())).number

    def clear(self) -> None:
        """Drop all entries, because the page hashes were cleared."""
        self._words[:] = 0
        self._places.clear()
        self._moving.clear()
        self._scan_entries()

    def note(self, request: str, slots: np.ndarray, pages: int, moving: bool) -> None:
        """Record that the request's first ``pages`` pages are hashed. ``slots`` are those of all its tokens.

        ``moving``: once this pass is processed, the radix tree may replace pages with another request's equal pages.
        """
        entry = self._places.get(request)
        if entry is None:
            entry = self._places[request] = (
                self._ended.popleft() if len(self._ended) >= FINISHED_ENTRIES else self._unused.pop()
            )
            self._words[entry] = 0
            self._last += 1
            number, noted = self._last, 0
        else:
            number, noted = request_of(self._words.item(entry))
        if entry in self._moving:
            self._moving.discard(entry)
            noted = 0
        if moving:
            self._moving.add(entry)
        self._pages[entry, noted:pages] = slots[noted * self._page : pages * self._page : self._page] // self._page
        self._words[entry] = number << _NUMBER_SHIFT | pages

    def note_next(self, requests: Sequence[str], pages: np.ndarray, counts: np.ndarray) -> list[int]:
        """Append one hashed page to each request, which then has ``counts`` pages.

        Returns the indices of the requests that were skipped because earlier pages are missing. They need `note`.
        """
        entries = np.array([self._places.get(request, -1) for request in requests])
        words = self._words[entries]
        known = (entries >= 0) & ((words & np.uint64(_COUNT_MASK)) == (counts - 1).astype(np.uint64))
        if self._moving:
            known &= np.array([entry not in self._moving for entry in entries.tolist()])
        entries = entries[known]
        self._pages[entries, counts[known] - 1] = pages[known]
        self._words[entries] = words[known] + np.uint64(1)
        return (~known).nonzero()[0].tolist()

    def end(self, request: str) -> None:
        """The request has finished or was retracted, so its entry may be reused."""
        entry = self._places.pop(request, None)
        if entry is not None:
            self._moving.discard(entry)
            self._ended.append(entry)
