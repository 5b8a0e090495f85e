"""Chooses the id under which a worker knows a request.

A request keeps the id that its client gave, so that ``/abort_request`` at the worker finds it. But SGLang aborts every
request whose id *begins with* the given one, and keeps an abort that found nothing for 30 s. Where that could end
another request, and for all other requests, the id is a private one.
"""

from __future__ import annotations

import bisect

#: Private ids begin with this, and no client's id that does is used. So aborting a client's id ends no private one.
PRIVATE = "~"
#: how long a worker may still abort an id after its request has ended
HOLD_S = 35.0


class WireIds:
    """The ids in use at one worker."""

    def __init__(self) -> None:
        #: clients' ids in use, sorted; none is the beginning of another
        self._in_use: list[str] = []
        #: when each of the clients' ids was released, oldest first
        self._released: dict[str, float] = {}

    def take(self, client_id: str | None, attempt_id: str, part: int, now: float) -> str:
        """The id for one ``part`` of an attempt. `release` has to follow."""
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
