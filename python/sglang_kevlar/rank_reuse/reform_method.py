"""Re-forming: the ranks that survive the crash of a peer take part in the next epoch. Nothing here does I/O.

An epoch ends for all processes of a group at once. When one rank has crashed, the others may *leave* the epoch: they
stop their schedulers and wait. The next epoch is *re-formed* from them. Each missing rank is replaced by a spare if
there is one, and else by a new process.

Processes that went through a failure may no longer work. So only an epoch that served is re-formed, a rank that does
not leave in time is killed, and a re-formed epoch that is not ready in time is followed by one of new processes. After
two consecutive failures the circuit breaker opens, and meanwhile no spares are kept.
"""

from __future__ import annotations

import signal
from collections.abc import Iterable

from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.core.group_messages import GroupFormed
from sglang_kevlar.core.recovery import Obstacle
from sglang_kevlar.rank_reuse.preloading import PreloadingProcesses, in_a_row
from sglang_kevlar.runtime.supervisor.controller import EpochController, EpochEnd, M, RecoveryMethod

#: the signal that asks a rank to leave its epoch
LEAVE = signal.SIGUSR2
#: How long a rank has to leave its epoch. It first releases its CUDA graphs and NCCL resources, which has taken a
#: second.
LEAVE_TIMEOUT_S = 10.0
#: the interval at which the request to leave is repeated, because a rank may have been unable to receive it
LEAVE_RETRY_INTERVAL_S = 0.2
#: After a rank's loop has failed, wait this long before concluding that no other rank's crash was the cause.
_CRASH_VISIBLE_S = 0.1
#: the delay before a failed spare is replaced
_SPARE_RETRY_S = 5.0
_NO_SURVIVOR = Obstacle("unavailable", "no rank has survived, and there is no spare")


