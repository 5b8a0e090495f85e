"""Chooses the id under which a worker knows a request.

A request keeps the id that its client gave, so that ``/abort_request`` at the worker finds it. But SGLang aborts every
request whose id *begins with* the given one, and keeps an abort that found nothing for 30 s. Where that could end
another request, and for all other requests, the id is a private one.
"""

from __future__ import annotations

import bisect

#: The prefix of private ids. A client's id with this prefix is never sent, so aborting a client's id cannot abort a
#: private one.
PRIVATE = "~"
#: How long after a request has ended a worker may still apply an abort to its id.
HOLD_S = 35.0


class WireIds:
    """The ids in use at one worker."""

    def __init__(self) -> None:
        #: Clients' ids in use, sorted. None is a prefix of another.
        self._in_use: list[str] = []
        #: The release time of each client's id, oldest first.
        self._released: dict[str, float] = {}

    def take(self, client_id: str | None, attempt_id: str, part: int, now: float) -> str:
        """The id for segment number ``part`` of an attempt. The caller must call `release` afterwards."""
        while self._released and now - self._released[oldest := next(iter(self._released))] > HOLD_S:
            del self._released[oldest]
        if client_id and not client_id.startswith(PRIVATE) and client_id not in self._released:
            place = bisect.bisect(self._in_use, client_id)
            neighbours = self._in_use[max(0, place - 1) : place + 1]
            if not any(client_id.startswith(other) or other.startswith(client_id) for other in neighbours):
                self._in_use.insert(place, client_id)
                return client_id
        return f"{PRIVATE}{attempt_id}{part};"

    def release(self, wire_id: str, now: float) -> None:
        if not wire_id.startswith(PRIVATE):
            del self._in_use[bisect.bisect_left(self._in_use, wire_id)]
            self._released[wire_id] = now
