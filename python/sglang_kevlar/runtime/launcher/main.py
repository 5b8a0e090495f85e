"""The launcher starts, monitors, restarts and stops all other processes of a server.

It imports neither torch nor SGLang. One loop waits for exits, status pipes and signals with a selector.
"""

from __future__ import annotations

import functools
import os
import resource
import selectors
import signal
import socket
import sys
from collections.abc import Callable, Sequence
from importlib.metadata import PackageNotFoundError, version
from typing import Protocol

from sglang_cpu.threads import SERVERS_ENV
from sglang_kevlar.config import cli, flag_errors, given_flags, removed_flags
from sglang_kevlar.config.files import read_json
from sglang_kevlar.config.plan import (
    EXIT_CONFIG,
    EXIT_FAILED_START,
    EXIT_NEW_PLAN,
    FINAL_RESPONSES_TIMEOUT_S,
    KevlarArgs,
    LaunchPlan,
    NodeArgs,
    Paths,
    group_plan,
)
from sglang_kevlar.core import clock
from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.runtime.launcher import engine_environment, give_up, signals
from sglang_kevlar.runtime.launcher.commands import FRONTEND, GATEWAY, Commands, Internal, engine_commands
from sglang_kevlar.runtime.launcher.hangs import LoopWatch
from sglang_kevlar.runtime.launcher.helpers import Helpers
from sglang_kevlar.runtime.launcher.holds import is_any_replica_held, may_have_changes
from sglang_kevlar.runtime.launcher.janitor import Janitor
from sglang_kevlar.runtime.launcher.listeners import known_listeners, listeners, require_port_for_registration
from sglang_kevlar.runtime.launcher.output import FrontendOutput, copied, log
from sglang_kevlar.runtime.launcher.standby_frontend import StandbyFrontend, Started
from sglang_kevlar.runtime.launcher.startup_progress import StartupProgress
from sglang_kevlar.runtime.processes import full_disks, persistent_memory
from sglang_kevlar.runtime.processes import run_dir as rundir
from sglang_kevlar.runtime.processes.held_ports import HeldPorts, PortTakenError
from sglang_kevlar.runtime.processes.linux import ProcessHandle
from sglang_kevlar.runtime.processes.persistent_memory import DescriptorKeeper
from sglang_kevlar.runtime.processes.process import PARENT_ENV, Child, describe_exit, reap_adopted, record, spawn
from sglang_kevlar.runtime.processes.shutdown import HOW_TO_CUT, DrainDeadline, Interrupts, Stage
from sglang_kevlar.runtime.processes.status import StatusReader, StatusWriter
from sglang_kevlar.version import __version__

#: the limit of open files that SGLang's processes ask for
OPEN_FILES_LIMIT = 65535
#: how long the supervisors have to stop their groups, after the frontend has exited
STOP_TIMEOUT_S = 30.0
#: where SGLang keeps compiled kernels
_DEFAULT_CACHE = "~/.cache/sglang"


class MultiNodeLauncher(Protocol):
    """Launches this host's share of a model that is spread over several hosts (SGLang's ``--nnodes``)."""

    def split(self, argv: Sequence[str]) -> tuple[NodeArgs | None, list[str]]:
        """This host's place among the nodes (None for a model on one host), and the other flags. Called first."""

    def run(self, node: NodeArgs, argv: Sequence[str]) -> int:
        """Called instead of a launch on one host, with the results of `split`. Returns the exit status."""


class _Role:
    """A slot for one process, which the launcher restarts whenever it exits."""

    def __init__(self, name: str, group: int | None, kevlar: KevlarArgs) -> None:
        self.name = name
        self.group = group
        self.backoff = Backoff(kevlar.restart_backoff, kevlar.restart_backoff_max)
        self.child: Child | None = None
        self.status: StatusReader | None = None
        #: only for a frontend or gateway; a supervisor makes its own output non-blocking
        self.output: FrontendOutput | None = None
        #: when the current process reported that it was ready
        self.ready_at: float | None = None
        #: whether any process of this role was ever ready
        self.was_ready = False
        #: when to start the next process; None while one runs, and if none follows
        self.due: float | None = None
        self.cause = ""
        #: whether the role ends with its current process
        self.is_dismissed = False
        #: used only for a supervisor
        self.history = give_up.ReplicaHistory()


