"""The state of a rolling weight update, as each frontend sees it.

`weights.rolling_update` runs the update. With several frontends it runs in the first one, and the others follow
(`streams.shared_port.follower`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from fastapi import HTTPException

from sglang_kevlar.core.dispatcher import NOT_SERVED
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.journal import Entry
from sglang_kevlar.core.weights_name import CHANGING, WeightsName
from sglang_kevlar.server.plugin import Rollout

if TYPE_CHECKING:
    from sglang_kevlar.server.failover import SglangFailover
    from sglang_kevlar.weights.rolling_plan import Progress

ROLLING = "a rolling weight update is in progress; see `weights` in /kevlar/status"


class RollingState(Rollout):
    """How a rolling update affects requests. Call its methods on the event loop's thread only."""

    def __init__(self, failover: SglangFailover, name_weights: Callable[[], None]) -> None:
        """``name_weights`` is called when new requests switch to different weights."""
        self._failover = failover
        self._connected = failover.groups
        self._requests = failover.dispatcher
        self._name_weights = name_weights
        self.in_progress = False
        #: name of the weights that the last update replaces
        self.old = CHANGING
        #: the weight versions of the old and the new weights, by internal name
        self._versions: dict[WeightsName, str] = {}

    def version_of(self, weights: WeightsName) -> str | None:
        """The weight version of these weights, or None when no update is in progress."""
        return self._versions.get(weights) if self.in_progress else None

    def refuse_if_in_progress(self) -> None:
        """Raise HTTPException 409 while a rolling update is in progress."""
        if self.in_progress:
            raise HTTPException(409, ROLLING)

    def status(self) -> dict[str, Any] | None:
        """The ``weights`` section of /kevlar/status, or None if this frontend has run no update."""
        return None

    def progress(self) -> Progress | None:
        """What the other frontends must know about an update that this frontend runs."""
        return None

    def _fit(self) -> list[Channel]:
        """The groups that could take requests."""
        return [c for c in self._connected.channels.values() if c.lifecycle.is_up_to_date]

    def _old_requests_here(self) -> int:
        """Count the in-flight requests on the old weights, and the calls that may still submit such requests."""
        requests = [request for request in self._requests.in_flight.values() if request.entry.weights == self.old]
        calls = {c for c in self._requests.calls if c.weights == self.old and not (c.refused or c.has_output)}
        return len(requests) + len(calls - {request.call for request in requests})

    def _begin_with(self, weights: WeightsName, other: WeightsName | None) -> None:
        """Start new requests on ``weights``. Earlier requests may continue on the weights ``other``."""
        journal = self._requests.journal
        journal.weights, journal.other_weights = weights, other
        self._requests.switch_weights(weights)
        self._name_weights()

    async def refuse_old(self, member: tuple[int, int] | None) -> None:
        """Refuse requests with the old weights: all of them, or only those that run on the group ``member``."""
        if member is None:
            self._requests.abandon_weights(self.old)
            for call in self._requests.calls:
                call.refused |= call.weights == self.old

        def cannot_end(entry: Entry) -> bool:
            here = None if entry.attempt is None else (entry.attempt.group, entry.attempt.epoch)
            return entry.weights == self.old and member in (None, here)

        why = NOT_SERVED if member is None else "it cannot be migrated, and its worker group is loading new weights"
        await self._failover.refuse_running(cannot_end, Failure(500, why, "weights"))
