"""The last recovery method of every ladder, and the way in which a group first starts."""

from __future__ import annotations

from sglang_kevlar.core.group_messages import GroupFormed
from sglang_kevlar.runtime.supervisor.controller import EpochEnd, M, RecoveryMethod


class NewProcesses(RecoveryMethod[M]):
    """Starts all members anew, when all processes of the last epoch have exited.

    Nothing is slower, so this method is never suspended. Its failures count against warm starts, whose circuit breaker
    is the fork server's.
    """

    name = "new_processes"

    def obstacle(self, end: EpochEnd) -> None:
        return None

    def hold(self) -> None:
        for member in self.group.members.values():
            member.process.kill()

    def begin(self, now: float) -> float:
        group = self.group
        group.epoch = group.begin_epoch()
        self._start_members()
        return now + group.kevlar.start_timeout

    def _start_members(self) -> None:
        self.group.fork_server.begin()
        self.group.fill({})

    @property
    def formed(self) -> GroupFormed:
        return "warm" if self.group.fork_server.warm else "cold"

    def record(self, end: EpochEnd) -> None:
        if self.group.served_s is None and end.by_itself and not end.planned:
            self.group.fork_server.failed()

    def forget(self) -> bool:
        return any([self.group.fork_server.forget(), super().forget()])

    def may_fix_failed_start(self) -> bool:
        return self.group.fork_server.suspect
