"""Reads the KV pool of a peer rank, which may still be running and may overwrite any page at any moment."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from sglang_kevlar.kv.persistent.memory import Description, PoolView
from sglang_kevlar.kv.persistent.page_hashes import HASH_BYTES, PageHashTable
from sglang_kevlar.kv.persistent.request_table import PAGES, WORDS, RequestTable

#: bytes copied from each buffer of a pool at a time, so that they stay in the CPU cache
_STEP_BYTES = 1 << 20
#: runs of at least this many pages that are contiguous in both pools are copied as slices
_RUN_PAGES = 16
#: how many of the peer's requests are checked for a matching context
_MAX_CANDIDATES = 8


class PoolReader:
    """A reader for the pool of one peer rank."""

    def __init__(self, path: str, own: Description | None, page: int, ahead: int) -> None:
        """For ``own`` see `PoolView`. ``page`` and ``ahead`` must match the peer's (`page_hashes.rows_of`)."""
        self.view = PoolView(path, own)
        self._page, self._ahead = page, ahead
        self._pieces: object = None
        self._hashes: PageHashTable | None = None
        #: the pages of the peer's requests
        self.requests: RequestTable | None = None
        #: for each buffer of the pool, one row of bytes per page
        self._kv: list[np.ndarray] = []

    def refresh(self) -> PageHashTable | None:
        """Refresh the view, and return the peer's page hash table. None if nothing can be copied now."""
        if not self.view.refresh():
            self._pieces = self._hashes = self.requests = None  # drop the references, so that the memory can be freed
            self._kv = []
        elif self._pieces is not self.view.pieces:
            pieces = self._pieces = self.view.pieces
            count = len(pieces["names"]) // HASH_BYTES
            self._hashes = PageHashTable(lambda size, what: pieces[what], count, self._page, self._ahead)
            self.requests = RequestTable(pieces[WORDS], pieces[PAGES]) if WORDS in pieces else None
            self._kv = list(map(self._by_page, self.view.kv))
        return self._hashes

    def has(self, page_hash: bytes) -> bool:
        hashes = self.refresh()
        return hashes is not None and hashes.has(page_hash)

    def count(self, hashes: np.ndarray) -> int:
        """How many of these consecutive pages the peer has, counted from the first."""
        table = self.refresh()
        return 0 if table is None else len(table.find(hashes))

    def of_request(self, namespace: bytes, tokens: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Find a context's pages and their hashes through the peer's request table.

        ``namespace`` is a namespace hash, and ``tokens`` is in the format of `rows_of`. This fast path neither computes
        nor searches hashes, which would take most of the time until a migrated request resumes.
        """
        table = self.refresh()
        none = np.empty(0, np.int64), np.empty((0, 2), np.uint64)
        if table is None or self.requests is None or not len(tokens):
            return none
        places, counts, last = self.requests.last_pages(len(tokens))
        candidates = np.flatnonzero((table.written(last)[1] == tokens[counts - 1]).all(axis=1))
        best = none
        for at in candidates[np.argsort(-counts[candidates], kind="stable")][:_MAX_CANDIDATES].tolist():
            count = int(counts[at])
            if count <= len(best[0]):
                break
            pages = self.requests.pages(int(places[at]), 0, count)
            hashes = table.hashes_along(namespace, pages, tokens[:count])
            if len(hashes) > len(best[0]):
                best = pages[: len(hashes)], hashes
        return best

    def copy(self, hashes: np.ndarray, pool: Sequence[Any], pages: np.ndarray, there: np.ndarray | None = None) -> int:
        """Copy the KV with these hashes into ``pages`` of ``pool``.

        Returns how many leading pages were copied intact: the peer may reuse a page before or during the copy.

        ``pool`` may omit the last KV buffers, which have no rows for these pages. ``there`` is a hint for where the
        pages are in the peer's pool.
        """
        table = self.refresh()
        if table is None:
            return 0
        if there is None or (table.proof(there)[:, :2] != hashes[: len(there)]).any():
            there = table.find(hashes)
        proof = table.proof(there)
        self._copy_pages(pool, pages[: len(there)], there)
        if self.refresh() is not table:
            return 0
        valid = (proof[:, :2] == hashes[: len(there)]).all(axis=1)
        valid &= (proof == table.proof(there)).all(axis=1)
        wrong = np.flatnonzero(~valid)
        return int(wrong[0]) if len(wrong) else len(there)

    def _copy_pages(self, pool: Sequence[Any], pages: np.ndarray, there: np.ndarray) -> None:
        """Copy the peer's pages ``there`` to the local ``pages``."""
        kv = list(zip(map(self._by_page, pool), self._kv[: len(pool)], strict=True))
        max_pages = max(1, _STEP_BYTES // max(to.shape[1] for to, _ in kv))
        ranges = _copy_ranges(pages, there, max_pages)
        for to, source in kv:
            for here, other in ranges:
                if isinstance(here, slice) and not isinstance(other, slice):
                    source.take(other, 0, to[here], "clip")  # fancy indexing would make an extra copy
                else:
                    to[here] = source[other]

    def _by_page(self, rows: np.ndarray) -> np.ndarray:
        whole = len(rows) // self._page
        return rows[: whole * self._page].reshape(whole, -1)


def _copy_ranges(
    pages: np.ndarray, there: np.ndarray, max_pages: int
) -> list[tuple[slice | np.ndarray, slice | np.ndarray]]:
    """Split a copy into pairs of local and remote indices, using slices where the pages are contiguous.

    A slice copies several times as fast as the same number of scattered pages. ``max_pages`` limits the scattered pages
    in one pair.
    """
    ends = np.flatnonzero((np.diff(pages) != 1) | (np.diff(there) != 1)) + 1
    begins, ends = np.append(0, ends), np.append(ends, len(there))
    long = ends - begins >= _RUN_PAGES
    ranges: list[tuple[slice | np.ndarray, slice | np.ndarray]] = [
        (slice(pages[begin], pages[begin] + end - begin), slice(there[begin], there[begin] + end - begin))
        for begin, end in zip(begins[long].tolist(), ends[long].tolist(), strict=True)
    ]
    single = np.flatnonzero(~np.repeat(long, ends - begins))
    for begin in range(0, len(single), max_pages):
        batch = single[begin : begin + max_pages]
        here = pages[batch]
        in_a_row = here[-1] - here[0] == len(here) - 1 and (np.diff(here) == 1).all()
        ranges.append((slice(here[0], here[-1] + 1) if in_a_row else here, there[batch]))
    return ranges
