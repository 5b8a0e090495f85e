"""The table of requests, which says which pages each of them has. It lies in the pool's own memory.

The process that copies KV to another host reads it, and so do groups that take over a request. The table has the
present state, so a reader may come late, be slow, or begin anew. It is a hint: whoever reads pages looks at their
hashes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

#: requests that have ended and still have a place
KEPT = 256
# The purposes of the memory, which are part of its format.
WORDS, PAGES = "requests", "pages of requests"
#: One word says of a request: its number, how many pages it has, and whether it runs.
_NUMBER, _COUNT = 28, 1
_COUNT_BITS = np.uint64((1 << _NUMBER) - (1 << _COUNT))


class Request(NamedTuple):
    #: a request that began later has a greater one
    number: int
    pages: int
    runs: bool


def request_of(word: int) -> Request:
    return Request(word >> _NUMBER, (word & (1 << _NUMBER) - 1) >> _COUNT, bool(word & 1))


class RequestTable:
    """For readers. Each request has a place, which another one gets some time after its end."""

    def __init__(self, words: Any, pages: Any) -> None:
        """The memory of `WORDS` and `PAGES`."""
        #: how often all was forgotten, and then the word of each place; 0 if there was no request
        self._words = np.frombuffer(words, np.uint64)
        self._pages = np.frombuffer(pages, np.uint32).reshape(len(self._words) - 1, -1)

    @property
    def cleared(self) -> int:
        return int(self._words[0])

    def words(self) -> np.ndarray:
        """A copy, for `request_of`."""
        return self._words[1:].copy()

    def steps(self, words: np.ndarray, pages: int) -> np.ndarray:
        """The same ``words`` with each number of pages rounded down to a multiple of ``pages``.

        They change once in so many decode steps.
        """
        counts = (words & _COUNT_BITS) >> np.uint64(_COUNT)
        return words - (counts % np.uint64(pages) << np.uint64(_COUNT))

    def pages(self, place: int, first: int, last: int) -> np.ndarray:
        return self._pages[place, first:last].astype(np.int64)

    def last_pages(self, most: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """The places of all requests, how many pages each has, ``most`` at most, and the last one of these."""
        words = self.words()
        places = np.flatnonzero(words)
        counts = np.minimum((words[places] & np.uint64((1 << _NUMBER) - 1)) >> np.uint64(_COUNT), most).astype(np.int64)
        places, counts = places[counts > 0], counts[counts > 0]
        return places, counts, self._pages[places, counts - 1].astype(np.int64)


class RequestTableWriter(RequestTable):
    """For the rank that runs the requests."""

    def __init__(self, take: Callable[[int, str], Any], running: int, pages: int, page: int) -> None:
        """``take`` gives memory: of so many bytes, for that purpose. ``running``: the most requests at once.
        ``pages``: the most of one. ``page``: tokens of a page."""
        places = running + KEPT
        super().__init__(take(8 * (1 + places), WORDS), take(4 * places * pages, PAGES))
        self._page = page
        self._places: dict[str, int] = {}
        #: places of requests whose pages may have given way to others since they were noted
        self._moving: set[int] = set()
        self._words[1:] &= ~np.uint64(1)  # an earlier rank may have left them, of which none runs
        self._find_places()

    def _find_places(self) -> None:
        used = [place for place in np.argsort(self._words[1:]).tolist() if self._words[1 + place]]
        self._ended = deque(used)
        # Of these, the last one is taken first, so that no more memory is written to than is needed.
        self._unused = sorted(set(range(len(self._pages))) - set(used), reverse=True)
        self._last = request_of(int(self._words[1:].max())).number

    def clear(self) -> None:
        """No page has a hash any more."""
        self._words[1:] = 0
        self._words[0] += 1
        self._places.clear()
        self._moving.clear()
        self._find_places()

    def note(self, request: str, slots: np.ndarray, pages: int, moving: bool) -> None:
        """So many pages of the request have hashes now. ``slots``: of all its tokens.

        ``moving``: pages may give way to equal ones that another request has, once this pass has been processed.
        """
        place = self._places.get(request)
        if place is None:
            place = self._places[request] = self._ended.popleft() if len(self._ended) >= KEPT else self._unused.pop()
            self._words[1 + place] = 0
            self._last += 1
            number, noted = self._last, 0
        else:
            number, noted, _ = request_of(self._words.item(1 + place))
        if place in self._moving:
            self._moving.discard(place)
            noted = 0
        if moving:
            self._moving.add(place)
        self._pages[place, noted:pages] = slots[noted * self._page : pages * self._page : self._page] // self._page
        self._words[1 + place] = number << _NUMBER | pages << _COUNT | 1

    def note_next(self, requests: Sequence[str], pages: np.ndarray, counts: np.ndarray) -> list[int]:
        """Each of these requests has one more page with a hash now, which makes so many.

        Returns which of them were not noted, because pages before that one are missing. They need `note`.
        """
        places = np.array([self._places.get(request, -1) for request in requests])
        words = self._words[1 + places]
        known = (places >= 0) & ((words & _COUNT_BITS) == (counts - 1 << _COUNT).astype(np.uint64))
        if self._moving:
            known &= np.array([place not in self._moving for place in places.tolist()])
        places = places[known]
        self._pages[places, counts[known] - 1] = pages[known]
        self._words[1 + places] = words[known] + np.uint64(1 << _COUNT)
        return (~known).nonzero()[0].tolist()

    def end(self, request: str) -> None:
        """It runs no more, or not for now."""
        place = self._places.pop(request, None)
        if place is not None:
            self._moving.discard(place)
            self._words[1 + place] &= ~np.uint64(1)
            self._ended.append(place)
