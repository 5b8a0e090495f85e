"""Monitors the worker groups of this host: reads their reports, detects processes that exit, stop or hang, and kills
epochs that were declared lost.

Everything runs on the event loop that called ``start``. `core.membership` makes every decision.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
from collections.abc import Callable
from typing import Any

import msgspec
import zmq
import zmq.asyncio

from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core import clock
from sglang_kevlar.core.evidence import FailureFacts
from sglang_kevlar.core.failure_detection import HEALTHY_POLL_INTERVAL_S, SUPERVISOR, SUSPECT_POLL_INTERVAL_S, Loss
from sglang_kevlar.core.group_messages import (
    REPORT_INTERVAL_S,
    GroupReportMessage,
    KillGroupMessage,
    ProcessRef,
    StalledMessage,
)
from sglang_kevlar.core.group_source import GroupSource, processes
from sglang_kevlar.core.membership import Event, Group, GroupMembership, GroupReady
from sglang_kevlar.core.ticks import until_next
from sglang_kevlar.observability.rare_log import RareLog
from sglang_kevlar.runtime.monitor.compilers import CompilerWatch
from sglang_kevlar.runtime.monitor.failure_watch import FailureWatch
from sglang_kevlar.runtime.monitor.process_watch import ProcessWatch, observe
from sglang_kevlar.runtime.processes.process import THREAD_END_CHECKS
from sglang_kevlar.runtime.supervisor.hang_reports import REPORT_TIMEOUT_S
from sglang_kevlar.runtime.switch_files import SwitchFiles

logger = logging.getLogger(__name__)

MAX_REPORT_BYTES = 1 << 20
#: How long a running supervisor has to kill a lost epoch. After that, the frontend kills the members itself.
SUPERVISOR_KILL_TIMEOUT_S = 0.5
#: The same if only the detokenizer has failed. A supervisor that is late may still keep the ranks.
HEALTHY_RANKS_KILL_TIMEOUT_S = 2.0


class _Watched:
    """The processes and the last report of a group's current epoch."""

    def __init__(self) -> None:
        self.epoch = -1
        self.sender: bytes | None = None
        self.report: GroupReportMessage | None = None
        self.processes: dict[ProcessRef, ProcessWatch] = {}
        #: the last epoch whose supervisor was asked to kill it
        self.kill_requested = -1
        #: fires when the frontend has to kill that epoch itself
        self.kill_timer: asyncio.TimerHandle | None = None
        #: when the supervisor was last told of a stall
        self.stall_told_at = -math.inf

    def supervisor(self) -> ProcessWatch | None:
        return next((w for ref, w in self.processes.items() if ref.name == SUPERVISOR), None)


class _Membership(GroupMembership):
    """A rank's exit is seen before its supervisor's report, which would name a faulty feature or GPU."""

    def __init__(self, args: KevlarArgs, paths: Paths) -> None:
        super().__init__(args)
        self._paths = paths
        #: of each group that is ready
        self._failure_watches: dict[int, FailureWatch] = {}

    def on_report(self, report: GroupReportMessage, now: float, gone: frozenset[str] = frozenset()) -> list[Event]:
        events = super().on_report(report, now, gone)
        if any(isinstance(event, GroupReady) for event in events):
            pids = {process.name: process.pid for process in (report.supervisor, *report.members)}
            self._failure_watches[report.group] = FailureWatch(self._paths, report.group, report.epoch, pids)
        return events

    def on_process_exit(self, group: int, epoch: int, name: str, now: float) -> list[Event]:
        facts = SwitchFiles(self._paths, group).read_facts(epoch) if name == "detokenizer" else None
        if facts is not None and facts.site == "rank":
            return []  # the supervisor has killed it because of a rank, and its report names the cause
        return super().on_process_exit(group, epoch, name, now)

    def examine(self, group: int, epoch: int, loss: Loss) -> FailureFacts:
        # The supervisor saves its record before it reaps or kills a member. If that is missing after we have examined
        # the processes, it had done neither.
        own = self._failure_watches.pop(group).examine(loss.facts)
        return SwitchFiles(self._paths, group).read_facts(epoch) or own


