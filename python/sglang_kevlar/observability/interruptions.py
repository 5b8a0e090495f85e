"""Counts what becomes of the responses that faults interrupt. Nothing here does I/O or reads a clock."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Literal

from sglang_kevlar.core.interfaces import ResponseOutcome

#: "planned": only drains and handovers have interrupted the response
InterruptionCause = Literal["failure", "planned"]


@dataclass(eq=False)
class Tally:
    """The responses that one fault has interrupted. Each counts once, however often it migrates."""

    is_planned: bool
    outcomes: Counter[ResponseOutcome] = field(default_factory=Counter)


class TrackedResponse:
    """A response counts as saved from its next token on. If it fails after all, its last fault has lost it.

    A router may learn of a fault after the response has ended, so the calls may come in any order.
    """

    __slots__ = ("_counted", "_has_resumed", "_is_in_metrics", "ended_at", "ending", "last_token_at", "name_for_router")

    def __init__(self) -> None:
        self._has_resumed: dict[Tally, bool] = {}
        self._counted: dict[Tally, ResponseOutcome] = {}
        self._is_in_metrics = False
        #: "saved" if it is complete; None until that or an error is known
        self.ending: ResponseOutcome | None = None
        #: monotonic time; None while it is in flight
        self.ended_at: float | None = None
        #: in a router: when its lost worker was last known to generate tokens for it (monotonic time)
        self.last_token_at = 0.0
        #: in a pod: the `RouterAttempt.name` under which it is reported to a router; empty if it is not
        self.name_for_router = ""

    def interrupt(self, fault: Tally, has_resumed: bool = False) -> None:
        self._has_resumed[fault] = has_resumed or self._has_resumed.get(fault, False)
        self._recount()

    def end(self, ending: ResponseOutcome, now: float) -> None:
        self.ending = self.ending or ending
        self.ended_at = now
        self._recount()

    def take_result(self) -> tuple[InterruptionCause, ResponseOutcome] | None:
        """Return the labels for the metrics, once, if the response was interrupted and has ended for its client."""
        has_client_here = not self.name_for_router and self.ending != "taken_back"
        if self._is_in_metrics or self.ended_at is None or not self._has_resumed or not has_client_here:
            return None
        self._is_in_metrics = True
        is_planned = all(fault.is_planned for fault in self._has_resumed)
        return "planned" if is_planned else "failure", self._counted[next(reversed(self._has_resumed))]

    def _recount(self) -> None:
        for fault, outcome in self._counted.items():
            fault.outcomes[outcome] -= 1
        self._counted = {fault: found for fault in self._has_resumed if (found := self._outcome_of(fault)) is not None}
        for fault, outcome in self._counted.items():
            fault.outcomes[outcome] += 1

    def _outcome_of(self, fault: Tally) -> ResponseOutcome | None:
        ending = None if self.ended_at is None else self.ending
        is_last = fault is next(reversed(self._has_resumed))
        if ending == "lost" and is_last:
            return "lost"
        if self._has_resumed[fault] or ending == "saved":
            return "saved"
        return ending if is_last else None
