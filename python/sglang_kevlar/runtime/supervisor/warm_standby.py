"""The fastest recovery method: the next epoch starts while the current one serves, and waits as its warm standby.

The standby's processes import SGLang, set up their process group and build their schedulers over the KV pool that the
current epoch uses. Then they wait. When the current epoch is lost, the standby is promoted as soon as no process of
that epoch can write to memory any more.

Waiting processes may crash, and are replaced with backoff. A promoted epoch may fail immediately; after consecutive
such failures the circuit breaker opens, and the group restarts with new processes until it closes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.core.group_messages import GroupFormed, NextState
from sglang_kevlar.core.recovery import OPERATOR, Obstacle
from sglang_kevlar.runtime.supervisor.controller import EpochController, EpochEnd, M, RecoveryMethod

#: How long a group serves before its warm standby is started. No delay after a start, because the group may crash again
#: at once; a short one after a promotion, during which its requests resume.
_DELAY_AFTER_START_S, _DELAY_AFTER_PROMOTION_S = 0.0, 0.25
#: the first and the longest delay before a failed standby is replaced
_RESTART_BACKOFF_S = (5.0, 300.0)
#: how long the promotion of a ready standby may take; a process of the standby may hang
_PROMOTION_TIMEOUT_S = 10.0
#: Killed processes are polled until they cannot run: at least this far apart, or this share of the time waited.
_MIN_POLL_INTERVAL_S, _POLL_INTERVAL_SHARE = 0.0005, 0.01


class WarmStandby(RecoveryMethod[M]):
    name = "standby"

    def __init__(
        self,
        group: EpochController[M],
        promote: Callable[[M], None],
        why_state_is_unusable: Callable[[bool], str],
        why_no_capacity: Callable[[], str],
    ) -> None:
        """``promote``: tells a member of the standby that it is promoted. ``why_state_is_unusable``: see
        `SupervisorPlugin`. ``why_no_capacity``: why the host cannot hold a standby now; empty if it can.
        """
        super().__init__(group)
        self._promote = promote
        self._why_state_is_unusable = why_state_is_unusable
        self._why_no_capacity = why_no_capacity
        #: the standby's epoch
        self.number = 0
        #: the standby's processes, by slot; empty while there is no standby
        self.members: dict[str, M] = {}
        #: the slots whose processes only wait for the promotion
        self._arrived: set[str] = set()
        #: whether the log says why there is no standby; it does so once, until a standby has become ready
        self._has_logged = False
        self._began = 0.0
        self._due = float("inf")
        self._backoff = Backoff(*_RESTART_BACKOFF_S)

    @property
    def processes(self) -> Iterable[M]:
        return self.members.values()

    @property
    def is_complete(self) -> bool:
        return bool(self.members) and self._arrived == set(self.members)

    @property
    def state(self) -> NextState:
        return "ready" if self.is_complete else "starting" if self.members else "none"

    def has(self, member: M) -> bool:
        return self.members.get(member.name) is member

    def discard(self) -> None:
        members, self.members = self.members, {}
        self.group.terminate(members.values())

    # -- the promotion

    def on_ending(self, member: M, how: str, *, by_itself: bool) -> None:
        """A process has begun to exit. The standby need not wait until the exit is complete."""
        was_serving = self.group.is_member(member) and self.group.phase == "ready"
        if was_serving and self.members and self._why_not_promotable() is None:
            self.group.end_epoch(EpochEnd(how, by_itself=by_itself))

    def obstacle(self, end: EpochEnd) -> Obstacle | None:
        if end.planned:
            return OPERATOR
        if self.members:
            return self._why_not_promotable()
        if self.suspended_s:
            return Obstacle("circuit_breaker", f"{self.breaker.failures} promoted epochs in a row failed")
        return Obstacle("unavailable", "none had been started")

    def _why_not_promotable(self) -> Obstacle | None:
        is_held_up = any(member.process.stopped() or member.process.ending() for member in self.processes)
        why = "one of its processes is stopped or exiting" if is_held_up else self._why_state_is_unusable(False)
        return Obstacle("unavailable", why) if why else None

    def release(self, obstacle: Obstacle) -> None:
        if self.members and obstacle != OPERATOR:
            self.group.log(f"warm standby epoch {self.number} is not promoted: {obstacle.text}")
        self.discard()

    def hold(self) -> None:
        self.group.terminate(self.group.members.values())
        self.group.members.clear()

    def delay(self) -> float:
        return super().delay() if self.group.was_refused_early else 0.0

    def describe(self, delay: float) -> str:
        return f"promoting warm standby epoch {self.number}" + (f" in {delay:g} s" if delay else "")

    def begins_at(self) -> float:
        group = self.group
        if not self.members:
            return super().begins_at()
        if group.on_device:
            return float("inf") if group.terminating else 0.0
        # A process with much memory takes long to exit. But it writes nothing once none of its threads can run.
        if not any(member.process.can_run() for member in group.terminating):
            return 0.0
        now = group.clock()
        return now + max(_MIN_POLL_INTERVAL_S, _POLL_INTERVAL_SHARE * (now - group.ended_at))

    def late_obstacle(self) -> Obstacle | None:
        if not self.members:
            return Obstacle("unavailable", "it has failed before its promotion")
        return self._why_not_promotable()

    def begin(self, now: float) -> float:
        group = self.group
        timeout_s = _PROMOTION_TIMEOUT_S if self.is_complete else max(_PROMOTION_TIMEOUT_S, group.reuse_timeout_s)
        group.epoch = self.number
        group.members, self.members = self.members, {}
        group.log(f"epoch {group.epoch} takes over, {1e3 * (now - group.ended_at):.0f} ms after the last one ended")
        for member in group.members.values():
            self._promote(member)
        return now + timeout_s

    @property
    def formed(self) -> GroupFormed:
        return "ahead"

    def is_last_epoch_gone(self) -> bool:
        group = self.group
        if group.members:
            return group.phase == "ready" and not group.terminating
        # On a GPU, the children of dead members have to be gone before the promotion.
        return not self.members or (group.on_device and not group.terminating)

    def describe_suspension(self) -> str:
        why = f"{self.breaker.failures} promoted epochs in a row failed"
        return f"no warm standby for {self.suspended_s:.0f} s, because {why}"

    # -- keeping a standby

    def on_ready(self, now: float) -> None:
        self._due = now + (_DELAY_AFTER_PROMOTION_S if self.group.method is self else _DELAY_AFTER_START_S)

    @property
    def _starts_at(self) -> float:
        may_start = self.group.phase == "ready" and not self.group.fork_server.importing and not self.members
        return max(self._due, self.breaker.open_until) if may_start else float("inf")

    @property
    def _times_out_at(self) -> float:
        is_starting = self.members and not self.is_complete
        return self._began + self.group.kevlar.start_timeout if is_starting else float("inf")

    def next_deadline(self) -> float:
        return min(self._starts_at, self._times_out_at)

    def check_deadlines(self, now: float) -> None:
        if self.group.phase == "ready" and self.members and (why := self._why_state_is_unusable(True)):
            self._postpone(why, now)  # it would hold memory for nothing
        if now >= self._times_out_at:
            self._postpone(f"its processes were not ready after {self.group.kevlar.start_timeout:g} s", now)
        if now >= self._starts_at:
            self._start(now)

    def _start(self, now: float) -> None:
        """Start the processes of a standby, and let them join its epoch."""
        group = self.group
        if why := self._why_state_is_unusable(False) or self._why_no_capacity():
            self._postpone(why, now)
            return
        try:
            self.number = group.begin_epoch(ahead=True)
            self._arrived, self._began = set(), now
            group.fork_server.begin()
            for slot in group.slots:
                self.members[slot] = group.new_member(slot)
        except OSError as error:  # out of processes or disk space; the group serves without a standby
            self._postpone(str(error), now)
            return
        for member in self.members.values():
            group.join(member)

    def _postpone(self, why: str, now: float) -> None:
        if not self._has_logged:
            self._has_logged = True
            self.group.log(f"no warm standby for now: {why}")
        if self.members:
            self.group.ignore_quits(also_pending=False)
            self.discard()
            self.group.report()
        self._retry_later(now)

    def _retry_later(self, now: float) -> None:
        self._due = now + self._backoff.failed(now - self._began)

    def on_status(self, member: M, message: dict[str, object]) -> None:
        if not self.has(member):
            return
        status = message.get("status")
        if status == "error":
            self.group.ignore_quits(also_pending=True)
        elif status == "not now":
            self._postpone(str(message.get("error", "")), self.group.clock())
        elif status in ("waits", "ready"):
            self._arrived.add(member.name)
            if self.is_complete:
                self._has_logged = False
                self.group.report()

    def on_exit(self, member: M, how: str) -> None:
        if not self.has(member):
            return
        if not self.group.is_stopping:
            self.group.log(f"{how}: it belonged to the warm standby, which is restarted")
        self.group.ignore_quits(also_pending=True)
        del self.members[member.name]
        self.discard()
        self._retry_later(self.group.clock())
        self.group.report()
