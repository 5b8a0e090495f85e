"""Decides where a request goes that the pause of an external worker has aborted, and when its client gets that abort.

An operator who pauses one worker wants its requests to finish elsewhere. A trainer pauses all workers, one after the
other, and waits for its partial samples before it lets them continue. The router cannot tell the two apart at the first
abort. So the request moves, and the client is owed the abort (`owes_abort`) until there is new output.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from sglang_kevlar.core.dispatcher import Dispatcher, owes_abort
from sglang_kevlar.core.faults import Fault
from sglang_kevlar.core.in_flight import InFlight


class PauseAborts:
    def __init__(self, dispatcher: Dispatcher[Any]) -> None:
        self._dispatcher = dispatcher
        #: those that have moved, until they are seen to have new output or to have ended
        self._moved: dict[InFlight, None] = {}

    def __len__(self) -> int:
        return len(self._moved)

    def targets(self, abort: Fault, groups: Sequence[int]) -> list[int]:
        """Those of ``groups`` to which an aborted request may move, the best first. A response that cannot end with an
        abort waits at a paused worker, if there is no other."""
        unpaused = [group for group in groups if not self._is_paused(group)]
        return unpaused if abort.is_returnable else [*unpaused, *filter(self._is_paused, groups)]

    def watch(self, request: InFlight) -> None:
        """The request moves, and its client does not get the abort now."""
        self._moved[request] = None

    def stranded(self) -> list[InFlight]:
        """The moved requests that a later pause has caught. SGLang neither aborts nor runs what arrives in a pause."""
        self._moved = dict.fromkeys(filter(self._is_owed, self._moved))
        return [request for request in self._moved if self._is_stranded(request)]

    def _is_owed(self, request: InFlight) -> bool:
        return self._dispatcher.in_flight.get(request.entry.rid) is request and owes_abort(request)

    def _is_stranded(self, request: InFlight) -> bool:
        if (attempt := request.entry.attempt) is not None:
            return self._is_paused(attempt.group)
        return all(map(self._is_paused, self._dispatcher.eligibility.candidates(request)))

    def _is_paused(self, group: int) -> bool:
        return self._dispatcher.groups.channel(group).may_be_paused
