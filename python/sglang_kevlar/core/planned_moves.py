"""Planned moves, in which a stream keeps its attempt until the target has accepted it.

1. The target gets a *planned attempt*, which the journal does not know, and which therefore cannot add a token.
2. That attempt withholds the origin's output, and has the target resume the stream. The origin keeps generating.
3. With the target's first token, `PlannedMoves.commit` fences the origin's attempt and begins the planned one.

A move that ends before step 3 has changed nothing. The client gets the withheld output, or the stream fails over as any
other if its origin is lost.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from sglang_kevlar.core import clock
from sglang_kevlar.core.blame import SuspectState
from sglang_kevlar.core.dispatcher import Dispatcher
from sglang_kevlar.core.eligibility import MAX_REFUSALS
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.journal import Attempt
from sglang_kevlar.core.placement import Cause

logger = logging.getLogger(__name__)


@dataclass
class _Move:
    """The tries to move one attempt of a stream."""

    source: Attempt
    #: the target that has not responded yet, with its attempt; None between two tries
    pending: tuple[Channel, Attempt] | None = None
    refused_by: set[GroupLifecycle] = field(default_factory=set)
    #: Whether a target has failed or kept silent. The stream may be the cause, so no further target gets it.
    is_given_up: bool = False


class PlannedMoves:
    def __init__(
        self, dispatcher: Dispatcher[Any], lock: asyncio.Lock, is_due: Callable[[GroupLifecycle], bool]
    ) -> None:
        """``lock``: `Failover.lock`. ``is_due``: returns whether a group's streams should still leave."""
        self._dispatcher = dispatcher
        self._groups = dispatcher.groups
        self._lock = lock
        self._is_due = is_due
        self._moves: dict[InFlight, _Move] = {}

    def applies_to(self, request: InFlight) -> bool:
        """Whether the request can wait for a target's response. A suspect needs its trial in the hold queue."""
        return request.can_withhold_output and self._dispatcher.detector.standing(request) is SuspectState.FREE

    def may_try(self, request: InFlight, target: GroupLifecycle) -> bool:
        move = self._move_of(request)
        if move is None:
            return True
        has_tries_left = not move.is_given_up and len(move.refused_by) < MAX_REFUSALS
        return has_tries_left and move.pending is None and target not in move.refused_by

    def pending(self) -> Iterator[tuple[InFlight, Attempt]]:
        """The streams that wait for a target, each with its planned attempt."""
        return ((request, move.pending[1]) for request, move in self._moves.items() if move.pending is not None)

    def find(self, wire_rid: str) -> InFlight | None:
        """The stream of a planned attempt."""
        return next((request for request, attempt in self.pending() if attempt.wire_rid == wire_rid), None)

    def begin(self, request: InFlight, group: int) -> None:
        channel = self._groups.channel(group)
        attempt = self._dispatcher.journal.plan_attempt(request.entry, group, channel.epoch, clock.monotonic())
        move = self._moves[request] = self._move_of(request) or _Move(request.attempt)
        move.pending = channel, attempt
        request.kv_holder = self._dispatcher.demand(request, Cause.FAILOVER).kv_holder
        self._groups.send(channel, request.for_attempt(attempt, channel.remote))

    async def commit(self, request: InFlight, attempt: Attempt, is_unchanged: Callable[[], bool]) -> bool:
        """Make a planned attempt the current one, unless the move is in doubt by now. Returns whether it has.

        ``is_unchanged``: returns whether the client has no more output than the target was told of.
        """
        async with self._lock:
            move = self._move_of(request)
            if move is None or move.pending is None or move.pending[1] is not attempt:
                return False
            if not (is_unchanged() and self._is_still_right(request, move.pending[0])):
                return False
            del self._moves[request]
            self._dispatcher.switch_to(request, attempt)
            return True

    def _is_still_right(self, request: InFlight, target: Channel) -> bool:
        eligibility, source = self._dispatcher.eligibility, self._groups.channel(request.attempt.group)
        if not (target.lifecycle.serves and self._is_due(source.lifecycle) and eligibility.may_migrate(request)):
            return False
        return bool(eligibility.able_to_take(request, [self._groups.router.load_of(target.group)]))

    def drop(self, request: InFlight, attempt: Attempt, why: str, may_try_others: bool) -> None:
        """End a planned attempt that was not committed."""
        move = self._move_of(request)
        if move is None or move.pending is None or move.pending[1] is not attempt:
            return
        move.refused_by.add(move.pending[0].lifecycle)
        move.pending = None
        move.is_given_up = not may_try_others
        self._dispatcher.events.stays(request.entry.rid)
        said = "Request %r stays on worker group %d, and does not move to group %d: %.300s"
        logger.warning(said, request.entry.rid, move.source.group, attempt.group, why)

    def poll(self) -> None:
        """Forget the moves of attempts that have ended, and drop those whose target is lost."""
        self._moves = {request: move for request, move in self._moves.items() if request.entry.attempt is move.source}
        for request, move in self._moves.items():
            if move.pending is not None and move.pending[0].closed:
                self.drop(request, move.pending[1], "that group was lost", may_try_others=False)

    def _move_of(self, request: InFlight) -> _Move | None:
        move = self._moves.get(request)
        return move if move is not None and request.entry.attempt is move.source else None
