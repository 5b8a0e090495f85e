"""Decides where a request goes that the pause of an external worker has aborted, and when its client gets that abort.

An operator who pauses one worker wants its requests to finish elsewhere. A trainer pauses all workers, one after the
other, and waits for its partial samples before it lets them continue. The router cannot tell the two apart at the first
abort. So the request moves, and the client is owed the abort (`owes_abort`) until there is new output.

A stream of another API cannot end with an abort, so it waits where it has moved. Until its next output it counts as
paused there: it continues on the weights that this worker gets meanwhile, as it would after a pause with ``retract``.
Those APIs have no ``weight_versions``, so the stream is marked.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from sglang_kevlar.core.dispatcher import Dispatcher, owes_abort
from sglang_kevlar.core.faults import Fault
from sglang_kevlar.core.in_flight import InFlight

SPANS_PAUSE = "it has waited through a pause of its worker, in which a trainer may have updated the weights"


class PauseAborts:
    def __init__(self, dispatcher: Dispatcher[Any]) -> None:
        self._dispatcher = dispatcher
        #: those that have moved, until they are seen to have new output or to have ended
        self._moved: dict[InFlight, None] = {}
        #: the same for the streams that cannot end with an abort, each with its output at the abort
        self._paused_streams: dict[InFlight, int] = {}

    def __len__(self) -> int:
        return len(self._moved) + len(self._paused_streams)

    def targets(self, abort: Fault, groups: Sequence[int]) -> list[int]:
        """Those of ``groups`` to which an aborted request may move, the best first. A response that cannot end with an
        abort waits at a paused worker, if there is no other."""
        unpaused = [group for group in groups if not self._is_paused(group)]
        return unpaused if abort.is_returnable else [*unpaused, *filter(self._is_paused, groups)]

    def watch(self, request: InFlight, abort: Fault) -> None:
        """The request moves, and its client does not get the abort now."""
        if abort.is_returnable:
            self._moved[request] = None
        elif request.delivered_tokens and not request.may_start_again:
            self._paused_streams[request] = request.delivered_tokens

    def follow_update(self, request: InFlight) -> bool:
        """If the request is a paused stream whose worker has been updated, give it those weights and return True."""
        if not self._is_paused_stream(request):
            return False
        weights = self._dispatcher.groups.channel(request.attempt.group).lifecycle.identity.without_name()
        if not weights.differs_from(request.identity):
            return False
        self._dispatcher.journal.note_identity(request.entry, weights)
        self._dispatcher.journal.add_mark(request.entry, "unknown_weights", SPANS_PAUSE)
        return True

    def mark_waiting_streams(self) -> None:
        """Mark the streams that wait at a paused worker, because nothing shows an update that has no version."""
        self._paused_streams = {each: at for each, at in self._paused_streams.items() if self._is_paused_stream(each)}
        for request in self._paused_streams:
            if (attempt := request.entry.attempt) is not None and self._is_paused(attempt.group):
                self._dispatcher.journal.add_mark(request.entry, "unknown_weights", SPANS_PAUSE)

    def stranded(self) -> list[InFlight]:
        """The moved requests that a later pause has caught. SGLang neither aborts nor runs what arrives in a pause."""
        self._moved = dict.fromkeys(filter(self._is_owed, self._moved))
        return [request for request in self._moved if self._is_stranded(request)]

    def _is_in_flight(self, request: InFlight) -> bool:
        return self._dispatcher.in_flight.get(request.entry.rid) is request

    def _is_owed(self, request: InFlight) -> bool:
        return self._is_in_flight(request) and owes_abort(request)

    def _is_paused_stream(self, request: InFlight) -> bool:
        return self._is_in_flight(request) and self._paused_streams.get(request) == request.delivered_tokens

    def _is_stranded(self, request: InFlight) -> bool:
        if (attempt := request.entry.attempt) is not None:
            return self._is_paused(attempt.group)
        return all(map(self._is_paused, self._dispatcher.eligibility.candidates(request)))

    def _is_paused(self, group: int) -> bool:
        return self._dispatcher.groups.channel(group).may_be_paused