class Launcher:
    """Runs the processes of one server."""

    def __init__(
        self,
        run_dir: rundir.RunDir,
        janitor: Janitor,
        kevlar: KevlarArgs,
        internal: Internal,
        commands: Commands,
        signal_socket: socket.socket,
        ports: HeldPorts,
    ) -> None:
        """``internal``: settings from the program that started the launcher. ``commands``: the command line of each
        role. ``signal_socket``: the result of `signals.record`. ``ports``: the ports that are already reserved.
        """
        self._ports = ports
        self._paths = Paths(run_dir.path)
        self._janitor = janitor
        self._preparation: Child | None = None
        self._run_dir = run_dir
        self._kevlar = kevlar
        self._internal = internal
        self._commands = commands
        self._owner = None if internal.status_fd is None else StatusWriter(internal.status_fd)
        self._selector = selectors.DefaultSelector()
        #: empty until the preparation has decided how many groups there are
        self._roles: list[_Role] = []
        self._helpers = Helpers(self._paths)
        #: whether this host is a follower node at present
        self._follows = internal.follows
        #: the name under which the gateway joins; None while this host runs no gateway
        self._gateway_name: str | None = None
        self._hangs = LoopWatch(self._paths, kevlar, supervisors=internal.follows)
        self._drain_s = DrainDeadline(kevlar.drain_timeout).seconds
        self._drain_renewed_at: int | None = None
        self._full_disks = full_disks.FullDiskNotes(run_dir.path)
        self._progress = StartupProgress(self._log_progress)
        self._standby = StandbyFrontend(
            lambda promotion_fd: self._spawn(self._roles[0], promotion_fd), self._watch, self._selector.unregister
        )
        #: the replica whose start has failed last, with the cause
        self._failed_start = ""
        #: when to ask again whether to give up, even if no start fails
        self._give_up_check_at = float("inf")
        self._exit_status = 0
        #: the stage of the shutdown: "frontend" (which may be a gateway), then "groups"; None while the server runs
        self._ending: str | None = None
        self._deadline = float("inf")
        self._interrupts = Interrupts()
        self._signals = signal_socket
        self._watch(signal_socket.fileno(), self._on_signal)
        self._watch_owner()

    # -- start

    def run(self) -> int:
        """Serve until a signal arrives, or an error occurs that no restart would fix. Returns the exit status."""
        status = self._prepare()
        if status == EXIT_NEW_PLAN:
            status = self._prepare()
        if status is not None:
            return status
        plan = read_json(self._paths.plan, LaunchPlan)
        try:
            if self._internal.front == FRONTEND and not (self._internal.groups_only or self._ports.listening):
                self._ports.keep(listeners(plan.host, plan.port, plan.kevlar))
        except PortTakenError as taken:
            log(str(taken))
            self._notify_owner(status="failed", cause=str(taken))
            return EXIT_CONFIG
        self._roles = self._roles_of(plan.kevlar.worker_groups, plan.frontends)
        self._helpers = Helpers(self._paths, plan.helpers)
        self._gateway_name = _gateway_name(plan)
        if plan.frontends > 1 or plan.kevlar.next_epoch == "off":
            self._standby.end()
        # The launcher only holds this memory: the ranks' KV caches and weights must outlive ranks and supervisors.
        self._pools = persistent_memory.create(self._paths.pools, plan.persistent_memory_names)
        if plan.keeps_on_device:
            self._keeper = DescriptorKeeper(self._paths.kept_descriptors)
            self._watch(self._keeper.fileno(), self._keeper.handle_request)
        self._notify_owner(status="prepared", run_dir=self._paths.run_dir, launch_id=self._run_dir.launch_id)
        self._progress.begin("starting the server's processes; each imports SGLang before it logs anything")
        for role in self._roles:
            role.due = 0.0
        while not self._finished():
            self._start_due()
            self._step()
            self._check_health()
            self._check_outdated()
        return self._exit_status

    def _roles_of(self, count: int, frontends: int) -> list[_Role]:
        os.environ[SERVERS_ENV] = str(max(1, count))  # groups divide the cores as separate servers do
        fronts = [] if self._internal.groups_only else [self._internal.front]
        fronts += [f"{front}{number}" for front in fronts for number in range(1, frontends)]
        groups = [_Role(f"g{group}.supervisor", group, self._kevlar) for group in range(count)]
        return [_Role(name, None, self._kevlar) for name in fronts] + groups

    def _prepare(self) -> int | None:
        """Run the preparation, which writes the plan. Returns an exit status if the launch must stop, else None."""
        if self._ending is not None:
            return self._exit_status
        self._progress.begin("importing SGLang to check the flags and the model's configuration")
        command = self._commands("prepare", 0)
        child = self._preparation = spawn("prepare", command, pass_fds=self._ports.listening)
        record(self._paths.processes, "prepare", child.identity)
        self._watch(child.exit_fd, lambda: None)
        while (status := child.reap()) is None:
            self._step()
            if self._ending is not None:
                child.kill()
        self._selector.unregister(child.exit_fd)
        self._preparation = None
        if self._ending is not None:
            return self._exit_status
        if status == 0:
            return None
        if status == EXIT_NEW_PLAN:
            return status
        self._notify_owner(status="failed", cause="the launch was refused, see standard error")
        if status < 0:
            log(f"preparation {describe_exit(status)}")
        return status if status > 0 else 1

    def _start_due(self) -> None:
        now = clock.monotonic()
        self._helpers.step(now)
        for role in self._roles:
            if self._restarts(role) and role.due is not None and now >= role.due:
                try:
                    self._start(role)
                except OSError as error:
                    # The machine has no capacity for another process. The processes that still serve must continue.
                    if not self._any_ready():
                        raise
                    delay = role.backoff.failed(0.0)
                    role.due = now + delay
                    log(f"{role.name} cannot be started: {error}; next try in {delay:g} s")
                    if role.group is not None:
                        role.history.on_down(now, has_served=False, has_remedy=False)
                        self._on_group_down(role, f"its supervisor cannot be started: {error}")
        if now >= self._standby.due:
            self._standby.spawn()

    def _restarts(self, role: _Role) -> bool:
        """A frontend that drains may hold requests for a group that has crashed. A gateway exits instead."""
        is_needed = self._ending == "frontend" and self._internal.front == FRONTEND and not self._exit_status
        return self._ending is None or (is_needed and role.group is not None and self._any_ready())

    def _start(self, role: _Role) -> None:
        """Raises OSError if the process cannot be created."""
        role.due, role.ready_at, role.cause = None, None, ""
        standby = self._standby.promote() if role.group is None else None
        role.child, role.status, role.output = standby or self._spawn(role)
        record(self._paths.processes, role.name, role.child.identity)
        self._watch(role.child.exit_fd, lambda: self._on_exit(role))
        self._watch(role.status.fileno(), lambda: self._on_status(role))

    def _spawn(self, role: _Role, promotion_fd: int | None = None) -> Started:
        """Raises OSError. ``promotion_fd``: makes the process a standby (`StandbyFrontend`)."""
        status, output = StatusReader(), None
        command = self._commands(role.name, 0) if role.group is None else self._commands("supervisor", role.group)
        command = [*command, "--status-fd", str(status.writer)]
        if role.group is not None and not self._any_ready():
            command.append("--exit-on-failed-start")
        passed = [status.writer, *(self._ports.listening if role.group is None else [])]
        if promotion_fd is not None:
            command += ["--turn-fd", str(promotion_fd)]
            passed.append(promotion_fd)
        start = functools.partial(spawn, role.name, command, pass_fds=passed)
        try:
            if role.group is None:
                environment = {**os.environ, "PYTHONUNBUFFERED": "1"}  # as at a terminal
                output = FrontendOutput(
                    self._selector, lambda out, err: start(stdout=out, stderr=err, environment=environment)
                )
            return Started(start() if output is None else output.child, status, output)
        except OSError:
            status.close()
            raise
        finally:
            os.close(status.writer)

    # -- the loop

    def _step(self) -> None:
        deadlines = [self._deadline, self._progress.due, self._standby.due, self._helpers.due, self._give_up_check_at]
        deadlines += [role.due for role in self._roles if role.due is not None]
        if self._may_hang():
            deadlines.append(self._hangs.next_poll)
        left = min(deadlines) - clock.monotonic()
        for key, _ in self._selector.select(None if left == float("inf") else max(0.0, left)):
            # An earlier handler in this loop iteration may have closed this file.
            if self._selector.get_map().get(key.fd) is key:
                key.data()
        if clock.monotonic() >= self._progress.due:
            self._progress.poll(self._not_ready())
        if clock.monotonic() >= self._deadline:
            self._on_shutdown_timeout()

    def _may_hang(self) -> list[Child]:
        """The processes that only the launcher monitors. None while the groups stop, which has its own deadline."""
        return [] if self._ending == "groups" else self._running(frontend=not self._follows)

    def _check_health(self) -> None:
        now = clock.monotonic()
        if now >= self._hangs.next_poll:
            for note in self._full_disks.new():
                log(note)
            for child, stalled_s in self._hangs.poll(self._may_hang(), now):
                log(f"{child.name} (pid {child.pid}) hangs: its event loop has stalled for {stalled_s:.0f} s; killed")
                child.kill()

    def _watch(self, fd: int, handler: Callable[[], None]) -> None:
        self._selector.register(fd, selectors.EVENT_READ, handler)

    def _any_ready(self) -> bool:
        """Whether any group has ever been ready."""
        return any(role.was_ready for role in self._roles if role.group is not None)

    def _not_ready(self) -> list[str]:
        """What the startup still waits for. One ready group is enough."""
        if self._ending is not None:
            return []
        if self._preparation is not None:
            check = "the check of the flags and the model's configuration"
            return [f"{check}, which needs a worker group to join" if self._kevlar.has_only_remote_groups else check]
        late = [role for role in self._roles if not role.was_ready]
        if self._any_ready():
            late = [role for role in late if role.group is None]
        return [role.name if role.group is None else f"worker group {role.group}" for role in late]

    def _running(self, frontend: bool) -> list[Child]:
        return [role.child for role in self._roles if role.child is not None and (role.group is None) is frontend]

    def _finished(self) -> bool:
        return self._ending is not None and not any(role.child for role in self._roles)

    def _on_status(self, role: _Role) -> None:
        assert role.status is not None
        for message in role.status.read():
            if message["status"] == "ready":
                if role.group is not None and not self._any_ready():
                    self._notify_owner(status="ready")
                role.was_ready = True
                role.history.on_ready()
                if role.name == FRONTEND:
                    self._standby.schedule()
                role.ready_at = role.ready_at or clock.monotonic()
            elif message["status"] == "down":
                role.history.on_down(
                    clock.monotonic(),
                    has_served=bool(message["has_served"]),
                    has_remedy=bool(message["has_remedy"]),
                    needs_new_launch=bool(message.get("needs_new_launch")),
                    next_start_in_s=float(str(message.get("next_start_in_s", 0.0))),
                )
                self._on_group_down(role, str(message["cause"]))
            elif message["status"] == "new plan":
                role.history.has_remedy = True
                if self._internal.front == GATEWAY and self._ending is None:
                    self._follow_group_plan()
            else:
                role.cause = str(message.get("cause", ""))
        if role.status.closed:
            self._drop_status(role)

    def _drop_status(self, role: _Role) -> None:
        if role.status is not None:
            self._selector.unregister(role.status.fileno())
            role.status.close()
            role.status = None

    def _on_exit(self, role: _Role) -> None:
        child = role.child
        assert child is not None
        self._selector.unregister(child.exit_fd)
        status = child.reap()
        assert status is not None
        role.child = None
        if role.output is not None:
            role.output.end()
            role.output = None
        self._hangs.ended(child)
        self._reap_adopted()
        if role.status is not None:
            self._on_status(role)
            self._drop_status(role)
        if self._restarts(role):
            self._restart_or_fail(role, child.pid, status)
        elif role.group is None:
            self._exit_status = self._exit_status or max(0, status)
            if not self._running(frontend=True):
                self._end_groups()

    def _restart_or_fail(self, role: _Role, pid: int, status: int) -> None:
        what = role.name if role.group is None else f"worker group {role.group}"
        if role.group is not None and self._internal.front == GATEWAY:
            self._follow_group_plan()
        if role.is_dismissed:
            self._roles.remove(role)
        elif status == EXIT_NEW_PLAN:
            role.due = 0.0
            role.history.has_remedy = True
        elif status == EXIT_CONFIG and (role.group is None or self._follows or not self._any_ready()):
            self._fail(f"{what} cannot work with this configuration", role, EXIT_CONFIG)
        elif status == EXIT_FAILED_START and not self._any_ready():
            self._fail(f"{what} failed to start, and no other group is ready", role, 1)
        elif role.group is None and not any(other.was_ready for other in self._roles if other.group is None):
            # No client was served yet, and a retry would fail for the same reason.
            self._fail(f"{what} {describe_exit(status)} before it was ready (its own messages are above)", role, 1)
        else:
            name = what if role.group is None else f"supervisor of {what}"
            log(f"{name} (pid {pid}) {describe_exit(status)}; next start in {self._schedule_restart(role):g} s")
            if role.group is not None:
                cause = role.cause or f"its supervisor {describe_exit(status)}"
                has_remedy = role.history.has_remedy and status < 0  # a kill says nothing about the next start
                role.history.on_down(clock.monotonic(), has_served=role.history.is_serving, has_remedy=has_remedy)
                self._on_group_down(role, cause)

    def _schedule_restart(self, role: _Role) -> float:
        """Returns the delay."""
        delay = role.backoff.failed(0.0 if role.ready_at is None else clock.monotonic() - role.ready_at)
        if role.name == FRONTEND and self._standby.pids:
            delay = 0.0
        role.due = clock.monotonic() + delay
        return delay

    def _follow_group_plan(self) -> None:
        """After a node is lost, another one may become the first of its group, and so need the gateway."""
        plan = group_plan(self._paths, 0)
        if (name := _gateway_name(plan)) == self._gateway_name:
            return
        self._gateway_name, self._follows = name, name is None
        self._hangs.expect(supervisors=self._follows)
        for role in [role for role in self._roles if role.group is None]:
            role.is_dismissed = True
            if role.child is None:
                self._roles.remove(role)
            else:
                role.child.kill()  # the group is down, and after SIGTERM the frontends would forget it
        if name is not None:
            gateway = _Role(GATEWAY, None, self._kevlar)
            gateway.due, gateway.was_ready = 0.0, True
            self._roles.insert(0, gateway)

    def _replicas(self) -> list[give_up.ReplicaHistory]:
        return [role.history for role in self._roles if role.group is not None]

    def _on_group_down(self, role: _Role, cause: str) -> None:
        """Call this once the role's history has the event."""
        self._give_up_check_at = give_up.outdated_deadline(self._replicas())
        if role.history.failed_starts:
            self._failed_start = f"worker group {role.group} cannot start: {cause}"
            self._consider_giving_up()

    def _check_outdated(self) -> None:
        """A long backoff must not delay the end of a launch that cannot use the model's files."""
        now = clock.monotonic()
        if now >= self._give_up_check_at:
            self._give_up_check_at = float("inf")
            if give_up.are_all_in_backoff(self._replicas(), now):
                self._consider_giving_up()

    def _consider_giving_up(self) -> None:
        if self._ending is not None:
            return
        replicas = self._replicas()
        why = give_up.why_give_up(
            self._kevlar,
            replicas,
            clock.monotonic(),
            is_offline_engine=self._internal.groups_only and self._internal.front == FRONTEND,
            is_held=is_any_replica_held(self._paths, len(replicas)),
            has_changes=may_have_changes(self._paths),
        )
        if why:
            self._give_up(f"{why}, and {self._failed_start}")

    def _give_up(self, cause: str) -> None:
        """Fail the waiting requests, and exit with a status that restart policies act on."""
        log(f"exiting with status 1, so that the platform replaces this launch: {cause}")
        self._notify_owner(status="failed", cause=cause, has_given_up=True)
        self._exit_status = 1
        Stage.CUT.begin(self._paths, cause)
        self._end_frontend()

    def _fail(self, text: str, role: _Role, status: int) -> None:
        message = f"{text}: {role.cause}" if role.cause else text
        log(message)
        self._notify_owner(status="failed", cause=message)
        self._exit_status = status
        self._end_frontend()

    # -- shutdown

    def _end_frontend(self) -> None:
        """Send SIGTERM to the frontends, which drain their requests. The groups are stopped afterwards."""
        self._ending = "frontend"
        Stage.DRAIN.begin(self._paths)
        self._drain_renewed_at = Stage.DRAIN.renewed_at(self._paths)
        self._standby.end()
        self._ports.keep([])  # the next server may start while this one drains
        self._deadline = clock.monotonic() + self._drain_s + FINAL_RESPONSES_TIMEOUT_S
        self._cancel_restarts()
        running = self._running(frontend=True)
        for child in running:
            child.signal(signal.SIGTERM)
            child.signal(signal.SIGCONT)
        if not running:
            self._end_groups()

    def _end_groups(self) -> None:
        self._ending = "groups"
        self._cancel_restarts()
        self._deadline = clock.monotonic() + STOP_TIMEOUT_S
        if self._follows:  # the supervisor drains, and begins the last stage itself
            self._deadline += self._drain_s
        else:
            Stage.STOP.begin(self._paths)
        for child in self._running(frontend=False):
            child.signal(signal.SIGTERM)
            child.signal(signal.SIGCONT)

    def _cancel_restarts(self) -> None:
        for role in self._roles:
            if not self._restarts(role):
                role.due = None

    def _cut_drain(self) -> None:
        """Let the frontends fail their requests now. If that was ordered already, kill all processes."""
        if self._ending == "groups" or Stage.CUT.has_begun(self._paths):
            self._kill_all()
            return
        log("ending the remaining requests with an error")
        Stage.CUT.begin(self._paths)
        self._deadline = min(self._deadline, clock.monotonic() + FINAL_RESPONSES_TIMEOUT_S)

    def _on_shutdown_timeout(self) -> None:
        self._deadline = float("inf")
        before, self._drain_renewed_at = self._drain_renewed_at, Stage.DRAIN.renewed_at(self._paths)
        has_progressed = self._kevlar.drain_timeout is None and before != self._drain_renewed_at
        # A launch that has given up names a cause, and lets the requests on its siblings finish.
        is_cut_by_operator = Stage.CUT.has_begun(self._paths) and not Stage.CUT.cause(self._paths)
        if has_progressed and not (is_cut_by_operator or Stage.STOP.has_begun(self._paths)):
            self._deadline = clock.monotonic() + self._drain_s + STOP_TIMEOUT_S
        elif self._ending is not None:
            log(f"{self._ending} did not exit in time, killed")
            self._exit_status = self._exit_status or 1
            self._kill_all()

    def _kill_all(self) -> None:
        self._ending = "groups"
        self._cancel_restarts()
        for role in self._roles:
            if role.child is not None:
                role.child.kill()

    def _on_signal(self) -> None:
        for number in self._signals.recv(64):
            if number == signal.SIGCHLD:
                self._reap_adopted()
            elif signals.is_ignored(number):
                log(f"{signal.Signals(number).name} is ignored: there is nothing to reload or reopen")
            elif self._interrupts.is_repeated(number, clock.monotonic()):
                self._cut_drain()
            elif self._ending is None:
                self._end_frontend()
                log(f"shutting down when the requests in flight have finished; {HOW_TO_CUT}")
            else:
                log(f"{signal.Signals(number).name}: shutting down already")

    def _reap_adopted(self) -> None:
        own = {role.child.pid for role in self._roles if role.child is not None} | self._standby.pids
        if self._preparation is not None:
            own.add(self._preparation.pid)
        reap_adopted({*own, *self._helpers.pids, self._janitor.pid})

    def _watch_owner(self) -> None:
        if self._internal.owner_pid is None:
            return
        try:
            owner = ProcessHandle(self._internal.owner_pid)
        except ProcessLookupError:
            self._ending = "groups"
            return

        def gone() -> None:
            self._selector.unregister(owner.exit_fd)
            self._end_frontend()
            self._kill_all()

        self._watch(owner.exit_fd, gone)

    def _log_progress(self, what: str) -> None:
        """Explain a long silence during startup. An offline engine logs nothing, like SGLang's."""
        if not self._internal.groups_only:
            log(what)

    def _notify_owner(self, **message: object) -> None:
        if self._owner is not None:
            self._owner.send(message)


