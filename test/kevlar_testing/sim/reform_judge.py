"""Checks which processes each epoch in `reform_world` may use, given their history and the commands sent.

The judge works from the world's ground truth, not from the state of the code under test.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kevlar_testing.sim.reform_process import Process

#: as documented: consecutive failed re-forms that open the circuit breaker, and seconds of serving that count as
#: success
_STRIKES = 2
_HEALTHY = 5.0
#: seconds for which a circuit breaker stays open: initially, and at most
_REST, LONGEST_REST = 300.0, 86400.0
#: polls within which the supervisor ends an epoch that a rank has left by itself
_LEFT_LOOKS = 40
#: a rank that missed this many requests to leave is not expected to have left
_UNHEARD = 5


class Judge:
    def __init__(self, least_backoff: float) -> None:
        self._least_backoff = least_backoff
        #: the processes that must not join any epoch again
        self._barred: set[int] = set()
        self._begin_after = 0.0
        self._reformed = False
        #: consecutive failed re-forms, and until when re-forms are suspended
        self.failed_reforms = 0
        self.suspended_until = 0.0
        #: The same for weight preloading; whether preloading worked and no start has failed since; and whether the next
        #: start omits preloading, to test whether preloading caused the failure.
        self.failed_loads = 0
        self.loads_in_place_until = 0.0
        self._loads_first = False
        self._on_trial = False
        self._in_place = False
        self._ready_at: float | None = None
        #: how often a circuit breaker opened, and how often a retry then succeeded
        self.rests = self.returns = 0
        self._ended_at = 0.0
        self._left_looks = 0

    def begun(
        self, members: Mapping[str, Process], there: Mapping[str, Process], reformed: bool, cold: bool, now: float
    ) -> None:
        """An epoch of ``members`` begins. ``there``: the available spares. ``cold``: new processes are not forked."""
        pids = {member.pid for member in members.values()}
        assert not pids & self._barred, "a process is in an epoch that must not be used again"
        assert all(member.alive for member in members.values()), "a dead process is in an epoch"
        assert now >= self._begin_after, "an epoch begins before its time"
        assert not reformed or not self.reforms_rest(now), "re-formed though that is set aside"
        in_place = {member.in_place for member in members.values() if member.is_rank}
        assert in_place == {self._on_trial or now < self.loads_in_place_until}, "weights are not loaded as they must be"
        assert cold == (in_place == {False} and self.failed_loads > 0), "two things are tried at once, or nothing"
        unused = [slot for slot, spare in there.items() if reformed and members[slot].pid > spare.pid]
        assert not unused, "a spare is not used"
        self._reformed = reformed
        self._in_place = True in in_place
        self._ready_at = None

    def reforms_rest(self, now: float) -> bool:
        return now < self.suspended_until

    def spare_begun(self, now: float) -> None:
        assert not self.reforms_rest(now), "a spare is started though re-forms are set aside"
        assert not self._in_place, "a spare is started though weights cannot be loaded first"

    def is_ready(self, now: float) -> None:
        self._ready_at = now
        if self._in_place and self._on_trial:
            self.failed_loads += 1
            self.loads_in_place_until = now + min(LONGEST_REST, _REST * 2 ** (self.failed_loads - 1))
            self.rests += 1
        elif not self._in_place:
            self.returns += self.failed_loads > 0
            self.failed_loads, self._loads_first = 0, True
        self._on_trial = False

    def _judge_end(self, by_itself: bool, now: float) -> None:
        """Check what the supervisor reports about re-forms and loads."""
        if self._reformed and self._ready_at is not None and now - self._ready_at >= _HEALTHY:
            self.returns += self.failed_reforms >= _STRIKES
            self.failed_reforms = 0
        elif self._reformed and by_itself:
            self.failed_reforms += 1
            if self.failed_reforms >= _STRIKES:
                self.suspended_until = now + min(LONGEST_REST, _REST * 2 ** (self.failed_reforms - _STRIKES))
                self.rests += 1
        elif self._ready_at is None and by_itself and not self._reformed:
            # The first failure of a method that has worked before is not counted.
            self._on_trial = not self._in_place and not self._loads_first
            self._loads_first = self._loads_first and self._in_place

    def ended(
        self, members: Collection[Process], everybody: Collection[Process], served: bool, by_itself: bool,
        how: str, now: float,
    ) -> None:  # fmt: skip
        """``how``: "restart" or "fence" by the frontend, "failed" for a scheduler loop, or "" for any other cause."""
        self._ended_at = self._begin_after = now
        self._judge_end(by_itself, now)
        if how == "restart":
            # An operator's restart resets all circuit breakers.
            self.failed_reforms = self.failed_loads = 0
            self.suspended_until = self.loads_in_place_until = 0.0
            self._on_trial = False
        if not served or self.reforms_rest(now):
            self._barred |= {process.pid for process in everybody}
            if how != "restart":
                self._begin_after = now + self._least_backoff
        elif how == "restart":
            self._barred |= {member.pid for member in members}
        elif how == "fence":
            self._barred |= {member.pid for member in members if member.halted}
        elif how == "failed" and all(member.alive for member in members):
            # Another loop may fail at the same moment. The supervisor cannot know that before it has received the
            # message.
            heard = [member for member in members if member.state == "waiting" and not member.outbox]
            self._barred |= {member.pid for member in heard if member.broke}

    def killed(self, process: Process) -> None:
        """The supervisor has killed the process."""
        able = process.leaving and not process.struck and process.unheard < _UNHEARD
        assert not able or process.world.jumped_at >= self._ended_at, "a rank that could leave was killed"

    def look(self, members: Collection[Process], phase: str) -> None:
        left = phase == "ready" and any(member.state == "waiting" for member in members)
        self._left_looks = self._left_looks + 1 if left else 0
        assert self._left_looks <= _LEFT_LOOKS, "a rank has left an epoch that goes on"
