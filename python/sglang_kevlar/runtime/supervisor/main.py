"""The supervisor: the parent process of one worker group.

It starts the group's ranks and detokenizer. When one of them exits, it ends the epoch for all, and starts the next
epoch. For a fast start, members are forked from a process that has already imported SGLang
(`runtime.supervisor.forkserver`). The supervisor reports the group's state to the frontends.
`runtime.supervisor.controller` decides when processes start and stop, and features take part through
`runtime.supervisor.plugins`.

The supervisor imports neither torch nor SGLang, so it starts immediately and has few causes of failure. It has one
thread, because the kernel kills children when the thread that started them exits.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import msgspec
import zmq
from msgspec.structs import replace

from sglang_kevlar.config.plan import EXIT_CONFIG, EXIT_NEW_PLAN, LaunchPlan, Paths, group_plan
from sglang_kevlar.core import clock
from sglang_kevlar.core.causes import with_culprit, with_last_words
from sglang_kevlar.core.evidence import FailureFacts, Site
from sglang_kevlar.core.group_messages import (
    REPORT_INTERVAL_S,
    GroupReportMessage,
    KillGroupMessage,
    ProcessRef,
    StalledMessage,
)
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.recovery import Obstacle, Obstacles
from sglang_kevlar.runtime.monitor.failure_watch import FailureWatch
from sglang_kevlar.runtime.processes.linux import adopt_orphans, identify
from sglang_kevlar.runtime.processes.process import forget, reap_adopted, record
from sglang_kevlar.runtime.processes.run_dir import end_recorded
from sglang_kevlar.runtime.processes.shutdown import SIGNAL_GRACE_S, Stage
from sglang_kevlar.runtime.processes.status import StatusWriter
from sglang_kevlar.runtime.supervisor import group_files
from sglang_kevlar.runtime.supervisor.commands import Commands, engine_commands, meeting_port
from sglang_kevlar.runtime.supervisor.companions import Companions
from sglang_kevlar.runtime.supervisor.controller import EpochController, EpochEnd, RecoveryMethod
from sglang_kevlar.runtime.supervisor.forkserver_client import ForkServerClient
from sglang_kevlar.runtime.supervisor.hang_reports import HangReports, SnapshotRound
from sglang_kevlar.runtime.supervisor.member import EarlyEnds, Member, has_failed_by_itself
from sglang_kevlar.runtime.supervisor.new_processes import NewProcesses
from sglang_kevlar.runtime.supervisor.orders import Order, Rendezvous
from sglang_kevlar.runtime.supervisor.plugins import SupervisorContext, SupervisorPlugin
from sglang_kevlar.runtime.supervisor.standby_capacity import why_no_capacity
from sglang_kevlar.runtime.supervisor.start_progress import StartProgress
from sglang_kevlar.runtime.supervisor.stderr import PassThrough
from sglang_kevlar.runtime.supervisor.warm_standby import WarmStandby
from sglang_kevlar.runtime.switch_files import SwitchFiles

#: After these signals, a GPU may have written to arbitrary memory.
_FAULT_SIGNALS = (signal.SIGABRT, signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL)
#: How long to wait after a report before acting on it. The frontend has usually received it by then.
_REPORT_DELIVERY_S = 0.05
#: How long killed members may delay a new plan. A rank on a dead GPU may never exit.
_NEW_PLAN_TIMEOUT_S = 10.0

#: creates the recovery methods that follow the warm standby, the fastest first
MakeMethods = Callable[[EpochController[Member]], Sequence[RecoveryMethod[Member]]]


class NewPlanError(Exception):
    """Ends a supervisor whose successor runs in the same process, so that SGLang need not be imported again."""

    def __init__(self, forks: ForkServerClient) -> None:
        self.forks = forks


class Supervisor(EpochController[Member]):
    """Runs the loop that watches the processes of one worker group, and carries out the decisions of its base class."""

    def __init__(
        self,
        paths: Paths,
        plan: LaunchPlan,
        group: int,
        commands: Commands,
        meet: Callable[[], Rendezvous],
        *,
        fork_server: Sequence[str] | ForkServerClient | None = None,
        status: StatusWriter | None = None,
        exit_on_failed_start: bool = False,
        plugins: Sequence[type[SupervisorPlugin]] = (),
        methods: MakeMethods = lambda group: [NewProcesses(group)],
    ) -> None:
        """``commands``: the command line of each member. ``meet``: returns the rendezvous address of the next epoch.
        ``fork_server``: the command line of the fork server, or a predecessor's; None for cold starts only. ``status``:
        the pipe to the launcher. ``exit_on_failed_start``: see `EpochController`. ``plugins``: the features' classes,
        which are instantiated here and called in this order. ``methods``: see `MakeMethods`.
        """
        os.environ.update(plan.rank_environment)  # for the fork server, and for cold starts
        self._paths = paths
        self._plan = plan
        self._group = group
        self._commands = commands
        self._meet = meet
        self._status = status
        identity = identify(os.getpid())
        assert identity is not None
        self._self_ref = ProcessRef("supervisor", *identity)
        #: the order for the current epoch
        self._order = Order(0, 0)
        #: dead members whose files and child processes still have to be removed
        self._dead: list[Member] = []
        self._next_report = 0.0
        self._switches = SwitchFiles(paths, group)
        #: whether the last epoch that served has failed by itself
        self._had_crashed = False
        #: not None while an epoch serves
        self._failure_watch: FailureWatch | None = None
        #: of the last epoch that has ended
        self._facts = FailureFacts()
        self._slowest_start_s = 0.0
        # At the first start, a rank may wait for the download or the compiler of another group.
        self._progress = StartProgress(os.getppid() if exit_on_failed_start else os.getpid())
        #: when to exit for a new plan even if members are left
        self._new_plan_deadline = float("inf")
        #: when the first SIGTERM came that `_obey_sigterm` has not acted on
        self._sigterm_at: float | None = None
        #: the newest report, encoded
        self._last_report = b""
        self._handlers: dict[object, Callable[[], None]] = {}
        self._poller = zmq.Poller()
        self._terminal = PassThrough()
        loop = self.log, self._watch, self._unwatch
        if isinstance(fork_server, ForkServerClient):
            self._forks = fork_server
            self._forks.hand_to(*loop)
        else:
            self._forks = ForkServerClient(fork_server, plan.kevlar.start_timeout, *loop)
        self._companions = Companions(
            paths, plan.launch_id, group, self._forks, self._watch, self._unwatch, self._pass_on
        )
        context = SupervisorContext(paths, plan, group, self, self._companions)
        self._plugins = [plugin(context) for plugin in plugins]
        self._hang_reports = HangReports(self._begin_snapshots, self.log)
        self._early = EarlyEnds(self._watch, self._unwatch, self._on_early_end)
        self._standby = WarmStandby(self, self._promote_member, self._why_state_is_unusable, self._why_no_capacity)
        ruled_out: Obstacles = {}
        if plan.why_no_reset and not plan.makes_next:
            ruled_out["reset"] = Obstacle("unsupported", plan.why_no_reset)
        super().__init__(
            plan.kevlar,
            list(commands),
            ladder=lambda group: [self._standby, *methods(group)] if plan.makes_next else methods(group),
            ruled_out=ruled_out,
            fork_server=self._forks,
            clock=clock.monotonic,
            exit_on_failed_start=exit_on_failed_start,
            on_device=plan.on_device,
        )
        if plan.why_idle:
            self.phase, self._cause, self._next_start = "down", plan.why_idle, float("inf")
        self._connect()
        self._wakeup = self._catch_signals()

    # -- the loop

    def run(self) -> int:
        """Run until SIGTERM, or until a failure that a retry would not fix. Returns the exit status.

        Raises NewPlanError.
        """
        self._clean_up()  # in case an earlier supervisor was killed, and left processes
        group_files.remove_of_all_processes(self._plan.launch_id, self._group)
        group_files.remove(self._paths, self._plan.launch_id, self._group)
        self.epoch = group_files.read_epoch(self._paths, self._group)
        adopt_orphans()
        while not self._finished() and clock.monotonic() < self._new_plan_deadline:
            self._poll_other_nodes()
            now = clock.monotonic()
            if self._stop_deadline is None and any(plugin.has_new_plan() for plugin in self._plugins):
                self._stop_for_new_plan(now)
            if self._stop_deadline is None and (started := self._forks.step()) is not None:
                # Not under the group's name, because processes recorded there are killed with their epoch.
                record(self._paths.processes, f"template{self._group}", started.identity)
            for plugin in self._plugins:
                plugin.poll()
            if now >= self._start_at():
                self._start()
            self._early.step()
            if self._hang_reports.poll() or now >= self._next_report:
                self.report()
            for source, _ in self._poller.poll(self._timeout_ms()):
                # An earlier handler in this loop iteration may have removed this one.
                if (handler := self._handlers.get(source)) is not None:
                    handler()
            self._obey_sigterm()
            self._check_deadlines()
        self._companions.end()
        if not (hands_over := self._can_hand_over()):
            self._forks.end()
        self.phase = "stopped"
        self.report()
        self._disconnect()
        if hands_over:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)  # until the successor handles it
            signal.set_wakeup_fd(-1)
            self._on_signal()
            self._obey_sigterm()
            if self._exit_status == EXIT_NEW_PLAN:
                raise NewPlanError(self._forks)
        return self._exit_status

    def _can_hand_over(self) -> bool:
        if self._exit_status != EXIT_NEW_PLAN or self._all() or self._exit_on_failed_start:
            return False
        return bool(self._forks.pids) and not group_plan(self._paths, self._group).why_idle

    def _stop_for_new_plan(self, now: float) -> None:
        self._exit_status, self._new_plan_deadline = EXIT_NEW_PLAN, now + _NEW_PLAN_TIMEOUT_S
        if self.members and not self.has_ended:
            self.end_epoch(EpochEnd("it moves to other devices", planned=True, by_itself=False, kind="operator"))
        self._standby.discard()
        self._stop_deadline = now

    def _poll_other_nodes(self) -> None:
        """Handle messages from other hosts. The supervisors of multi-node groups override this."""

    def _timeout_ms(self) -> int:
        parts = self._forks, self._early, self._hang_reports
        deadline = min(self._next_report, self._next_deadline(), *(part.next_deadline for part in parts))
        return max(0, int((deadline - clock.monotonic()) * 1000) + 1)

    def _watch(self, source: object, handler: Callable[[], None], flags: int = zmq.POLLIN) -> None:
        self._handlers[source] = handler
        self._poller.register(source, flags)

    def _unwatch(self, source: object) -> None:
        if self._handlers.pop(source, None) is not None:
            self._poller.unregister(source)

    # -- one epoch

    def begin_epoch(self, ahead: bool = False) -> int:
        epoch = group_files.next_epoch(self._paths, self._group)
        meeting = self._meet()
        if not ahead:
            if meeting.notes is None:
                meeting = meeting._replace(notes=self._choose_start(meeting.port))
            for plugin in self._plugins:
                plugin.on_start(meeting)
        afresh = self.last_end.planned and not ahead
        worn_s = self._probation().worn_s
        self._order = Order(epoch, meeting.port, meeting.host, afresh=afresh, ahead=ahead, worn_s=worn_s)
        return epoch

    def _choose_start(self, meeting_port: int) -> dict[str, int]:
        return {name: note for plugin in self._plugins for name, note in plugin.choose_start(meeting_port).items()}

    def _why_no_capacity(self) -> str:
        return why_no_capacity(self._paths, self._plan, self._group)

    def _why_state_is_unusable(self, permanent_only: bool = False) -> str:
        return next(filter(None, (plugin.why_state_is_unusable(permanent_only) for plugin in self._plugins)), "")

    def join(self, member: Member) -> None:
        member.join(self._order)

    def _promote_member(self, member: Member) -> None:
        member.promote(replace(self._order, ahead=False))

    def new_member(self, slot: str, arguments: Sequence[str] = ()) -> Member:
        member = Member(slot, [*self._commands[slot], *arguments], self._forks)
        record(self._paths.processes, f"g{self._group}.{member.record_name}", member.process.identity)
        self._watch(member.process.exit_fd, partial(self._on_exit, member))
        self._watch(member.ready_fd, partial(self._read_status, member))
        self._watch(member.stderr.fileno(), partial(self._on_stderr, member))
        self._watch(member.stacks.fileno(), partial(self._on_stacks, member))
        return member

    def _read_status(self, member: Member) -> None:
        for message in member.messages():
            self._on_status(member, message)
        if member.ready_closed:
            self._unwatch(member.ready_fd)

    def _become_ready(self, now: float) -> None:
        self._slowest_start_s = max(self._slowest_start_s, now - self.started_at)
        pids = {name: member.process.pid for name, member in self.members.items()}
        self._failure_watch = FailureWatch(self._paths, self._group, self.epoch, pids)
        super()._become_ready(now)

    def _on_ready(self) -> None:
        self._progress = StartProgress(os.getpid())
        for each in self.members.values():
            each.stderr.forget()
        if self._plan.makes_next:
            self._early.begin(self.members.values())
        if self._status is not None:
            self._status.send({"status": "ready"})
        if self.method.starts_ranks:
            for plugin in self._plugins:
                plugin.on_ready(clock.monotonic() - self.started_at)

    def _on_ranks_lost(self, end: EpochEnd) -> None:
        for plugin in self._plugins:
            plugin.on_epoch_end(end)

    def _is_start_progressing(self) -> bool:
        return self._progress.has_progressed()

    def _examine(self, end: EpochEnd) -> FailureFacts:
        """Assemble the record of this epoch's end, once. If it serves, no member may have been reaped or killed yet."""
        if self._failure_watch is not None:
            facts = with_last_words(self._failure_watch.examine(end.facts), end.cause, has_served=True)
            self._failure_watch = None
            probation = self._probation()
            self._facts = replace(facts, was_reset=probation.was_reset, probation_s=probation.remaining_s)
            self._switches.save_facts(self.epoch, self._facts)
        elif self.phase != "ready":
            self._facts = self._examine_failed_start(end)
        return self._facts

    def _examine_failed_start(self, end: EpochEnd) -> FailureFacts:
        facts = with_last_words(end.facts, end.cause, has_served=False)
        has_other_cause = facts.has_lost_peer or facts.is_hardware or facts.needs_new_launch
        if end.by_itself and not has_other_cause:
            self._switches.blame_unfinished_check(self.epoch, end.cause)
        return replace(facts, diagnosis=facts.diagnosis or self._switches.diagnose(self.epoch))

    def end_epoch(self, end: EpochEnd) -> None:
        self._hang_reports.on_epoch_end()
        facts = self._examine(end)
        if self.phase == "ready":
            self._had_crashed = end.by_itself and not facts.has_lost_peer and not facts.is_injected
        cause = end.cause if end.names_culprit else with_culprit(facts.diagnosis, end.cause)
        end = dataclasses.replace(end, cause=cause, facts=facts)
        if facts.diagnosis is not None and facts.diagnosis.feature:
            # The next epoch lacks that feature, and the restart method is not to blame.
            end = dataclasses.replace(end, by_itself=False, passing=True)
        if self.phase != "ready" and not self.method.starts_ranks:
            end = dataclasses.replace(end, passing=True)  # new ranks have not been tried yet
        super().end_epoch(end)
        self._tell_launcher_of(end)

    def _tell_launcher_of(self, end: EpochEnd) -> None:
        """See `runtime.launcher.give_up`."""
        if self._status is None:
            return
        has_served = self.served_s is not None and not self.was_refused_early
        has_remedy = end.planned or end.passing or any(plugin.is_worth_waiting() for plugin in self._plugins)
        self._status.send(
            {
                "status": "down",
                "cause": end.cause,
                "has_served": has_served,
                "has_remedy": has_remedy,
                "needs_new_launch": end.facts.needs_new_launch,
                "next_start_in_s": max(0.0, self._next_start - clock.monotonic()),
            }
        )

    def _has_fallback(self, end: EpochEnd) -> bool:
        return super()._has_fallback(end) or any(plugin.may_fix_failed_start() for plugin in self._plugins)

    def _on_stderr(self, member: Member) -> None:
        data = member.stderr.read()
        if data is None:
            self._unwatch(member.stderr.fileno())
        elif data:
            self._pass_on(data)

    def _pass_on(self, stderr: bytes) -> None:
        self._terminal.write(stderr)
        if self._terminal.waiting:
            self._watch(self._terminal.fileno(), self._on_terminal, zmq.POLLOUT)

    def _on_stacks(self, member: Member) -> None:
        self._terminal.write(self._hang_reports.read_from(member))
        if member.stacks.closed:
            self._unwatch(member.stacks.fileno())

    def _begin_snapshots(self, doomed: Site | None) -> SnapshotRound:
        """``doomed``: see `SnapshotRound`."""
        page_of = partial(self._paths.heartbeat, self._group, self.epoch)
        return SnapshotRound(self.members.values(), page_of, doomed, self._plan.kevlar.hang_timeout)

    def _on_terminal(self) -> None:
        self._terminal.flush()
        if not self._terminal.waiting:
            self._unwatch(self._terminal.fileno())

    def _on_exit(self, member: Member) -> None:
        self._unwatch(member.process.exit_fd)
        self._read_status(member)  # its last message may say more than its exit status
        while data := member.stderr.read():
            self._terminal.write(data)
        if self.is_member(member) and self._failure_watch is not None:
            self._examine(EpochEnd(member.describe_exit(member.process.early_status())))
        status = member.process.reap()
        assert status is not None
        # A warm standby cannot write to shared memory before its promotion (`kv.persistent.standby_memory`).
        if -status in _FAULT_SIGNALS and not self._standby.has(member):
            for plugin in self._plugins:
                plugin.on_memory_fault()
        self._on_dead(
            member, member.describe_exit(status), by_itself=has_failed_by_itself(status), hopeless=status == EXIT_CONFIG
        )
        self._unwatch(member.ready_fd)
        self._unwatch(member.stderr.fileno())
        self._unwatch(member.stacks.fileno())
        member.close()
        group_files.remove_gauges(self._paths, member.process.pid)
        self._dead.append(member)
        self._reap_adopted()
        self.clean_up_if_gone()

    def _on_early_end(self, member: Member) -> None:
        if not self.is_member(member):
            return
        self._read_status(member)
        status = member.process.early_status()
        self._standby.on_ending(member, member.describe_exit(status), by_itself=has_failed_by_itself(status))

    def _given_up(self, cause: str) -> EpochEnd:
        end = super()._given_up(cause)
        # The exit of a process with much memory outlasts the wait for it, but its exit status is known already.
        for member in self.members.values():
            if member.process.ending():
                status = member.process.early_status()
                return dataclasses.replace(
                    end, cause=member.describe_exit(status), by_itself=has_failed_by_itself(status)
                )
        return end

    def _report_first(self) -> None:
        self.report()
        time.sleep(_REPORT_DELIVERY_S)

    def _quit_cause(self) -> str:
        for member in self.members.values():
            if line := member.stderr.last_with("watchdog timeout"):
                return f"{member.name}'s watchdog (--watchdog-timeout): {line}"
        values = [f"{m.name}: {line}" for m in self.members.values() if (line := m.stderr.last_error())]
        return " | ".join(["SIGQUIT, by which SGLang asks to stop the server", *values])

    def _clean_up(self, dead: str = "") -> None:
        """Kill the recorded processes of this group, or only those of one dead member, and wait for them to exit."""
        if not end_recorded(self._paths, f"g{self._group}.{dead}"):
            self.log("processes of an earlier epoch do not exit")

    def _on_epoch_gone(self) -> None:
        for member in self._dead:
            self._clean_up(member.record_name)
            forget(self._paths.processes, f"g{self._group}.{member.record_name}")
            group_files.remove_of_process(self._plan.launch_id, self._group, member.process.pid)
        self._dead.clear()
        living = {member.epoch for member in (*self.members.values(), *self._standby.members.values())}
        group_files.remove(self._paths, self._plan.launch_id, self._group, living)
        if self._exit_status and self._status is not None:
            self._status.send({"status": "failed", "cause": self._cause})

    # -- the frontends, and signals

    def _connect(self) -> None:
        self._controls: list[zmq.Socket[bytes]] = []
        for address in self._frontends():
            control: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.DEALER)
            # Each report is complete. So while there is no frontend, only the newest one is kept.
            control.setsockopt(zmq.CONFLATE, 1)
            control.setsockopt(zmq.RECONNECT_IVL, 20)
            control.setsockopt(zmq.RECONNECT_IVL_MAX, 200)
            control.connect(address)
            self._watch(control, partial(self._on_message, control))
            self._controls.append(control)

    def _frontends(self) -> list[str]:
        """Where each frontend of this launch gets reports."""
        return [Paths(self._paths.run_dir, number).control for number in range(self._plan.frontends)]

    def _disconnect(self) -> None:
        # A socket with CONFLATE drops its unsent message on close, whatever its linger time. So the last report is
        # repeated on a socket without CONFLATE.
        for control in self._controls:
            control.close(linger=0)
        for address in self._frontends():
            last: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.DEALER)
            last.connect(address)
            last.send(self._last_report)
            # On a busy machine, it may take half a second until the last report is sent.
            last.close(linger=500)
        zmq.Context.instance().term()

    def _on_message(self, control: zmq.Socket[bytes]) -> None:
        try:
            message = msgspec.msgpack.decode(control.recv(zmq.NOBLOCK), type=KillGroupMessage | StalledMessage)
        except (zmq.Again, msgspec.DecodeError) as error:
            if not isinstance(error, zmq.Again):
                self.log(f"ignored a message that is not ours: {error}")
            return
        if message.group != self._group or self._plan.why_idle:
            return
        is_serving = message.epoch == self.epoch and self.phase == "ready"
        if isinstance(message, StalledMessage):
            if is_serving:
                self._hang_reports.on_stall(self.epoch)
            return
        if message.kind == "unfit":
            self._on_refused(message.epoch)
        if message.urgent:
            self._skip_backoff(message.epoch)
        obey = partial(self._on_kill_order, message.epoch, message.cause, message.planned, message.site)
        if message.kind == "hang" and is_serving:
            self._hang_reports.on_verdict(self.epoch, message.site, obey)
        else:
            obey()

    def report(self) -> None:
        now = clock.monotonic()
        self._next_report = now + REPORT_INTERVAL_S
        down = self.phase in ("down", "stopped")
        ready = self.phase == "ready"
        has_returned = ready and self._has_lost_service
        must_wait = self._standby.is_complete and self._why_state_is_unusable()
        report = GroupReportMessage(
            group=self._group,
            epoch=self.epoch,
            phase=self.phase,
            supervisor=self._self_ref,
            members=[] if down else [ProcessRef(m.name, *m.process.identity) for m in self.members.values()],
            init_info=self._init_info() if ready else None,
            shadow_endpoints=self._shadow_endpoints() if ready else [],
            cause="; ".join(filter(None, (self._cause, self._stuck_text))),
            kind=self._kind if down else None,
            retry_in=max(0.0, self._next_start - now) if down and not self._plan.why_idle else 0.0,
            formed=self._formed if ready else None,
            formed_s=self._ready_at - self.started_at if ready and self._ready_at is not None else 0.0,
            recovery=self._recovery if has_returned else None,
            worn_s=self._probation().worn_s if has_returned else 0.0,
            next_epoch="starting" if must_wait else self._standby.state,
            next_number=self._standby.number if self._standby.is_complete else None,
            hang_report=self._hang_reports.recent,
        )
        self._send_report(report)

    def _send_report(self, report: GroupReportMessage) -> None:
        self._last_report = msgspec.msgpack.encode(report)
        for control in self._controls:
            with contextlib.suppress(zmq.Again):  # there is no frontend now; the next report is complete again
                control.send(self._last_report, zmq.NOBLOCK)

    def _shadow_endpoints(self) -> list[str]:
        """The KV replication endpoint of each rank, in rank order. Empty if no rank has one."""
        values = [each.shadow_endpoint for each in self._rank_infos()]
        return [endpoint or "" for endpoint in values] if any(values) else []

    def _init_info(self) -> dict[str, object] | None:
        """The first rank's ready message, plus where all ranks loaded their weights from and where they offer them."""
        first = self.members.get("rank0")
        if first is None or first.init_info is None:
            return None
        info, ranks = InitInfo.read(first.init_info), self._rank_infos()
        info.weights_from = ", ".join(dict.fromkeys(each.weights_from for each in ranks if each.weights_from))
        info.weights_at = [str(each.weights_at) for each in ranks]
        if info.switches is not None:  # they may have changed since, and a new frontend has to know
            info.switches = self._switches.read() or info.switches
            info.had_crashed = self._had_crashed
            info.start_s = self._slowest_start_s
        return info.added_to(first.init_info)

    def _rank_infos(self) -> list[InitInfo]:
        """The ready message of each rank on this host, in rank order."""
        members = [self.members.get(f"rank{rank}") for rank in self._plan.ranks]
        return [InitInfo.read(member.init_info) for member in members if member is not None]

    def _catch_signals(self) -> socket.socket:
        ours, theirs = socket.socketpair()
        for end in (ours, theirs):
            end.setblocking(False)
        signal.set_wakeup_fd(theirs.fileno(), warn_on_full_buffer=False)
        self._wakeup_writer = theirs
        # These handlers do nothing: `_on_signal` reads the signals from the socket. SIG_IGN would be inherited by the
        # members. SGLang's scheduler sends SIGQUIT to its parent to stop the whole server, after an exception and when
        # its watchdog fires.
        signal.signal(signal.SIGQUIT, lambda *_: None)
        signal.signal(signal.SIGINT, lambda *_: None)
        signal.signal(signal.SIGTERM, lambda *_: None)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        self._watch(ours.fileno(), self._on_signal)
        return ours

    def _on_signal(self) -> None:
        try:
            numbers = self._wakeup.recv(64)
        except BlockingIOError:
            return
        self._reap_adopted()
        if signal.SIGQUIT in numbers:
            self._on_quit()
        if signal.SIGTERM in numbers and self._sigterm_at is None:
            self._sigterm_at = clock.monotonic()

    def _obey_sigterm(self) -> None:
        """Shut down, unless the signal went to all processes and the launcher drains. Called with each report."""
        if self._sigterm_at is None:
            return
        if not Stage.STOP.has_begun(self._paths):
            waited_s = clock.monotonic() - self._sigterm_at
            if self._serves_drain(waited_s) if Stage.DRAIN.has_begun(self._paths) else waited_s < SIGNAL_GRACE_S:
                return
        self._sigterm_at = None
        self._exit_status = 0 if self._exit_status == EXIT_NEW_PLAN else self._exit_status
        self._on_shutdown()

    def _serves_drain(self, waited_s: float) -> bool:
        """Whether the group is still needed. Here the launcher decides that, and then begins `Stage.STOP`."""
        return True

    def _stop(self) -> None:
        super()._stop()
        for member in self._all():
            member.process.signal(signal.SIGTERM)

    def _reap_adopted(self) -> None:
        """Reap adopted orphans, such as the children of dead members."""
        members = {member.process.pid for member in self._all()}
        reap_adopted(members.union(self._forks.pids, self._companions.pids))

    def log(self, text: str) -> None:
        stamp = time.strftime("%Y-%m-%d %H:%M:%S")
        self._terminal.write(f"[{stamp} kevlar] worker group {self._group}: {text}\n".encode())


