"""Remembers requests that have ended by their digests, because clients retry."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")

#: How long an entry lasts while groups serve. A verdict may be wrong, or its cause may have been fixed.
TTL_S = 300.0
#: the oldest entry is evicted first
MAX_ENTRIES = 10_000


class DigestCache(Generic[T]):
    """Values by `InFlight.digest`. While the cache is empty, no digest is computed."""

    def __init__(self, served_s: Callable[[], float]) -> None:
        """``served_s``: a clock that runs only while a group serves. A restart may take longer than `TTL_S`."""
        self._served_s = served_s
        #: each value with its expiry, the oldest first
        self._entries: OrderedDict[bytes, tuple[T, float]] = OrderedDict()

    def add(self, digest: bytes, value: T) -> None:
        self._entries.pop(digest, None)
        self._entries[digest] = value, self._served_s() + TTL_S
        while len(self._entries) > MAX_ENTRIES:
            self._entries.popitem(last=False)

    def find(self, digest: Callable[[], bytes]) -> T | None:
        entry = self._entries.get(digest()) if self._has_entries() else None
        return None if entry is None else entry[0]

    def take(self, digest: Callable[[], bytes]) -> T | None:
        """Like `find`, but the entry is removed."""
        entry = self._entries.pop(digest(), None) if self._has_entries() else None
        return None if entry is None else entry[0]

    def _has_entries(self) -> bool:
        while self._entries:
            _, expires_at = next(iter(self._entries.values()))
            if expires_at > self._served_s():
                return True
            self._entries.popitem(last=False)
        return False