def _gateway_name(plan: LaunchPlan) -> str | None:
    is_first_node = plan.node is None or (plan.node.rank == 0 and not plan.why_idle)
    return plan.join.name if plan.join is not None and is_first_node else None


def launch(
    kevlar: KevlarArgs,
    internal: Internal,
    make_commands: Callable[[rundir.RunDir], Commands],
    ports: HeldPorts | None = None,
) -> int:
    """Serve until shutdown, then remove all processes and files. Returns the exit status."""
    try:
        run_dir = rundir.create(kevlar.run_dir, kevlar.worker_groups)
    except rundir.RunDirError as error:
        print(f"sglang-kevlar: error: {error}", file=sys.stderr)
        return EXIT_CONFIG
    signal_socket = signals.record()
    _raise_file_limit()
    janitor = Janitor(run_dir)
    try:
        set_environment(Paths(run_dir.path))
        return Launcher(
            run_dir, janitor, kevlar, internal, make_commands(run_dir), signal_socket, ports or HeldPorts()
        ).run()
    finally:
        run_dir.remove()
        janitor.dismiss()


def set_environment(paths: Paths) -> None:
    """Set the environment variables that all processes of the server need."""
    os.environ["SGLANG_KEVLAR"] = "1"  # sglang_kevlar.upstream.plugin.ENABLE
    # SGLang would create one directory per process. All must share one, set before they import prometheus_client.
    os.makedirs(paths.prometheus, mode=0o700, exist_ok=True)
    os.environ["PROMETHEUS_MULTIPROC_DIR"] = paths.prometheus
    if "SGLANG_CACHE_DIR" not in os.environ and not _can_create(_DEFAULT_CACHE):  # SGLang's import would fail
        os.environ["SGLANG_CACHE_DIR"] = paths.kernel_cache
        log(f"cannot create {_DEFAULT_CACHE}, so compiled kernels are lost at exit; set SGLANG_CACHE_DIR to keep them")


