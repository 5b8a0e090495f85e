"""Takes the hang reports of a worker group (`core.hang_report`): at a stall, and before a hung epoch is killed.

Nothing here blocks. The supervisor's loop calls `HangReports.poll`, at the latest at its `next_deadline`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from contextlib import closing

from msgspec.structs import replace

from sglang_kevlar.core import clock
from sglang_kevlar.core.evidence import Site, site_of
from sglang_kevlar.core.hang_report import HangReport, Snapshot, Stacks, write_report
from sglang_kevlar.core.heartbeat import Heartbeat
from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatReader
from sglang_kevlar.runtime.monitor.stacks import DUMP_STACKS
from sglang_kevlar.runtime.processes.linux import read_stat
from sglang_kevlar.runtime.supervisor.member import Member

#: how long a process has to answer
ANSWER_TIMEOUT_S = 1.0
#: faulthandler does not mark the end of its dump. It is complete after this silence, or given up after the timeout.
DUMP_SILENCE_S, DUMP_TIMEOUT_S = 0.1, 0.5
#: How long a report takes at most, with the snapshots of other nodes.
REPORT_TIMEOUT_S = 2.0
#: A group gets one report of a stall in this time. A verdict always gets one, because it ends the epoch.
STALL_REPORT_INTERVAL_S = 60.0
#: For how long a report is repeated to the frontends, which may miss any single message of a supervisor.
REPEAT_S = 10.0
#: A process whose heartbeat is older makes no progress. An idle scheduler sleeps for a second at most.
QUIET_AFTER_S = 1.5


class SnapshotRound:
    """Collects one snapshot of each process of an epoch."""

    def __init__(
        self, members: Collection[Member], page_of: Callable[[str], str], doomed: Site | None, hang_timeout_s: float
    ) -> None:
        """``members``: those on this host. ``page_of``: the path of a member's heartbeat page, by its name.
        ``doomed``: the processes that are killed after this round; None at a stall."""
        self._beats = {member: _read_heartbeat(page_of(member.name)) for member in members}
        self._quiet_after_s = min(QUIET_AFTER_S, hang_timeout_s)
        self._began_at = clock.monotonic()
        self._polled_at = self._began_at
        self._doomed = [member for member in members if site_of(member.name) == doomed]
        #: when each member got `DUMP_STACKS`
        self._signalled_at: dict[Member, float] = {}
        #: by node: its snapshots, or None until they have come
        self.of_other_nodes: dict[int, list[Snapshot] | None] = {}
        for member in members:
            member.stacks.ask(is_doomed=member in self._doomed)

    @property
    def missing_nodes(self) -> list[int]:
        return [node for node, snapshots in self.of_other_nodes.items() if snapshots is None]

    @property
    def next_deadline(self) -> float:
        return min(self._open_deadlines(), default=0.0)

    def poll(self) -> bool:
        """Returns whether every process has answered, or has had its time."""
        now = self._polled_at = clock.monotonic()
        for member in self._doomed:
            is_overdue = member.stacks.asked_at is not None and now >= self._deadline_of(member)
            if is_overdue and member not in self._signalled_at:
                self._signalled_at[member] = now
                member.process.signal(DUMP_STACKS)
        return not self._open_deadlines()

    def snapshots(self) -> list[Snapshot]:
        elsewhere = [each for snapshots in self.of_other_nodes.values() for each in snapshots or ()]
        return [*map(self._snapshot, self._beats), *elsewhere]

    def _open_deadlines(self) -> list[float]:
        deadlines = [self._deadline_of(member) for member in self._beats]
        if self.missing_nodes:
            deadlines.append(self._began_at + REPORT_TIMEOUT_S)
        return [deadline for deadline in deadlines if deadline > self._polled_at]

    def _deadline_of(self, member: Member) -> float:
        """Until when the member is waited for. One that has not answered an earlier round has had its time."""
        client = member.stacks
        if client.asked_at is None:
            return -math.inf
        if member in self._signalled_at:
            return min(client.dumped_at + DUMP_SILENCE_S, self._signalled_at[member] + DUMP_TIMEOUT_S)
        return client.asked_at + ANSWER_TIMEOUT_S

    def _snapshot(self, member: Member) -> Snapshot:
        beat, stat, answer = self._beats[member], read_stat(member.process.pid), member.stacks.answer
        stacks, dumped = answer or Stacks(), member.stacks.dumped()
        if dumped.main:  # an answer has come later, when the signal had ended a system call
            stacks = replace(dumped, collectives=stacks.collectives)
        quiet_s = math.inf if beat is None else self._began_at - beat.since_ns / 1e9
        return Snapshot(
            name=member.name,
            pid=member.process.pid,
            makes_progress=quiet_s < self._quiet_after_s,
            phase="" if beat is None else f"in {beat.phase.name} for {quiet_s:.1f} s",
            state="X" if stat is None else stat.state,
            has_answered=answer is not None and not dumped.main,
            stacks=stacks,
        )


def _read_heartbeat(path: str) -> Heartbeat | None:
    with closing(HeartbeatReader(path)) as page:
        return page.read()


class HangReports:
    """Decides when a report is taken, logs it, and keeps it for the frontends."""

    def __init__(self, begin_round: Callable[[Site | None], SnapshotRound], log: Callable[[str], None]) -> None:
        self._begin_round = begin_round
        self._log = log
        #: of the report that is being taken
        self.round: SnapshotRound | None = None
        self._epoch = 0
        #: What waits for that report: the ways in which the epoch ends. Empty for a stall.
        self._afterwards: list[Callable[[], None]] = []
        self._next_stall_report_at = -math.inf
        #: the last epoch whose verdict has had its report
        self._reported_verdict = 0
        self._last: HangReport | None = None
        self._last_at = -math.inf

    @property
    def recent(self) -> HangReport | None:
        """The report for the frontends."""
        return self._last if clock.monotonic() - self._last_at < REPEAT_S else None

    @property
    def next_deadline(self) -> float:
        return math.inf if self.round is None else self.round.next_deadline

    def on_stall(self, epoch: int) -> None:
        now = clock.monotonic()
        if self.round is None and now >= self._next_stall_report_at:
            self._next_stall_report_at = now + STALL_REPORT_INTERVAL_S
            self._epoch = epoch
            self.round = self._begin_round(None)

    def on_verdict(self, epoch: int, site: Site, end_epoch: Callable[[], None]) -> None:
        """Call ``end_epoch`` after the report. Several frontends and nodes may come to the same verdict."""
        if epoch == self._reported_verdict:
            end_epoch()
            return
        if not self._afterwards:
            self._epoch = epoch
            self.round = self._begin_round(site)
        self._afterwards.append(end_epoch)

    def read_from(self, member: Member) -> bytes:
        """The member's `StackClient` is readable. An answer that is too late for its report is logged by itself.

        Returns what faulthandler has written outside a report, for the log.
        """
        client = member.stacks
        waited_s = 0.0 if client.asked_at is None else clock.monotonic() - client.asked_at
        dumped = client.read()
        if self.round is not None:
            return b""
        if client.answer is not None and waited_s >= ANSWER_TIMEOUT_S and not client.dumped().main:
            frames = "".join(f"\n      {frame}" for frame in client.answer.main)
            self._log(f"hang report: {member.name} has answered after {waited_s:.1f} s, and is at:{frames}")
        return dumped

    def on_epoch_end(self) -> None:
        """The epoch ends without waiting for a report. That of a verdict makes do with what has come."""
        if self.round is not None and self._afterwards:
            self._write(self.round)
        self.round = None
        self._afterwards = []

    def poll(self) -> bool:
        """Returns whether a report has been completed."""
        if self.round is None or not self.round.poll():
            return False
        self._write(self.round)
        afterwards = self._afterwards
        self.round = None
        self._afterwards = []
        for end_epoch in afterwards:
            end_epoch()
        return True

    def _write(self, taken: SnapshotRound) -> None:
        try:
            self._last = write_report(self._epoch, taken.snapshots(), [f"node {node}" for node in taken.missing_nodes])
        except Exception as error:  # the supervisor's exit would kill a group that may recover
            problem = f"no report could be taken: {error!r}"
            self._last = HangReport(self._epoch, problem, problem)
        self._last_at = clock.monotonic()
        if self._afterwards:
            self._reported_verdict = self._epoch
        what = "hangs" if self._afterwards else "has stalled"
        self._log(f"hang report: epoch {self._epoch} {what}: {self._last.text}")
