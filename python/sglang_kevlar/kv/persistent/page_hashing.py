"""Hashes pages once the forward pass that filled them has completed."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from sglang_kevlar.kv.common.request_context import is_found_by_tokens, tokens_of
from sglang_kevlar.kv.persistent.namespaces import Namespace, NamespaceTable
from sglang_kevlar.kv.persistent.page_hashes import PageHashTable, Written, hashes_behind, rows_of

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req


class EndedPass(NamedTuple):
    #: name of the weights
    content: str
    #: whether all KV in the pool was computed with these weights
    unmixed: bool
    #: the allocation count when the pass began
    allocations: int


@dataclass(slots=True)
class Hashed:
    """The hashed prefix of a running request's pages."""

    #: name of the weights
    content: str
    pages: int = 0
    #: the last hashed page, and its hash
    page: int = 0
    last: bytes = b""

    def add(self, pages: int, page: int, last: bytes) -> None:
        """Extend the prefix by ``pages`` pages, ending with ``page``, whose hash is ``last``."""
        self.pages, self.page, self.last = self.pages + pages, page, last


def still_holds_kv(req: Req) -> bool:
    """Whether the request still holds its KV slots after a forward pass."""
    return not req.finished() and not req.is_retracted and bool(req.kv.holds_kv)


class PageHasher:
    """Hashes the pages of one rank's pool. A request's progress is in its attribute ``kevlar_hashed``."""

    def __init__(self, hashes: PageHashTable, namespaces: NamespaceTable, page: int, ahead: int) -> None:
        """``page`` is the page size in tokens. For ``ahead`` see `page_hashes.rows_of`."""
        self._hashes = hashes
        self._namespaces = namespaces
        self._page = page
        self._ahead = ahead

    def hash_context(self, ended: EndedPass, req: Req, pages: np.ndarray, cached: int, new: Sequence[int] = ()) -> None:
        """Hash a request's pages after a prefill, or a chunk of one.

        ``pages`` are all its full pages, of which the first ``cached`` were cache hits. For ``new`` see `hash_behind`.
        """
        req.__dict__.pop("kevlar_hashed", None)
        if not is_found_by_tokens(req):
            return
        namespace = self._namespaces.add(Namespace(ended.content, req.extra_key, req.cache_salt))
        if namespace is None:
            return
        # Pages loaded from HiCache's host tier have no hashes yet.
        missing = np.flatnonzero(~self._hashes.have_hashes(pages))
        first = int(missing[0]) if len(missing) else len(pages)
        if cached and not ended.unmixed:
            # The cached prefix may have been computed with other weights.
            tokens = np.array(tokens_of(req, 0, cached * self._page + self._ahead))
            expected = hashes_behind(namespace, rows_of(tokens, self._page, self._ahead))
            if first < cached or self._hashes.hash_of(pages[cached - 1]) != expected[-1]:
                return
        req.kevlar_hashed = Hashed(ended.content)
        if first:
            req.kevlar_hashed.add(first, int(pages[first - 1]), self._hashes.hash_of(pages[first - 1]) or b"")
        self.hash_behind(ended, req, pages[first:], new)

    def hash_behind(self, ended: EndedPass, req: Req, pages: np.ndarray, new: Sequence[int]) -> None:
        """Hash the full ``pages`` that follow the request's hashed prefix.

        ``new`` are tokens of this pass that were not appended to the request yet.
        """
        hashed: Hashed = req.kevlar_hashed
        before = self._parent_hash(req, hashed)
        if not len(pages) or before is None:
            return
        first, count = hashed.pages * self._page, len(pages) * self._page + self._ahead
        tokens = tokens_of(req, first, first + count)
        tokens.extend(new[: count - len(tokens)])
        rows = rows_of(np.array(tokens), self._page, self._ahead)
        self._hashes.forget(pages)
        self._hashes.keep(Written(before, pages, rows, hashed.page), ended.allocations)
        hashed.add(len(pages), int(pages[-1]), self._hashes.hash_of(pages[-1]) or b"")

    def hash_next_pages(self, ended: EndedPass, reqs: Sequence[Req], pages: np.ndarray) -> None:
        """Hash the pages that a decode step has completed. The step wrote one token per request into ``pages``.

        This is batched, because calling `hash_behind` for each request after every decode step would be too slow.
        """
        filled, at, before, tokens = [], [], [], []
        for number, req in enumerate(reqs):
            hashed: Hashed | None = req.__dict__.get("kevlar_hashed")
            if hashed is None or hashed.content != ended.content:
                continue  # KV that new weights compute after older KV belongs to neither version
            first, end = hashed.pages * self._page, len(req.origin_input_ids) + len(req.output_ids)
            if end != first + self._page or not still_holds_kv(req) or (last := self._parent_hash(req, hashed)) is None:
                continue
            filled.append(req)
            at.append(number)
            before.append(last)
            tokens.append(tokens_of(req, first, end).tobytes())
        if filled:
            pages, parents = pages[at], np.array([req.kevlar_hashed.page for req in filled])
            found = self._hashes.keep_next(before, parents, pages, tokens, ended.allocations)
            for req, page, last in zip(filled, pages.tolist(), found, strict=True):
                req.kevlar_hashed.add(1, page, last)

    def _parent_hash(self, req: Req, hashed: Hashed) -> bytes | None:
        """The parent hash for the request's next page. None if it is lost, or if the namespace table is full.

        Compaction may have dropped a namespace that had no page yet, so the first page adds the namespace again.
        """
        if hashed.pages:
            return hashed.last or None
        return self._namespaces.add(Namespace(hashed.content, req.extra_key, req.cache_salt))
