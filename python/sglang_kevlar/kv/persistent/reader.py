"""Reads the KV pool of another rank, which may live, and may write to any page at any moment."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from sglang_kevlar.kv.persistent.memory import Description, PoolView
from sglang_kevlar.kv.persistent.page_hashes import HASH_BYTES, PageHashTable
from sglang_kevlar.kv.persistent.request_table import PAGES, WORDS, RequestTable

#: bytes that are copied from each piece of a pool in one go, so that they stay in the processor's cache
_STEP_BYTES = 1 << 20
#: so many pages that lie one behind the other in both pools are copied in one go
_RUN_PAGES = 16
#: how many requests that may have a context are looked at
_ALIKE = 8


class PoolReader:
    """The pool of one other rank."""

    def __init__(self, path: str, own: Description | None, page: int, ahead: int) -> None:
        """``own``: as for `PoolView`. ``page``, ``ahead``: as that rank hashes its pages."""
        self.view = PoolView(path, own)
        self._page, self._ahead = page, ahead
        self._pieces: object = None
        self._hashes: PageHashTable | None = None
        #: which pages the requests of that rank have
        self.requests: RequestTable | None = None
        #: a row of bytes for each page in each piece of the pool
        self._kv: list[np.ndarray] = []

    def look(self) -> PageHashTable | None:
        """The hashes of its pages. None if nothing can be copied from there now."""
        if not self.view.look():
            self._pieces = self._hashes = self.requests = None  # their memory is to be given back
            self._kv = []
        elif self._pieces is not self.view.pieces:
            pieces = self._pieces = self.view.pieces
            count = len(pieces["names"]) // HASH_BYTES
            self._hashes = PageHashTable(lambda size, what: pieces[what], count, self._page, self._ahead)
            self.requests = RequestTable(pieces[WORDS], pieces[PAGES]) if WORDS in pieces else None
            self._kv = list(map(self._by_page, self.view.kv))
        return self._hashes

    def has(self, page_hash: bytes) -> bool:
        hashes = self.look()
        return hashes is not None and hashes.has(page_hash)

    def count(self, hashes: np.ndarray) -> int:
        """How many of these pages, which follow each other, are there."""
        table = self.look()
        return 0 if table is None else len(table.find(hashes))

    def of_request(self, namespace: bytes, tokens: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """The pages, with their hashes, that a request of that rank has or had for a context.

        ``namespace``: its hash. ``tokens``: as `rows_of` makes them. No hash is computed or searched for here, which
        would take most of the time until a request that was moved can go on.
        """
        table = self.look()
        none = np.empty(0, np.int64), np.empty((0, 2), np.uint64)
        if table is None or self.requests is None or not len(tokens):
            return none
        places, counts, last = self.requests.last_pages(len(tokens))
        alike = np.flatnonzero((table.written(last)[1] == tokens[counts - 1]).all(axis=1))
        best = none
        for at in alike[np.argsort(-counts[alike], kind="stable")][:_ALIKE].tolist():
            count = int(counts[at])
            if count <= len(best[0]):
                break
            pages = self.requests.pages(int(places[at]), 0, count)
            hashes = table.hashes_along(namespace, pages, tokens[:count])
            if len(hashes) > len(best[0]):
                best = pages[: len(hashes)], hashes
        return best

    def copy(
        self, hashes: np.ndarray, pool: Sequence[Any], pages: np.ndarray | None, there: np.ndarray | None = None
    ) -> int:
        """Copy the KV of the pages with these hashes to our ``pages``, or None for the first ones that ``pool`` has.

        Returns how many of them are whole.

        ``pool`` may lack the last pieces of our KV, which have no rows for these pages. ``there``: where the pages
        probably are.

        The other rank may be using them for something else by now, or begin to do that while they are copied.
        """
        table = self.look()
        if table is None:
            return 0
        if there is None or (table.proof(there)[:, :2] != hashes[: len(there)]).any():
            there = table.find(hashes)
        proof = table.proof(there)
        if pages is None:
            pages = np.arange(len(there))
        unchanged = self._copy_pages(pool, pages[: len(there)], there, proof)
        if self.look() is not table:
            return 0
        right = unchanged & (proof[:, :2] == hashes[: len(there)]).all(axis=1)
        right &= (proof == table.proof(there)).all(axis=1)
        wrong = np.flatnonzero(~right)
        return int(wrong[0]) if len(wrong) else len(there)

    def _copy_pages(
        self, pool: Sequence[Any], pages: np.ndarray, there: np.ndarray, proof: np.ndarray
    ) -> np.ndarray | bool:
        """Copy the pages ``there`` to our ``pages``. ``proof``: that of the pages, from before.

        Returns which of them had not been given out again by then, as far as the memory of the KV tells."""
        kv = list(zip(map(self._by_page, pool), self._kv[: len(pool)], strict=True))
        most = max(1, _STEP_BYTES // max(to.shape[1] for to, _ in kv))
        parts = _parts(pages, there, most)
        for to, source in kv:
            for here, other in parts:
                if isinstance(here, slice) and not isinstance(other, slice):
                    source.take(other, 0, to[here], "clip")  # indexing makes one copy more
                else:
                    to[here] = source[other]
        return True

    def _by_page(self, rows: np.ndarray) -> np.ndarray:
        whole = len(rows) // self._page
        return rows[: whole * self._page].reshape(whole, -1)


def _parts(pages: np.ndarray, there: np.ndarray, most: int) -> list[tuple[slice | np.ndarray, slice | np.ndarray]]:
    """What to copy in one go, as indices here and there: slices where pages lie one behind the other.

    A slice is copied several times as fast as so many single pages. ``most``: single pages in one go.
    """
    ends = np.flatnonzero((np.diff(pages) != 1) | (np.diff(there) != 1)) + 1
    begins, ends = np.append(0, ends), np.append(ends, len(there))
    long = ends - begins >= _RUN_PAGES
    parts: list[tuple[slice | np.ndarray, slice | np.ndarray]] = [
        (slice(pages[begin], pages[begin] + end - begin), slice(there[begin], there[begin] + end - begin))
        for begin, end in zip(begins[long].tolist(), ends[long].tolist(), strict=True)
    ]
    single = np.flatnonzero(~np.repeat(long, ends - begins))
    for begin in range(0, len(single), most):
        part = single[begin : begin + most]
        here = pages[part]
        in_a_row = here[-1] - here[0] == len(here) - 1 and (np.diff(here) == 1).all()
        parts.append((slice(here[0], here[-1] + 1) if in_a_row else here, there[part]))
    return parts
