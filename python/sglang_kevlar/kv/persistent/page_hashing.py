"""Gives pages their hashes when the forward pass that has filled them has ended."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from sglang_kevlar.kv.persistent.namespaces import Namespace, NamespaceTable
from sglang_kevlar.kv.persistent.page_hashes import PageHashTable, Written, hashes_behind, rows_of
from sglang_kevlar.kv.persistent.request_context import is_found_by_tokens, tokens_of

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req


class EndedPass(NamedTuple):
    #: name of the weights
    content: str
    #: whether all KV in the pool is of these
    unmixed: bool
    #: how many allocations there had been when it began
    allocations: int


@dataclass(slots=True)
class Hashed:
    """Which pages of a running request have hashes: so many, from the first one on."""

    #: name of the weights
    content: str
    pages: int = 0
    #: the last one of these, and its hash
    page: int = 0
    last: bytes = b""

    def add(self, pages: int, page: int, last: bytes) -> None:
        """So many more have hashes now."""
        self.pages, self.page, self.last = self.pages + pages, page, last


def goes_on(req: Req) -> bool:
    """Whether the request still has its slots when a pass has ended."""
    return not req.finished() and not req.is_retracted and bool(req.kv.holds_kv)


class PageHasher:
    """Of one rank's pool. Requests whose pages get hashes have the attribute ``kevlar_hashed``."""

    def __init__(self, hashes: PageHashTable, namespaces: NamespaceTable, page: int, ahead: int) -> None:
        """``page``: tokens of one. ``ahead``: see `page_hashes.rows_of`."""
        self._hashes = hashes
        self._namespaces = namespaces
        self._page = page
        self._ahead = ahead

    def hash_context(self, ended: EndedPass, req: Req, pages: np.ndarray, cached: int, new: Sequence[int] = ()) -> None:
        """The pass has computed a prompt, or a part of it.

        ``pages``: all that the request has filled. So many of them were ``cached``. ``new``: see `hash_behind`.
        """
        req.__dict__.pop("kevlar_hashed", None)
        if not is_found_by_tokens(req):
            return
        namespace = self._namespaces.add(Namespace(ended.content, req.extra_key, req.cache_salt))
        if namespace is None:
            return
        # What comes from a host tier has no hashes so far.
        missing = np.flatnonzero(~self._hashes.have_hashes(pages))
        first = int(missing[0]) if len(missing) else len(pages)
        if cached and not ended.unmixed:
            # What is cached may be of other weights.
            tokens = np.array(tokens_of(req, 0, cached * self._page + self._ahead))
            right = hashes_behind(namespace, rows_of(tokens, self._page, self._ahead))
            if first < cached or self._hashes.hash_of(pages[cached - 1]) != right[-1]:
                return
        req.kevlar_hashed = Hashed(ended.content)
        if first:
            req.kevlar_hashed.add(first, int(pages[first - 1]), self._hashes.hash_of(pages[first - 1]) or b"")
        self.hash_behind(ended, req, pages[first:], new)

    def hash_behind(self, ended: EndedPass, req: Req, pages: np.ndarray, new: Sequence[int]) -> None:
        """The request has filled these ``pages``, behind those that have hashes.

        ``new``: tokens of the pass that the request does not have yet.
        """
        hashed: Hashed = req.kevlar_hashed
        before = self._before(req, hashed)
        if not len(pages) or before is None:
            return
        first, count = hashed.pages * self._page, len(pages) * self._page + self._ahead
        tokens = tokens_of(req, first, first + count)
        tokens.extend(new[: count - len(tokens)])
        rows = rows_of(np.array(tokens), self._page, self._ahead)
        self._hashes.forget(pages)
        self._hashes.keep(Written(before, pages, rows, hashed.page), ended.allocations)
        hashed.add(len(pages), int(pages[-1]), self._hashes.hash_of(pages[-1]) or b"")

    def hash_next_pages(self, ended: EndedPass, reqs: Sequence[Req], pages: np.ndarray) -> list[Req]:
        """A decode step has written KV of one token for each request, into these ``pages``.

        Those that are full now get their hashes. Returns the requests that have them. To call `hash_behind` for one
        request after the other would take too long behind each decode step.
        """
        filled, at, before, tokens = [], [], [], []
        for number, req in enumerate(reqs):
            hashed: Hashed | None = req.__dict__.get("kevlar_hashed")
            if hashed is None or hashed.content != ended.content:
                continue  # what new weights compute behind older KV is of neither
            first, end = hashed.pages * self._page, len(req.origin_input_ids) + len(req.output_ids)
            if end != first + self._page or not goes_on(req) or (last := self._before(req, hashed)) is None:
                continue
            filled.append(req)
            at.append(number)
            before.append(last)
            tokens.append(tokens_of(req, first, end).tobytes())
        if filled:
            pages, behind = pages[at], np.array([req.kevlar_hashed.page for req in filled])
            found = self._hashes.keep_next(before, behind, pages, tokens, ended.allocations)
            for req, page, last in zip(filled, pages.tolist(), found, strict=True):
                req.kevlar_hashed.add(1, page, last)
        return filled

    def _before(self, req: Req, hashed: Hashed) -> bytes | None:
        """The hash before that of the next page. None if it is lost, or if the namespace has no room.

        The table of namespaces may have forgotten one that had no page so far, so it gets it again with the first page.
        """
        if hashed.pages:
            return hashed.last or None
        return self._namespaces.add(Namespace(hashed.content, req.extra_key, req.cache_salt))
