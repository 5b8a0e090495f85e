"""Remembers poison requests. Clients retry after an error, and each retry would crash another group."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

#: How long an equal request is refused. The verdict may be wrong, or the cause may have been fixed.
TTL_S = 300.0
#: the oldest entry is evicted first
MAX_ENTRIES = 1000


class PoisonCache:
    """Poison requests by their `InFlight.digest`."""

    def __init__(self) -> None:
        #: what the client was told, and until when that holds, by digest
        self._refusals: OrderedDict[bytes, tuple[str, float]] = OrderedDict()

    def add(self, digest: bytes, refusal: str, now: float) -> None:
        self._refusals.pop(digest, None)
        self._refusals[digest] = refusal, now + TTL_S
        while len(self._refusals) > MAX_ENTRIES:
            self._refusals.popitem(last=False)

    def find(self, digest: Callable[[], bytes], now: float) -> str | None:
        """What the client of an equal request was told. While the cache is empty, no digest is computed."""
        while self._refusals and next(iter(self._refusals.values()))[1] <= now:
            self._refusals.popitem(last=False)
        return self._refusals.get(digest(), (None,))[0] if self._refusals else None
