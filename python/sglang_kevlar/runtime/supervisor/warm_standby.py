"""Decides when a worker group starts its warm standby: the next epoch, which starts while the current one serves.

The standby's processes import SGLang, set up their process group and build their schedulers over the KV pool that the
current epoch uses. Then they wait. When the current epoch is lost, the standby is promoted as soon as no process of
that epoch can write to memory any more (`runtime.supervisor.controller`).

Waiting processes may crash, and are replaced with backoff. A promoted epoch may fail immediately; after consecutive
such failures a circuit breaker opens, and the group restarts with new processes until it closes.
"""

from __future__ import annotations

from typing import Generic, TypeVar

from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.core.circuit_breaker import CircuitBreaker
from sglang_kevlar.core.group_messages import NextState
from sglang_kevlar.core.recovery import OFF, Obstacle

#: How long a group serves before its warm standby is started. No delay after a start, because the group may crash again
#: at once; a short one after a promotion, during which its requests resume.
_DELAY_AFTER_START_S, _DELAY_AFTER_PROMOTION_S = 0.0, 0.25
#: the first and the longest delay before a failed standby is replaced
_RESTART_BACKOFF_S = (5.0, 300.0)
#: How long the promotion of a ready standby may take. A standby that is still starting gets as long, or this factor
#: times the startup time of the last epoch of new processes.
_PROMOTION_TIMEOUT_S, _STARTUP_TIME_FACTOR = 10.0, 3.0
#: A promoted epoch that has served this long counts as a success.
_HEALTHY_AFTER_S = 5.0

M = TypeVar("M")


class WarmStandby(Generic[M]):
    """The state of a group's warm standby. A supervisor has one instance for its lifetime."""

    def __init__(self, wanted: bool, start_timeout: float) -> None:
        """``wanted``: whether the group has a warm standby at all. ``start_timeout``: seconds that a start may take."""
        self.is_wanted = wanted
        self._start_timeout = start_timeout
        self.number = 0
        #: the standby's processes, by slot; empty while there is no standby
        self.members: dict[str, M] = {}
        #: the slots whose processes only wait for the promotion
        self._arrived: set[str] = set()
        #: when a process of a standby last failed
        self.failed_at = float("-inf")
        #: whether the current epoch is a promoted standby
        self.was_promoted = False
        self._logged = False
        self._began = 0.0
        #: how many seconds the last epoch of new processes took to become ready
        self._startup_s = 0.0
        self._due = float("inf")
        self._backoff = Backoff(*_RESTART_BACKOFF_S)
        self._breaker = CircuitBreaker()

    @property
    def due(self) -> float:
        """When a standby may be started, if the group serves then."""
        return max(self._due, self._breaker.open_until) if self.is_wanted and not self.members else float("inf")

    @property
    def late(self) -> float:
        """When the standby's startup times out."""
        return self._began + self._start_timeout if self.members and not self.is_complete else float("inf")

    @property
    def is_complete(self) -> bool:
        return bool(self.members) and self._arrived == set(self.members)

    @property
    def promotion_timeout(self) -> float:
        """Seconds that the promotion may take. There is a limit because a process of the standby may hang."""
        if self.is_complete:
            return _PROMOTION_TIMEOUT_S
        return max(_PROMOTION_TIMEOUT_S, min(self._start_timeout, _STARTUP_TIME_FACTOR * self._startup_s))

    @property
    def state(self) -> NextState:
        return "ready" if self.is_complete else "starting" if self.members else "none"

    def why_absent(self, now: float) -> Obstacle:
        """Call this only while there is no standby."""
        if not self.is_wanted:
            return OFF
        if self._breaker.is_open(now):
            return Obstacle("circuit_breaker", f"{self._breaker.failures} promoted epochs in a row failed")
        return Obstacle("unavailable", "none had been started")

    def begin(self, number: int, members: dict[str, M], now: float) -> None:
        self.number, self.members, self._arrived, self._began = number, members, set(), now

    def arrive(self, slot: str) -> None:
        self._arrived.add(slot)
        self._logged = self._logged and not self.is_complete

    def take(self) -> tuple[int, dict[str, M]]:
        """The standby becomes the current epoch. Returns its number and its processes."""
        members, self.members = self.members, {}
        self.was_promoted = True
        return self.number, members

    def give_up(self) -> list[M]:
        """Abandon the standby. Returns its processes, which the caller kills."""
        members, self.members = list(self.members.values()), {}
        return members

    def fail(self, now: float) -> None:
        """A process of the standby has exited, or could not be started. Schedule the retry."""
        self._due = now + self._backoff.failed(now - self._began)

    def should_log(self) -> bool:
        """Whether to log why there is no standby. True only once, until a standby has become ready."""
        logged, self._logged = self._logged, True
        return not logged

    def serves(self, now: float, took: float) -> None:
        """The current epoch is ready, after a startup of ``took`` seconds."""
        self._startup_s = self._startup_s if self.was_promoted else took
        self._due = now + (_DELAY_AFTER_PROMOTION_S if self.was_promoted else _DELAY_AFTER_START_S)

    def ended(self, served_for: float | None, by_itself: bool, now: float) -> None:
        """The current epoch has ended. ``served_for``: seconds for which it served; None if it never became ready.

        ``by_itself``: neither an operator nor a frontend ended it, and none of its processes was killed.
        """
        if self.was_promoted and served_for is not None and served_for >= _HEALTHY_AFTER_S:
            self._breaker.succeeded()
        elif self.was_promoted and by_itself:
            self._breaker.failed(now)

    def on_new_processes(self) -> None:
        """An epoch of new processes begins."""
        self.was_promoted = False

    def forget(self, now: float) -> bool:
        """Reset the circuit breaker, because an operator may have fixed the cause. Returns whether it was open."""
        was_open = self._breaker.is_open(now)
        self._breaker.succeeded()
        return was_open

    def breaker_notes(self, now: float) -> list[str]:
        """A text for the log if the circuit breaker is open."""
        if not self._breaker.is_open(now):
            return []
        rest, failed = self._breaker.open_until - now, self._breaker.failures
        return [f"no warm standby for {rest:.0f} s, because {failed} promoted epochs in a row failed"]