#: Creates and runs the supervisor of a group, and returns the exit status. Takes the paths, the plan, the number of the
#: group, the pipe to the launcher, and further keyword arguments for `Supervisor`.
RunSupervisor = Callable[[Paths, LaunchPlan, int, StatusWriter | None, dict[str, Any]], int]


def run_on_one_host(
    paths: Paths, plan: LaunchPlan, group: int, status: StatusWriter | None, options: dict[str, Any]
) -> int:
    """The `RunSupervisor` for a group whose ranks are all on this host."""
    commands = engine_commands(paths, plan, group)
    return Supervisor(
        paths, plan, group, commands, lambda: Rendezvous(meeting_port(plan, group)), status=status, **options
    ).run()


def main(run: RunSupervisor = run_on_one_host) -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("--run-dir", required=True)
    parser.add_argument("--group", type=int, required=True)
    parser.add_argument("--status-fd", type=int)
    parser.add_argument("--exit-on-failed-start", action="store_true")
    args = parser.parse_args()
    paths = Paths(args.run_dir)
    plan = group_plan(paths, args.group)
    command = [sys.executable, "-m", "sglang_kevlar.runtime.supervisor.forkserver", "--run-dir", paths.run_dir]
    command += ["--group", str(args.group)]
    status = None if args.status_fd is None else StatusWriter(args.status_fd)
    options: dict[str, Any] = {
        "fork_server": command if plan.kevlar.warm_start == "auto" and not plan.why_idle else None,
        "exit_on_failed_start": args.exit_on_failed_start,
    }
    while True:
        try:
            return run(paths, plan, args.group, status, options)
        except NewPlanError as handover:
            plan, options = group_plan(paths, args.group), {"fork_server": handover.forks}
        if status is not None:
            status.send({"status": "new plan"})