def _can_create(directory: str) -> bool:
    path = os.path.expanduser(directory)
    if not os.path.isabs(path):  # the user has no home
        return False
    try:
        os.makedirs(path, exist_ok=True)
    except OSError:
        return False
    return True


def _raise_file_limit() -> None:
    """Raise the limit of open files to what SGLang asks for, or to the hard limit."""
    now, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES_LIMIT if hard_limit == resource.RLIM_INFINITY else min(OPEN_FILES_LIMIT, hard_limit)
    if now != resource.RLIM_INFINITY and now < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard_limit))


def version_text() -> str:
    try:
        upstream = version("sglang")
    except PackageNotFoundError:
        upstream = "not installed"
    return f"sglang-kevlar {__version__} (sglang {upstream})"


def run(
    argv: Sequence[str],
    internal: Internal | None = None,
    multinode: MultiNodeLauncher | None = None,
    needs_model: Callable[[KevlarArgs], bool] = lambda _: True,
) -> int:
    """Run a server with these flags until it shuts down. Returns the exit status.

    ``multinode``: takes over if the flags spread one model over several hosts. Without it, such flags are refused.
    ``needs_model``: False for flags with which a feature finds the model by itself, and no process runs it.
    """
    if "--version" in argv:
        print(version_text())
        return 0
    signals.exit_on_signal()
    argv = removed_flags.translated(given_flags.with_canonical_names(argv))
    # A program that embeds a server monitors a single launch, so multi-node flags are refused there.
    if multinode is not None and internal in (None, Internal()):
        node, argv = multinode.split(argv)
        if node is not None:
            return multinode.run(node, argv)
    in_file = given_flags.in_file(argv)
    kevlar, upstream_argv = cli.split_args(argv, in_file)
    flag_errors.exit_on_mistake(upstream_argv, needs_model=needs_model(kevlar))
    left_open = cli.left_open([*in_file, *argv])
    os.environ.pop(PARENT_ENV, None)
    engine_environment.prepare(upstream_argv, needs_model(kevlar))
    internal = internal or Internal()
    ports, found = HeldPorts(), [] if internal.groups_only else known_listeners(kevlar, upstream_argv)
    require_port_for_registration(kevlar, found)
    try:
        if kevlar.waits_for_servers:
            ports.listen(found[0])
        ports.keep(found)
    except PortTakenError as taken:
        if kevlar.waits_for_servers:
            log(str(taken))
            return EXIT_CONFIG
        log(f"{taken}. Retrying after the flags are checked")
    with copied(kevlar.log_dir):
        return launch(
            kevlar,
            internal,
            lambda run_dir: engine_commands(
                run_dir, kevlar, internal, upstream_argv, left_open=left_open, sockets=ports.listening
            ),
            ports,
        )
