"""The page hash table, which records the content of each page of a KV pool. It lives in the persistent memory.

A page gets a hash once all of its KV is written. The hash covers the page's tokens and the hash of the previous page,
its parent. So equal hashes mean equal KV, and the hashes form a radix tree. `kv.common.keys` derives block keys in
the same way.

The order of writes keeps every hash valid whenever the rank crashes. An allocation clears the hashes of its pages, then
a forward pass writes KV. After the pass, the tokens and the parent hash are written, and the page's hash last.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from sglang_kevlar.kv.common.keys import KEY_BYTES, key_of, keys_behind
from sglang_kevlar.kv.persistent.page_paths import PagePaths, Runs

HASH_BYTES = KEY_BYTES
_HASH = np.dtype((np.void, HASH_BYTES))
#: A search first filters pages by this many bits of their hashes. With fewer bits, a search for 100,000 hashes would
#: filter out nothing.
_FILTER_BITS = 22
#: the filter handles this many pages at a time
_FILTER_CHUNK_PAGES = 1 << 16
#: a large odd number, whose multiples look random
_MIXER = np.uint64(0x9E3779B97F4A7C15)
#: ranks compare their tables by one checksum for this many pages
_PAGES_PER_CHECKSUM = 1 << 12


def rows_of(tokens: np.ndarray, page: int, ahead: int) -> np.ndarray:
    """The tokens that each page's hash covers: the page's own, and the next ``ahead`` tokens.

    Returns int64 (pages, tokens), for as many complete pages as ``tokens`` fills.
    """
    width = page + ahead
    if len(tokens) < width:
        return np.empty((0, width), np.int64)
    return np.lib.stride_tricks.sliding_window_view(tokens, width)[::page]


def hashes_behind(before: bytes, tokens: np.ndarray) -> list[bytes]:
    """The hashes of the pages that follow parent hash ``before``. ``tokens`` is in the format of `rows_of`."""
    return keys_behind(before, tokens.tobytes(), tokens.shape[1] * tokens.itemsize)


class Written(NamedTuple):
    """Consecutive pages of one sequence that a forward pass has completed."""

    #: parent hash of the first page: that of the previous page, or of the namespace
    before: bytes
    pages: np.ndarray
    #: in the format of `rows_of`
    tokens: np.ndarray
    #: index of the page with the hash ``before``; 0 if unknown
    page_before: int = 0


class PageHashTable:
    def __init__(self, take: Callable[[int, str], Any], pages: int, page_tokens: int, ahead: int = 0) -> None:
        """``take(size, name)`` maps a piece of persistent memory. For ``ahead`` see `rows_of`."""

        def array(what: str, kind: type, *shape: int) -> np.ndarray:
            size = int(np.prod(shape)) * np.dtype(kind).itemsize
            return np.frombuffer(take(size, what), kind, int(np.prod(shape))).reshape(shape)

        #: two words of 64 bits each; the first one is 0 if the page has no hash
        self._hashes = array("names", np.uint64, pages, 2)
        self._before = array("names before", np.uint64, pages, 2)
        self._tokens = array("tokens", np.int64, pages, page_tokens + ahead)
        #: Index of the parent page when this page was hashed. The parent may have been reallocated since.
        self._page_before = array("pages before", np.int32, pages)
        # Views with one element per page, which numpy indexes in a third of the time.
        self._first, self._second = self._hashes.T
        self._whole_before, self._rows = map(_elements, (self._before, self._tokens))
        self._page_tokens = page_tokens
        #: the number of each page's latest allocation, as far as this table knows
        self.allocated = array("allocations", np.uint64, pages)
        self.allocations = int(self.allocated.max(initial=0))

    def __len__(self) -> int:
        """How many pages have a hash."""
        return int(np.count_nonzero(self._hashes[:, 0]))

    def clear(self) -> None:
        self._hashes[:, 0] = 0

    def forget(self, pages: np.ndarray) -> None:
        self._hashes[pages, 0] = 0

    def allocate(self, pages: np.ndarray) -> None:
        """Record a new allocation of these pages, and clear their hashes before they are overwritten."""
        self._first[pages] = 0
        self.allocations += 1
        self.allocated[pages] = self.allocations

    def begin(self, pages: np.ndarray, allocations: np.ndarray) -> None:
        """Like `allocate`, for pages that a forward pass may have written to already."""
        self._first[pages] = 0
        self.allocated[pages] = allocations

    def compare(self, given_out: np.ndarray) -> None:
        """Clear the hashes of reallocated pages. ``given_out`` has each page's allocation stamp from the device."""
        self.forget(np.flatnonzero(self.allocated != given_out))

    def have_hashes(self, pages: np.ndarray) -> np.ndarray:
        return self._first[pages] != 0

    def hash_of(self, page: int) -> bytes | None:
        return None if self._hashes[page, 0] == 0 else self._hashes[page].tobytes()

    def keep(self, written: Written, allocations: int) -> None:
        """Hash the pages of a completed forward pass, which began when the allocation count was ``allocations``.

        Pages that were reallocated since then get no hash, because a later pass writes to them.
        """
        hashes = hashes_behind(written.before, written.tokens)
        before, tokens = _joined([written.before, *hashes[:-1]]), _elements(written.tokens)
        pages_before = np.append(written.page_before, written.pages[:-1])
        self._store_unless_reallocated(allocations, written.pages, pages_before, tokens, before, _joined(hashes))

    def keep_next(
        self,
        before: Sequence[bytes],
        pages_before: np.ndarray,
        pages: np.ndarray,
        tokens: Sequence[bytes],
        allocations: int,
    ) -> list[bytes]:
        """Like `keep`, for one new page after each of ``pages_before``, which have the hashes ``before``.

        ``tokens`` has the int64 tokens of each page. Returns the new hashes.
        """
        hashes = [key_of(parent + own) for parent, own in zip(before, tokens, strict=True)]
        rows = np.frombuffer(b"".join(tokens), self._rows.dtype)
        self._store_unless_reallocated(allocations, pages, pages_before, rows, _joined(before), _joined(hashes))
        return hashes

    def _store_unless_reallocated(self, allocations: int, *written: np.ndarray) -> None:
        """Like `_keep`, but skips pages that were reallocated after allocation number ``allocations``."""
        ours = self.allocated[written[0]] <= allocations
        if np.count_nonzero(ours) < len(ours):
            written = tuple(each[ours] for each in written)
        self._keep(*written)

    def _keep(
        self, pages: np.ndarray, pages_before: np.ndarray, tokens: np.ndarray, before: np.ndarray, hashes: np.ndarray
    ) -> None:
        """Each argument has one element per page. The word that marks a hash as valid is written last."""
        self._page_before[pages] = pages_before
        self._rows[pages] = tokens
        self._whole_before[pages] = before
        words = hashes.view(np.uint64)
        self._second[pages] = words[1::2]
        self._first[pages] = words[::2]

    def _search(self, hashes: np.ndarray) -> np.ndarray:
        """The page for each hash, or -1. ``hashes`` must have no duplicates."""
        order = np.argsort(hashes[:, 0])
        wanted = hashes[order, 0]
        near = _candidates(self._hashes, hashes)
        there = self._hashes[near, 0]
        at = np.minimum(np.searchsorted(wanted, there), len(wanted) - 1)
        hits = np.flatnonzero(wanted[at] == there)
        pages = np.full(len(hashes), -1)
        pages[order[at[hits]]] = near[hits]
        return pages

    def begun(self, hashes: Sequence[bytes]) -> np.ndarray:
        """For each hash, whether it is the parent of a hashed page."""
        words = words_of(hashes)
        near = _candidates(self._before, words)
        return np.isin(words[:, 0], self._before[near[self._hashes[near, 0] != 0], 0])

    def agree(self, least: Callable[[np.ndarray], np.ndarray]) -> None:
        """Clear each hash on which the ranks disagree. ``least`` is an all-reduce (minimum) over int64 arrays."""
        # Ranks differ only in what their last passes wrote, so most pages are compared by checksums over ranges.
        count = len(self.allocated)
        words = self._first ^ self.allocated * _MIXER ^ self._page_before.astype(np.uint64)
        words *= np.arange(1, 2 * count, 2, dtype=np.uint64)
        sums = np.add.reduceat(words, np.arange(0, count, _PAGES_PER_CHECKSUM))
        pages = np.flatnonzero(np.repeat(~same_everywhere(sums, least), _PAGES_PER_CHECKSUM)[:count])
        same = same_everywhere(self._hashes[pages], least).all(axis=1)
        # Decisions based on these numbers, such as the eviction order, must be the same on all ranks.
        allocated = least(self.allocated[pages].view(np.int64)).view(np.uint64)
        self.allocations = -int(least(np.array([-self.allocations]))[0])
        self.allocated[pages] = allocated
        # A page may have been hashed twice, after different parents with the same KV, but only once on some rank.
        self._page_before[pages] = least(self._page_before[pages].astype(np.int64))
        self._hashes[pages[~same], 0] = 0

    def tokens_of(self, pages: np.ndarray) -> np.ndarray:
        """The tokens of consecutive pages, plus the lookahead tokens of the last page."""
        rows = self._tokens[pages]
        own, ahead = rows[:, : self._page_tokens], rows[-1, self._page_tokens :]
        return np.append(own, ahead) if len(ahead) else own.reshape(-1)

    def age(self, page: int) -> tuple[int, int]:
        """A sort key: pages that were allocated earlier come first."""
        return int(self.allocated[page]), page

    def paths(self, namespaces: Sequence[bytes]) -> PagePaths:
        """All paths in the namespaces with these hashes. Pages that have lost an ancestor are in no path.

        KV that was computed twice is in two paths.
        """
        there, at = self._first != 0, self._page_before.copy()
        pages = np.flatnonzero(there)
        # With "clip", numpy takes half as long.
        first, second = (self._hashes.take(at, axis=0, mode="clip") != self._before).T
        moved = np.flatnonzero(there & (first | second))
        before = self._before[moved]
        _, some, same = np.unique(before[:, 0], return_index=True, return_inverse=True)
        found = self._search(before[some])[same]
        at[moved] = np.where((self._hashes[found] == before).all(axis=1), found, -1)
        at = at[pages]
        runs = Runs(pages, np.where(at < 0, -1, np.cumsum(there, dtype=np.int32)[at] - 1))
        begins: dict[bytes, list[int]] = {}
        for head in runs.heads[np.isin(self._before[pages[runs.heads], 0], words_of(namespaces)[:, 0])].tolist():
            begins.setdefault(self._before[pages[head]].tobytes(), []).append(head)
        return PagePaths(runs, {namespace: begins.get(namespace, []) for namespace in namespaces}, self._tokens)


