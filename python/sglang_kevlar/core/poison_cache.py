"""Remembers poison requests. Clients retry after an error, and each retry would crash another group."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Generic, TypeVar

#: How long an equal request is refused. The verdict may be wrong, or the cause may have been fixed.
TTL_S = 300.0
#: the oldest entry is evicted first
MAX_ENTRIES = 1000

RequestT = TypeVar("RequestT")


class PoisonCache(Generic[RequestT]):
    """The poison requests of one frontend. While it is empty, a lookup computes no digest."""

    def __init__(self, digest: Callable[[RequestT], bytes]) -> None:
        self._digest = digest
        #: what the client was told, and until when that holds, by digest
        self._refusals: OrderedDict[bytes, tuple[str, float]] = OrderedDict()

    def add(self, request: RequestT, refusal: str, now: float) -> None:
        digest = self._digest(request)
        self._refusals.pop(digest, None)
        self._refusals[digest] = refusal, now + TTL_S
        while len(self._refusals) > MAX_ENTRIES:
            self._refusals.popitem(last=False)

    def find(self, request: RequestT, now: float) -> str | None:
        """What the client of an equal request was told."""
        while self._refusals and next(iter(self._refusals.values()))[1] <= now:
            self._refusals.popitem(last=False)
        return self._refusals.get(self._digest(request), (None,))[0] if self._refusals else None