class GroupMonitor(GroupSource):
    """Monitors the local groups. The subclass in `runtime.monitor.local_groups` adds the channels to them."""

    table: GroupMembership

    def __init__(self, paths: Paths, args: KevlarArgs, on_event: Callable[[Event], None]) -> None:
        super().__init__(_Membership(args, paths), on_event)
        self._paths = paths
        self._args = args
        self._decoder = msgspec.msgpack.Decoder(GroupReportMessage)
        self._watched = [_Watched() for _ in self.table.groups]
        self._compilers = CompilerWatch(lambda: [w.report.supervisor.pid for w in self._watched if w.report])
        self._has_report = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []
        self._log = RareLog(logger)

    def start(self) -> None:
        """Bind the control socket, replacing that of a crashed frontend, and start monitoring."""
        self._loop = asyncio.get_running_loop()
        self._unlink_socket()
        self._context = zmq.asyncio.Context()
        self._socket = self._context.socket(zmq.ROUTER)
        self._socket.setsockopt(zmq.LINGER, 100)
        self._socket.setsockopt(zmq.MAXMSGSIZE, MAX_REPORT_BYTES)
        # A restarted supervisor may use the routing id of its predecessor.
        self._socket.setsockopt(zmq.ROUTER_HANDOVER, 1)
        self._socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        self._socket.bind(self._paths.control)
        self._tasks = [self._loop.create_task(self._receive()), self._loop.create_task(self._observe())]

    def close(self) -> None:
        """Stop monitoring. The groups keep running for the next frontend; only lost epochs are killed now."""
        if not self._tasks:
            return  # `start` was never called
        for task in self._tasks:
            task.cancel()
        for group, watched in enumerate(self._watched):
            if watched.kill_timer is not None:
                self._kill_members(group, watched.epoch)
            for watch in watched.processes.values():
                self._unwatch(watch)
            watched.processes.clear()
        self._socket.close()
        self._context.term()
        self._unlink_socket()

    def _unlink_socket(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._paths.control.removeprefix("ipc://"))

    def pids(self, group: int) -> dict[str, int]:
        """The living processes of a group's current epoch."""
        return {ref.name: ref.pid for ref in self._watched[group].processes}

    def describe(self, group: Group) -> dict[str, Any]:
        report = self._watched[group.id].report
        return {
            "pids": processes(self.pids(group.id)),
            "retry_in": round(group.retry_in(clock.monotonic()), 3),
            "next_epoch": "none" if report is None else report.next_epoch,
        }

    # Reports

    async def _receive(self) -> None:
        while True:
            try:
                frames = await self._socket.recv_multipart()
                self._on_frames(frames)
            except zmq.ContextTerminated:
                return
            except Exception:
                self._log("receive", "receiving a report of a group failed", exc_info=True)
            # Receiving does not suspend while messages are queued, so yield to the other tasks.
            await asyncio.sleep(0)

    def _on_frames(self, frames: list[bytes]) -> None:
        sender, data = frames
        report = self._decoder.decode(data)
        if report.epoch < self.table.groups[report.group].epoch:
            self._log(
                f"stale {report.group}", "ignored a report of group %d for old epoch %d", report.group, report.epoch
            )
            return
        self._watched[report.group].sender = sender
        self._has_report.set()
        gone = self._watch(report)
        self.act(self.table.on_report(report, clock.monotonic(), gone))

    def _watch(self, report: GroupReportMessage) -> frozenset[str]:
        """Watch the processes that the report names, and no others. Returns the names of those that are dead."""
        watched = self._watched[report.group]
        if report.epoch != watched.epoch:
            # A group has one current epoch. No process of the previous one may survive, unless it has joined this one.
            for ref in watched.processes.keys() & set(report.members):
                self._unwatch(watched.processes.pop(ref))
            self._kill_members(report.group, watched.epoch)
            watched.epoch = report.epoch
        watched.report = report
        wanted = [report.supervisor, *report.members]
        for ref in [ref for ref in watched.processes if ref not in wanted]:
            self._unwatch(watched.processes.pop(ref))
        gone = set()
        for ref in wanted:
            if ref not in watched.processes:
                page = self._paths.heartbeat(report.group, report.epoch, ref.name) if ref.name != SUPERVISOR else None
                try:
                    watch = ProcessWatch(ref, page)
                except ProcessLookupError:
                    gone.add(ref.name)
                    continue
                except OSError as e:
                    # Running out of descriptors proves nothing about the process. The next report retries.
                    self._log(f"watch {report.group}", "cannot watch %s of group %d: %s", ref, report.group, e)
                    continue
                watched.processes[ref] = watch
                self._loop.add_reader(watch.exit_fd, self._on_exit, report.group, ref)
        return frozenset(gone)

    # Processes

    def _on_exit(self, group: int, ref: ProcessRef) -> None:
        watched = self._watched[group]
        watch = watched.processes.pop(ref, None)
        if watch is None:
            return
        self._unwatch(watch)
        self.act(self.table.on_process_exit(group, watched.epoch, ref.name, clock.monotonic()))

    def _watch_threads(self, group: int, ref: ProcessRef, watch: ProcessWatch) -> None:
        for pidfd in watch.watch_threads():
            self._loop.add_reader(pidfd, self._on_thread_end, group, ref, watch, pidfd)

    def _on_thread_end(self, group: int, ref: ProcessRef, watch: ProcessWatch, pidfd: int) -> None:
        self._loop.remove_reader(pidfd)
        watch.forget_thread(pidfd)
        for delay in THREAD_END_CHECKS:
            self._loop.call_later(delay, self._check_dead, group, ref, watch)

    def _check_dead(self, group: int, ref: ProcessRef, watch: ProcessWatch) -> None:
        if self._watched[group].processes.get(ref) is watch and watch.state() == "X":
            self._on_exit(group, ref)

    def _unwatch(self, watch: ProcessWatch) -> None:
        for descriptor in (watch.exit_fd, *watch.thread_pidfds):
            self._loop.remove_reader(descriptor)
        watch.close()

    async def _observe(self) -> None:
        while True:
            await self._has_report.wait()
            serving = []
            for g in self.table.groups.values():
                try:
                    if g.lifecycle.is_ready:
                        serving.append(g)
                        self._observe_group(g.id)
                    else:
                        self._observe_supervisor(g.id)
                except Exception:
                    self._log(f"observe {g.id}", "observing group %d epoch %d failed", g.id, g.epoch, exc_info=True)
            calm = not any(g.lifecycle.suspicions for g in serving)
            await asyncio.sleep(
                until_next(clock.monotonic(), HEALTHY_POLL_INTERVAL_S if calm else SUSPECT_POLL_INTERVAL_S)
            )

    def _observe_group(self, group: int) -> None:
        now = clock.monotonic()
        watched = self._watched[group]
        for ref, watch in watched.processes.items():
            if not watch.thread_pidfds:
                self._watch_threads(group, ref, watch)
        obs, dead = observe(watched.processes.values(), self._args, now, compilers=self._compilers)
        if dead:
            self._on_exit(group, dead[0])
            return
        self.act(self.table.on_observation(group, watched.epoch, obs, now))
        lifecycle = self.table.groups[group].lifecycle
        if lifecycle.is_ready and lifecycle.is_stalled and now - watched.stall_told_at >= REPORT_INTERVAL_S:
            watched.stall_told_at = now
            self._tell_supervisor(StalledMessage(group, watched.epoch))

    def _observe_supervisor(self, group: int) -> None:
        supervisor = self._watched[group].supervisor()
        if supervisor is not None and self.table.needs_another_supervisor(group, clock.monotonic()):
            self._log(f"supervisor {group}", "the supervisor of group %d hangs, and is killed", group)
            supervisor.kill()  # the launcher restarts it

    def end(self, order: KillGroupMessage) -> None:
        watched = self._watched[order.group]
        first = order.epoch > watched.kill_requested
        watched.kill_requested = max(order.epoch, watched.kill_requested)
        # The supervisor also sees a process exit, and knows the cause better.
        if not (first and order.kind == "exit"):
            self._tell_supervisor(order)
        if order.epoch != watched.epoch or watched.kill_timer is not None:
            return
        supervisor = watched.supervisor()
        able = supervisor is not None and supervisor.state() not in "TtX"
        delay = SUPERVISOR_KILL_TIMEOUT_S if able else 0.0
        if able and order.site == "detokenizer":
            delay = HEALTHY_RANKS_KILL_TIMEOUT_S
        if able and order.kind == "hang":
            delay += REPORT_TIMEOUT_S
        watched.kill_timer = self._loop.call_later(delay, self._kill_members, order.group, order.epoch)

    def _tell_supervisor(self, message: KillGroupMessage | StalledMessage) -> None:
        """The message is lost if the socket is gone or full. Both kinds are repeated."""
        if (sender := self._watched[message.group].sender) is not None:
            sent = self._socket.send_multipart([sender, msgspec.msgpack.encode(message)], flags=zmq.NOBLOCK)
            asyncio.ensure_future(sent).add_done_callback(lambda future: future.exception())

    def _kill_members(self, group: int, epoch: int) -> None:
        watched = self._watched[group]
        if watched.kill_timer is not None:
            watched.kill_timer.cancel()
            watched.kill_timer = None
        if watched.epoch != epoch:
            return
        for ref, watch in watched.processes.items():
            if ref.name != SUPERVISOR:
                try:
                    watch.kill()
                except OSError as e:
                    logger.error("cannot kill %s of group %d epoch %d: %s", ref, group, epoch, e)
