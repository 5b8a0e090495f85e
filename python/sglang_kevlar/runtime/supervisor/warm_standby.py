"""Decides when the next epoch of a worker group is made: while the present one serves.

Its processes import SGLang, meet each other and make their schedulers, over the KV pool that the present ones use. Then
they wait. When the present epoch is lost, they go on in its place, as soon as none of its processes can write any more
(`runtime.supervisor.controller`).

Processes that wait may die, and an epoch that took over may fail at once. After such failures in a row no epoch is made
ahead for a time, and the group starts again by new processes.
"""

from __future__ import annotations

from typing import Generic, TypeVar

from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.core.circuit_breaker import CircuitBreaker
from sglang_kevlar.core.group_messages import NextState

#: Seconds that a group has served before its warm standby is started: none after a start, because the group may crash
#: again at once, and a moment after a takeover, in which its requests resume.
_AFTER_START, _AFTER_LOSS = 0.0, 0.25
#: seconds until waiting processes are replaced of which one has died: at first, and at most
_REPLACE = (5.0, 300.0)
#: Seconds that an epoch has to take over whose processes wait for that. One that is still being made has as long, or so
#: many times as long as the last epoch of new processes took to become ready.
_TAKES_OVER_WITHIN, _PATIENCE = 10.0, 3.0
#: After so many seconds of service an epoch that took over has shown that it works.
_HEALTHY_AFTER = 5.0

M = TypeVar("M")


class WarmStandby(Generic[M]):
    """What is there of the next epoch. One object for the life of a supervisor."""

    def __init__(self, wanted: bool, start_timeout: float) -> None:
        """``start_timeout``: seconds that a start may take."""
        self._wanted = wanted
        self._start_timeout = start_timeout
        self.number = 0
        #: its processes, by seat; empty while there are none
        self.members: dict[str, M] = {}
        #: seats whose processes wait for nothing but the end of the present epoch
        self._arrived: set[str] = set()
        #: when a process of it failed last
        self.failed_at = float("-inf")
        #: whether the present epoch was made ahead
        self.took_over = False
        self._said = False
        self._began = 0.0
        #: how many seconds the last epoch of new processes took to become ready
        self._took = 0.0
        self._due = float("inf")
        self._pause = Backoff(*_REPLACE)
        self._trust = CircuitBreaker()

    @property
    def due(self) -> float:
        """When its processes may be started, if the group serves then."""
        return max(self._due, self._trust.open_until) if self._wanted and not self.members else float("inf")

    @property
    def late(self) -> float:
        """When its processes have been starting for too long."""
        return self._began + self._start_timeout if self.members and not self.is_complete else float("inf")

    @property
    def is_complete(self) -> bool:
        return bool(self.members) and self._arrived == set(self.members)

    @property
    def takes_over_within(self) -> float:
        """Seconds that it may take once the present epoch is gone. One of its processes may hang."""
        if self.is_complete:
            return _TAKES_OVER_WITHIN
        return max(_TAKES_OVER_WITHIN, min(self._start_timeout, _PATIENCE * self._took))

    @property
    def state(self) -> NextState:
        return "ready" if self.is_complete else "starting" if self.members else "none"

    def begin(self, number: int, members: dict[str, M], now: float) -> None:
        self.number, self.members, self._arrived, self._began = number, members, set(), now

    def arrive(self, seat: str) -> None:
        self._arrived.add(seat)
        self._said = self._said and not self.is_complete

    def take(self) -> tuple[int, dict[str, M]]:
        """It is the present epoch from now on."""
        members, self.members = self.members, {}
        self.took_over = True
        return self.number, members

    def give_up(self) -> list[M]:
        """Returns its processes, none of which is to be used."""
        members, self.members = list(self.members.values()), {}
        return members

    def fail(self, now: float) -> None:
        """A process of it has died, or could not be started."""
        self._due = now + self._pause.failed(now - self._began)

    def say_once(self) -> bool:
        """Whether nobody has said yet why it cannot be made."""
        said, self._said = self._said, True
        return not said

    def serves(self, now: float, took: float) -> None:
        """The present epoch is ready, after so many seconds."""
        self._took = self._took if self.took_over else took
        self._due = now + (_AFTER_LOSS if self.took_over else _AFTER_START)

    def ended(self, served_for: float | None, by_itself: bool, now: float) -> None:
        """The present epoch has ended. ``served_for``: seconds for which it served; None if it never became ready.

        ``by_itself``: neither an operator nor a frontend ended it, and nobody killed one of its processes.
        """
        if self.took_over and served_for is not None and served_for >= _HEALTHY_AFTER:
            self._trust.worked()
        elif self.took_over and by_itself:
            self._trust.failed(now)

    def starts_anew(self) -> None:
        """An epoch of new processes begins."""
        self.took_over = False

    def forget(self, now: float) -> bool:
        """An operator may have mended what failed. Returns whether no epoch was made ahead because of that."""
        aside = self._trust.is_open(now)
        self._trust.worked()
        return aside

    def set_aside(self, now: float) -> list[str]:
        """A text for the log, if no epoch is made ahead for now."""
        if not self._trust.is_open(now):
            return []
        rest, failed = self._trust.open_until - now, self._trust.failures
        return [f"for {rest:.0f} s no epoch is made ahead, because {failed} in a row that took over failed"]