class Reform(RecoveryMethod[M]):
    name = "reform"

    def __init__(self, group: EpochController[M], backoff: Backoff, preloading: PreloadingProcesses[M]) -> None:
        """``preloading``: the method that starts the group's new processes."""
        super().__init__(group)
        self._backoff = backoff
        self._preloading = preloading
        #: the processes that have said that they could leave their epoch
        self._able: set[M] = set()
        #: members that were asked to leave the ended epoch, and have not done so yet
        self.leaving: list[M] = []
        #: ranks that have left the last epoch and wait for the next one, by slot
        self.left: dict[str, M] = {}
        #: processes that wait to replace a crashed rank, by slot
        self.spares: dict[str, M] = {}
        #: when the next spare may be started
        self._spare_at = 0.0
        #: the serving epoch's ranks whose loop has failed, with their errors
        self._failed_loops: dict[str, str] = {}
        #: when the ranks that are leaving are asked again, and when they are killed
        self._ask_at = self._leave_deadline = float("inf")

    @property
    def processes(self) -> Iterable[M]:
        return [*self.left.values(), *self.spares.values()]

    # -- an epoch ends

    def on_end(self, end: EpochEnd) -> None:
        self._failed_loops = {}
        # The spares may have the same fault as an epoch that never served.
        if self.group.served_s is None or self.suspended_s:
            self.group.terminate(self.processes)
            self.left, self.spares = {}, {}

    def _survivors(self, end: EpochEnd) -> list[M]:
        """The members that may take part in the next epoch. An operator's restart wants new processes."""
        if end.planned or self.suspended_s or self._preloading.loads_in_place:
            return []
        able = [member for member in self.group.members.values() if member in self._able]
        return [member for member in able if member.name not in self.group.guilty and not member.process.ending()]

    def obstacle(self, end: EpochEnd) -> Obstacle | None:
        if self._survivors(end) or self.spares:
            return None
        suspended = [method for method in (self, self._preloading) if method.suspended_s]
        return Obstacle("circuit_breaker", suspended[0].describe_suspension()) if suspended else _NO_SURVIVOR

    def hold(self) -> None:
        now = self.group.clock()
        self._leave_deadline, self._ask_at = now + LEAVE_TIMEOUT_S, now + LEAVE_RETRY_INTERVAL_S
        survivors = self._survivors(self.group.last_end)
        for member in list(self.group.members.values()):
            if member not in survivors:
                member.process.kill()
            elif member.ready:
                self.leaving.append(member)
                member.process.signal(LEAVE)
            else:  # its loop has failed
                self._keep(member)

    def _keep(self, member: M) -> None:
        """A rank has left the epoch, and waits for the next one."""
        self.left[member.name] = self.group.members.pop(member.name)
        self.group.clean_up_if_gone()

    def _on_left(self, member: M, error: str) -> None:
        group = self.group
        member.ready = False
        if group.phase == "ready":
            # This rank's loop failed, by itself or because another rank crashed. Without an error, the rank got the
            # signal to leave from outside.
            self._failed_loops[member.name] = error or "it received SIGUSR2 from outside"
            group.end_soon("loop", _CRASH_VISIBLE_S, self._end_of_failed_loops)
        elif not group.has_ended:
            group.end_epoch(EpochEnd(f"{member.name}'s scheduler failed: {error}"))
        elif member in self.leaving:
            self.leaving.remove(member)
            self._keep(member)

    def _end_of_failed_loops(self) -> EpochEnd:
        cause = "; ".join(f"{name}'s scheduler failed: {error}" for name, error in self._failed_loops.items())
        # If no other process is exiting, the loops failed by themselves. A large process may take longer to exit.
        dying = [member.name for member in self.group.members.values() if member.process.ending()]
        if dying:
            cause = f"{', '.join(dying)} ended; {cause}"
        # The exiting process may have been killed, so this does not count as a failure of the group.
        return EpochEnd(cause, by_itself=not dying, guilty=dying or list(self._failed_loops))

    def delay(self) -> float:
        return self._backoff.failed(self.group.served_s or 0.0)

    def describe_suspension(self) -> str:
        return f"no re-forms for {self.suspended_s:.0f} s, because {in_a_row(self.breaker)}"

    def forget(self) -> bool:
        self._spare_at = self.group.clock()
        return super().forget()

    # -- an epoch begins

    def late_obstacle(self) -> Obstacle | None:
        return None if self.left or self.spares else _NO_SURVIVOR

    def begin(self, now: float) -> float:
        group = self.group
        group.epoch = group.begin_epoch()
        left, self.left = self.left, {}
        missing = sorted(set(group.slots) - left.keys())
        spares = {slot: self.spares.pop(slot) for slot in missing if slot in self.spares}
        group.fork_server.begin()
        around, after_s = ", ".join(sorted(left)) or "nobody", now - group.ended_at
        group.log(
            f"epoch {group.epoch} is re-formed around {around}, {after_s:.2f} s after the last one ended; "
            f"new: {', '.join(missing)}" + (f", of which {', '.join(spares)} from the spares" if spares else "")
        )
        if self.breaker.failures:
            group.log(f"epoch {group.epoch}: a re-form is tried again, after {in_a_row(self.breaker)}")
        group.fill(left | spares)
        return now + group.reuse_timeout_s

    @property
    def formed(self) -> GroupFormed:
        return "reformed"

    def on_ready(self, now: float) -> None:
        group = self.group
        if group.method is self:
            group.log(f"epoch {group.epoch} is ready, {now - group.started_at:.2f} s after it was begun")

    # -- processes

    def on_status(self, member: M, message: dict[str, object]) -> None:
        status = message.get("status")
        if status == "loaded" and message.get("can_leave") is True:
            self._able.add(member)
        elif status == "left" and self.group.is_member(member):
            self._on_left(member, str(message.get("error", "")))

    def on_exit(self, member: M, how: str) -> None:
        self._able.discard(member)
        if member in self.leaving:
            self.leaving.remove(member)
        if self.left.get(member.name) is member:
            self.group.log(f"{how}: it waited for the next epoch")
            del self.left[member.name]
        elif self.spares.get(member.name) is member:
            self.group.log(f"{how}: it was a spare")
            del self.spares[member.name]
            self._spare_at = self.group.clock() + _SPARE_RETRY_S

    def _missing_spares(self) -> list[str]:
        """The slots for which a spare has to be started."""
        group = self.group
        if group.phase != "ready" or group.fork_server.importing or not self._preloading.is_proved:
            return []
        return [slot for slot in group.ranks[: group.kevlar.spare_ranks] if slot not in self.spares]

    @property
    def _spare_due_at(self) -> float:
        return max(self._spare_at, self.breaker.open_until) if self._missing_spares() else float("inf")

    def next_deadline(self) -> float:
        return min(self._ask_at, self._leave_deadline) if self.leaving else self._spare_due_at

    def check_deadlines(self, now: float) -> None:
        self._check_leavers(now)
        if now < self._spare_due_at:
            return
        slot = self._missing_spares()[0]
        try:
            self.spares[slot] = self.group.new_member(slot)
        except OSError as error:  # out of processes; the group serves without a spare
            self.group.log(f"{slot}, a spare, cannot be started: {error}")
            self._spare_at = now + _SPARE_RETRY_S

    def _check_leavers(self, now: float) -> None:
        group = self.group
        if now >= self._ask_at:
            self._ask_at = now + LEAVE_RETRY_INTERVAL_S
            for member in self.leaving:
                member.process.signal(LEAVE)
        if now >= self._leave_deadline:
            self._leave_deadline = float("inf")
            for member in self.leaving:
                group.log(f"{member.name} (pid {member.process.pid}) does not leave epoch {group.epoch}: killed")
                member.process.kill()
