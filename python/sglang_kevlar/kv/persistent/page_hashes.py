"""The table of page hashes, which says what each page of a KV pool holds. It lies in the pool's own memory.

A page gets a hash when all of its KV is there. The hash is over the tokens of the page and the hash of the page before.
So equal hashes mean equal KV, and hashes form a radix tree. `kv.replication.keys` makes the keys of blocks in the same
way.

The order of writes keeps a hash true whenever the rank dies. An allocation takes the hashes of its pages away, then a
forward pass writes KV. When the pass has ended, the tokens and the hash of the page before are written, and the hash
last.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Any, NamedTuple

import numpy as np

from sglang_kevlar.kv.persistent.page_paths import PagePaths, Runs
from sglang_kevlar.kv.replication.keys import KEY_BYTES, keys_behind

HASH_BYTES = KEY_BYTES
_HASH = np.dtype((np.void, HASH_BYTES))
#: By so many bits of their hashes, a search leaves most pages out. With fewer bits it would leave out none when it
#: looks for a hundred thousand hashes.
_FEW_BITS = 22
#: so many hashes are compared in one go
_PART = 1 << 16
#: a large odd number, whose multiples look drawn
_MIXER = np.uint64(0x9E3779B97F4A7C15)
#: ranks compare so many pages in one go
_COMPARED = 1 << 12


def rows_of(tokens: np.ndarray, page: int, ahead: int) -> np.ndarray:
    """What the hash of each page covers: its own tokens, and the first ``ahead`` tokens behind them.

    Returns int64 (pages, tokens), for as many pages as there are ``tokens`` for.
    """
    width = page + ahead
    if len(tokens) < width:
        return np.empty((0, width), np.int64)
    return np.lib.stride_tricks.sliding_window_view(tokens, width)[::page]


def hashes_behind(before: bytes, tokens: np.ndarray) -> list[bytes]:
    """The hashes of pages that follow the page ``before``. ``tokens``: as `rows_of` makes them."""
    return keys_behind(before, tokens.tobytes(), tokens.shape[1] * tokens.itemsize)


class Written(NamedTuple):
    """Pages of one sequence of which a forward pass has written the last KV."""

    #: hash of the page before the first one, or of the namespace
    before: bytes
    pages: np.ndarray
    #: as `rows_of` makes them
    tokens: np.ndarray
    #: where the page ``before`` is, if that is known
    page_before: int = 0

    @property
    def pages_before(self) -> np.ndarray:
        """For each page."""
        return np.append(self.page_before, self.pages[:-1])


class PageHashTable:
    def __init__(self, take: Callable[[int, str], Any], pages: int, page_tokens: int, ahead: int = 0) -> None:
        """``take`` gives memory: of so many bytes, for that purpose. ``ahead``: see `rows_of`."""

        def array(what: str, kind: type, *shape: int) -> np.ndarray:
            size = int(np.prod(shape)) * np.dtype(kind).itemsize
            return np.frombuffer(take(size, what), kind, int(np.prod(shape))).reshape(shape)

        # The purposes are part of the format of this memory, and older than the words of this module.
        #: two words of 64 bits each; the first one is 0 if the page has no hash
        self._hashes = array("names", np.uint64, pages, 2)
        self._before = array("names before", np.uint64, pages, 2)
        self._tokens = array("tokens", np.int64, pages, page_tokens + ahead)
        #: Where the page before was when this one got its hash. That one may have been given out again since.
        self._page_before = array("pages before", np.int32, pages)
        # The same again with one element for each page, which numpy finds in a third of the time.
        self._first, self._second = self._hashes.T
        self._whole_before, self._rows = map(_elements, (self._before, self._tokens))
        self._page_tokens = page_tokens
        #: number of the allocation that gave the page out last
        self._allocated = array("allocations", np.uint64, pages)
        self.allocations = int(self._allocated.max(initial=0))

    def __len__(self) -> int:
        """How many pages have a hash."""
        return int(np.count_nonzero(self._hashes[:, 0]))

    def clear(self) -> None:
        self._hashes[:, 0] = 0

    def forget(self, pages: np.ndarray) -> None:
        self._hashes[pages, 0] = 0

    def allocate(self, pages: np.ndarray) -> None:
        """These pages are given out, and will be written to."""
        self._first[pages] = 0
        self.allocations += 1
        self._allocated[pages] = self.allocations

    @property
    def given_out(self) -> np.ndarray:
        """The number of the allocation that gave each page out last, as far as this table knows."""
        return self._allocated

    def begin(self, pages: np.ndarray, allocations: np.ndarray) -> None:
        """As `allocate`, when KV may have been written to the pages already."""
        self._first[pages] = 0
        self._allocated[pages] = allocations

    def compare(self, given_out: np.ndarray) -> None:
        """Forget the hashes of pages that were given out again since: ``given_out`` is what stands beside them."""
        self.forget(np.flatnonzero(self._allocated != given_out))

    def have_hashes(self, pages: np.ndarray) -> np.ndarray:
        result: np.ndarray = self._first[pages] != 0
        return result

    def hash_of(self, page: int) -> bytes | None:
        return None if self._hashes[page, 0] == 0 else self._hashes[page].tobytes()

    def keep(self, written: Written, allocations: int) -> None:
        """The pass has ended that wrote this. It began after so many ``allocations``.

        Pages that were given out again since then get no hash, because a later pass writes to them.
        """
        hashes = hashes_behind(written.before, written.tokens)
        before, tokens = _joined([written.before, *hashes[:-1]]), _elements(written.tokens)
        self._keep_ours(allocations, written.pages, written.pages_before, tokens, before, _joined(hashes))

    def keep_next(
        self,
        before: Sequence[bytes],
        pages_before: np.ndarray,
        pages: np.ndarray,
        tokens: Sequence[bytes],
        allocations: int,
    ) -> list[bytes]:
        """As `keep`, for one page behind each of ``pages_before``, which have the hashes ``before``.

        ``tokens``: int64, of each page. Returns the new hashes.
        """
        hashes = [
            blake2b(behind + own, digest_size=HASH_BYTES).digest() for behind, own in zip(before, tokens, strict=True)
        ]
        rows = np.frombuffer(b"".join(tokens), self._rows.dtype)
        self._keep_ours(allocations, pages, pages_before, rows, _joined(before), _joined(hashes))
        return hashes

    def keep_copies(self, copies: Written, hashes: np.ndarray) -> None:
        """These pages were copied, with all of their KV. ``hashes`` are those that they had there."""
        before = np.concatenate([words_of([copies.before]), hashes[:-1]])
        tokens, before, hashes = map(_elements, (copies.tokens, before, hashes))
        self._keep(copies.pages, copies.pages_before, tokens, before, hashes)

    def _keep_ours(self, allocations: int, *written: np.ndarray) -> None:
        """As `_keep`, but for those pages only that nobody was given since."""
        ours = self._allocated[written[0]] <= allocations
        if np.count_nonzero(ours) < len(ours):
            written = tuple(each[ours] for each in written)
        self._keep(*written)

    def _keep(
        self, pages: np.ndarray, pages_before: np.ndarray, tokens: np.ndarray, before: np.ndarray, hashes: np.ndarray
    ) -> None:
        """Each with one element for each page."""
        self._page_before[pages] = pages_before
        self._rows[pages] = tokens
        self._whole_before[pages] = before
        words = hashes.view(np.uint64)
        self._second[pages] = words[1::2]
        self._first[pages] = words[::2]

    def has(self, page_hash: bytes) -> bool:
        return bool((self._hashes[:, 0] == words_of([page_hash])[0, 0]).any())

    def find(self, hashes: np.ndarray, better: np.ndarray | None = None) -> np.ndarray:
        """The pages with these hashes, up to the first one that no page has. `proof` says whether that is still so.

        Of several pages with one hash it is one that is ``better``.
        """
        pages = self._search(hashes, better)
        missing = np.flatnonzero(pages < 0)
        return pages[: missing[0]] if len(missing) else pages

    def _search(self, hashes: np.ndarray, better: np.ndarray | None = None) -> np.ndarray:
        """The page with each of these hashes, or -1. No hash may be there twice."""
        order = np.argsort(hashes[:, 0])
        wanted = hashes[order, 0]
        near = _near(self._hashes, hashes)
        there = self._hashes[near, 0]
        at = np.minimum(np.searchsorted(wanted, there), len(wanted) - 1)
        hits = np.flatnonzero(wanted[at] == there)
        if better is not None:
            hits = hits[np.argsort(better[near[hits]], kind="stable")]  # the last one counts
        pages = np.full(len(hashes), -1)
        pages[order[at[hits]]] = near[hits]
        return pages

    def begun(self, hashes: Sequence[bytes]) -> np.ndarray:
        """Which of these hashes are those before a page that has a hash."""
        words = words_of(hashes)
        near = _near(self._before, words)
        return np.isin(words[:, 0], self._before[near[self._hashes[near, 0] != 0], 0])

    def proof(self, pages: np.ndarray) -> np.ndarray:
        """If it is the same before and after these pages were read, nobody has written to them meanwhile.

        A page has its hash in the first two columns, and zero in the first of them if it has none.
        """
        # This number is read first: a hash that is seen after it was not there before that allocation.
        allocated = self._allocated[pages]
        return np.column_stack([self._hashes[pages], allocated])

    def written(self, pages: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """For each of these pages the hash of the one before it, and its tokens.

        They belong to the page's own hash if `proof` is the same before and after.
        """
        return self._before[pages], self._tokens[pages]

    def hashes_along(self, before: bytes, pages: np.ndarray, tokens: np.ndarray) -> np.ndarray:
        """The hashes of these pages, as far as each holds its ``tokens`` and follows the one before it.

        ``before``: as in `Written`. ``tokens``: as `rows_of` makes them. Another rank may write to the pages meanwhile.
        """
        proof = self.proof(pages)
        behind, held = self.written(pages)
        right = (behind == np.concatenate([words_of([before]), proof[:-1, :2]])).all(axis=1)
        right &= (proof[:, 0] != 0) & (held == tokens).all(axis=1) & (proof == self.proof(pages)).all(axis=1)
        wrong = np.flatnonzero(~right)
        return proof[: wrong[0] if len(wrong) else None, :2]

    def agree(self, least: Callable[[np.ndarray], np.ndarray]) -> None:
        """Forget hashes that not all ranks have for the same page. ``least``: of int64 arrays, over all ranks."""
        # Ranks differ in what their last passes have written. So nearly all pages are compared by a sum over many.
        count = len(self._allocated)
        words = self._first ^ self._allocated * _MIXER ^ self._page_before.astype(np.uint64)
        words *= np.arange(1, 2 * count, 2, dtype=np.uint64)
        sums = np.add.reduceat(words, np.arange(0, count, _COMPARED))
        pages = np.flatnonzero(np.repeat(~same_everywhere(sums, least), _COMPARED)[:count])
        same = same_everywhere(self._hashes[pages], least).all(axis=1)
        # What follows from these numbers has to be the same for all, such as the order of evictions.
        allocated = least(self._allocated[pages].view(np.int64)).view(np.uint64)
        self.allocations = -int(least(np.array([-self.allocations]))[0])
        self._allocated[pages] = allocated
        # A page may have got its hash twice, behind different pages with the same KV, and on one rank only once.
        self._page_before[pages] = least(self._page_before[pages].astype(np.int64))
        self._hashes[pages[~same], 0] = 0

    def tokens_of(self, pages: np.ndarray) -> np.ndarray:
        """Those of pages that follow each other, and those ahead of the last one."""
        rows = self._tokens[pages]
        own, ahead = rows[:, : self._page_tokens], rows[-1, self._page_tokens :]
        return np.append(own, ahead) if len(ahead) else own.reshape(-1)

    def age(self, page: int) -> tuple[int, int]:
        """Pages that were given out earlier come first."""
        return int(self._allocated[page]), page

    def paths(self, namespaces: Sequence[bytes], better: np.ndarray | None = None) -> PagePaths:
        """All paths in the namespaces with these hashes. Pages whose predecessors are gone are in none.

        KV that was computed twice is in two paths, or only in that with the ``better`` pages: see `find`.
        """
        there, at = self._first != 0, self._page_before.copy()
        pages = np.flatnonzero(there)
        if better is not None:
            pages = pages[np.argsort(~better[pages], kind="stable")]  # the first one counts
            pages = np.sort(pages[np.unique(self._first[pages], return_index=True)[1]])
            there = np.isin(np.arange(len(there)), pages, kind="table")
            at[~there[at]] = 0  # which has no hash
        # With "clip", numpy takes half as long.
        first, second = (self._hashes.take(at, axis=0, mode="clip") != self._before).T
        moved = np.flatnonzero(there & (first | second))
        before = self._before[moved]
        _, some, same = np.unique(before[:, 0], return_index=True, return_inverse=True)
        found = self._search(before[some], there)[same]
        at[moved] = np.where((self._hashes[found] == before).all(axis=1), found, -1)
        at = at[pages]
        runs = Runs(pages, np.where(at < 0, -1, np.cumsum(there, dtype=np.int32)[at] - 1))
        begins: dict[bytes, list[int]] = {}
        for head in runs.heads[np.isin(self._before[pages[runs.heads], 0], words_of(namespaces)[:, 0])].tolist():
            begins.setdefault(self._before[pages[head]].tobytes(), []).append(head)
        return PagePaths(runs, {namespace: begins.get(namespace, []) for namespace in namespaces}, self._tokens)


def same_everywhere(words: np.ndarray, least: Callable[[np.ndarray], np.ndarray]) -> np.ndarray:
    """Which of these numbers all ranks have. ``words``: of 64 bits. ``least``: as for `PageHashTable.agree`."""
    mine = words.view(np.int64)
    # Of two ranks that differ, one does not have the least, and the other one does not have the most.
    same: np.ndarray = (least(mine) == mine) & (least(~mine) == ~mine)
    return same


def _near(table: np.ndarray, hashes: np.ndarray) -> np.ndarray:
    """The rows of ``table`` that may be one of these hashes.

    Nearly all pages of a large pool have other hashes. A few bits tell this in a small part of the time that a search
    takes.
    """
    possible = np.zeros(1 << _FEW_BITS, bool)
    possible[_few_bits(hashes)] = True
    # In parts that stay in the processor's cache.
    return np.concatenate(
        [
            begin + np.flatnonzero(possible.take(_few_bits(table[begin : begin + _PART]), mode="clip"))
            for begin in range(0, len(table), _PART)
        ]
    )


def _elements(rows: np.ndarray) -> np.ndarray:
    """Each row as one element."""
    rows = np.ascontiguousarray(rows)
    return rows.view(np.dtype((np.void, rows.shape[1] * rows.itemsize)))[:, 0]


def _joined(hashes: Sequence[bytes]) -> np.ndarray:
    return np.frombuffer(b"".join(hashes), _HASH)


def _few_bits(hashes: np.ndarray) -> np.ndarray:
    """The first `_FEW_BITS` of each hash, as a number."""
    return hashes.view(np.uint32)[:, 0] & np.uint32((1 << _FEW_BITS) - 1)


def words_of(hashes: Sequence[bytes]) -> np.ndarray:
    """As the table has them: uint64 (hashes, 2)."""
    return np.frombuffer(b"".join(hashes), np.uint64).reshape(-1, 2)