def same_everywhere(words: np.ndarray, least: Callable[[np.ndarray], np.ndarray]) -> np.ndarray:
    """For each of the 64-bit ``words``, whether all ranks agree on it. ``least``: see `PageHashTable.agree`."""
    mine = words.view(np.int64)
    # If two ranks differ, one of them lacks the minimum and the other lacks the maximum.
    return (least(mine) == mine) & (least(~mine) == ~mine)


def _candidates(table: np.ndarray, hashes: np.ndarray) -> np.ndarray:
    """The rows of ``table`` that may match one of these hashes.

    Almost no page of a large pool matches, and a filter on a few bits shows that much faster than a search.
    """
    possible = np.zeros(1 << _FILTER_BITS, bool)
    possible[_filter_bits(hashes)] = True
    # In chunks that fit into the CPU cache.
    return np.concatenate(
        [
            begin + np.flatnonzero(possible.take(_filter_bits(table[begin : begin + _FILTER_CHUNK_PAGES]), mode="clip"))
            for begin in range(0, len(table), _FILTER_CHUNK_PAGES)
        ]
    )


def _elements(rows: np.ndarray) -> np.ndarray:
    """Each row as one element."""
    rows = np.ascontiguousarray(rows)
    return rows.view(np.dtype((np.void, rows.shape[1] * rows.itemsize)))[:, 0]


def _joined(hashes: Sequence[bytes]) -> np.ndarray:
    return np.frombuffer(b"".join(hashes), _HASH)


def _filter_bits(hashes: np.ndarray) -> np.ndarray:
    """The first `_FILTER_BITS` of each hash, as a number."""
    return hashes.view(np.uint32)[:, 0] & np.uint32((1 << _FILTER_BITS) - 1)


def words_of(hashes: Sequence[bytes]) -> np.ndarray:
    """Convert hashes to the table's format, uint64 (hashes, 2)."""
    return np.frombuffer(b"".join(hashes), np.uint64).reshape(-1, 2)
