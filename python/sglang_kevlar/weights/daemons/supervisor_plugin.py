"""Starts and ends a group's weight cache daemons on one host, as `weights.daemons.policy` decides.

The ranks of an epoch start at once, and wait for their daemons (`weights.daemons.record`). So the daemons' load is part
of that start, for every timeout and measurement. Old ranks exit first, then old daemons, and only then do new ones
load: otherwise a GPU would hold the weights twice.

In a multi-node group, the first node decides, and passes its decision to the others in the notes of the start.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping

import msgspec

from sglang_kevlar.config.files import write_atomically
from sglang_kevlar.core import clock
from sglang_kevlar.core.evidence import FailureFacts
from sglang_kevlar.core.feature_switches import DISTRUSTED, WEIGHT_DAEMONS
from sglang_kevlar.runtime.processes.run_dir import DAEMON_ROLE
from sglang_kevlar.runtime.supervisor.commands import engine_commands
from sglang_kevlar.runtime.supervisor.controller import EpochEnd
from sglang_kevlar.runtime.supervisor.free_port import free_port
from sglang_kevlar.runtime.supervisor.member import Member, has_failed_by_itself
from sglang_kevlar.runtime.supervisor.orders import Rendezvous
from sglang_kevlar.runtime.supervisor.plugins import SupervisorContext, SupervisorPlugin
from sglang_kevlar.runtime.switch_files import SwitchFiles
from sglang_kevlar.weights.daemons.policy import DaemonPolicy, Daemons, Fallback, Start
from sglang_kevlar.weights.daemons.record import DAEMON_OPTION, DaemonRecord

#: Notes of a start: new daemons load, or the ranks map the weights of those that run. The value is the rendezvous port
#: of the daemons, which also tells one set from another.
LOAD, MAP = "daemons_load", "daemons_map"


class DaemonSupervisor(SupervisorPlugin):
    def __init__(self, context: SupervisorContext) -> None:
        super().__init__(context)
        assert context.supervisor is not None and context.companions is not None
        self._supervisor = context.supervisor
        self._companions = context.companions
        self._record = context.paths.daemon_record(context.group)
        self._switches = SwitchFiles(context.paths, context.group)
        self._is_follower = context.plan.node is not None and context.plan.node.rank > 0
        self._policy = DaemonPolicy()
        #: the present daemons, each with the number of its rank
        self._daemons: dict[Member, int] = {}
        self._port = 0
        self._weights_ids: dict[int, str] = {}
        #: earlier daemons that have not exited, and the processes that have to exit before those are killed
        self._retired: list[Member] = []
        self._retired_users: list[Member] = []
        #: where new daemons meet once the earlier ones have exited; empty if none are due
        self._due_at = ""
        #: why the start that has just begun cannot succeed
        self._obstacle = ""
        #: whether the epoch that has begun last relies on daemons
        self._is_in_use = False
        _remove(self._record)  # an earlier supervisor's

    # -- hooks

    def choose_start(self, meeting_port: int) -> Mapping[str, int]:
        plan, supervisor = self.context.plan, self._supervisor
        has_kept_ranks = any(member not in self._retired_users for member in supervisor.kept)
        has_ranks = has_kept_ranks or not supervisor.method.starts_ranks
        start = self._policy.choose(has_ranks) if plan.has_weight_daemons else Start.WITHOUT_DAEMONS
        if start is Start.LOAD:
            taken = (plan.port, meeting_port, self._port)
            return {LOAD: free_port(self.context.group, plan.kevlar.worker_groups, taken)}
        return {MAP: self._port} if start is Start.MAP else {}

    def on_start(self, meeting: Rendezvous) -> None:
        notes = meeting.notes or {}
        self._is_in_use = LOAD in notes or MAP in notes
        if MAP in notes:
            if self._is_follower and not (self._policy.is_intact and notes[MAP] == self._port):
                self._obstacle = "the weight cache daemons of this node are gone"
            return
        self._switches.remove(WEIGHT_DAEMONS)  # an audit's finding was about earlier weights
        if self._policy.daemons is not Daemons.NONE:
            self._policy.forget_daemons()
            self._retire("the first node has ended its own")
        if LOAD in notes and not self.context.plan.has_weight_daemons:
            self._obstacle = "this node cannot start weight cache daemons; its log says why"
        elif LOAD in notes:
            self._policy.on_load()
            self._port = notes[LOAD]
            self._due_at = f"tcp://{meeting.host or '127.0.0.1'}:{self._port}"
            self._write_record()

    def on_ready(self, start_s: float) -> None:
        was_trial = self._policy.fallback is Fallback.TRIAL
        self._policy.on_ready(clock.monotonic())
        if was_trial and self._policy.fallback is Fallback.BLAMED:
            self._supervisor.log("it serves without weight cache daemons; `ctl restart` tries them again")

    def on_epoch_end(self, end: EpochEnd) -> None:
        # Ranks notice a daemon's exit before it is complete. The others may have exited because one was killed.
        exiting = {daemon: daemon.process.early_status() for daemon in self._daemons if daemon.process.ending()}
        for daemon, status in sorted(exiting.items(), key=lambda item: has_failed_by_itself(item[1])):
            self._policy.on_exit(_describe_exit(daemon, status), has_failed_by_itself(status))
        if self._switches.read().get(WEIGHT_DAEMONS) == DISTRUSTED:
            self._policy.on_corruption()
        if self._is_follower:
            # The first node learns of this when it asks for these daemons again.
            if end.facts.is_hardware or not self._policy.is_intact:
                self._policy.forget_daemons()
                self._retire(end.cause)
        elif reason := self._policy.on_epoch_end(end, self._supervisor.served_s is not None, clock.monotonic()):
            self._retire(reason)

    def may_fix_failed_start(self) -> bool:
        return self._is_in_use

    def is_worth_waiting(self) -> bool:
        return self._is_in_use and self._policy.fallback is Fallback.TRIAL

    def poll(self) -> None:
        if self._obstacle:
            self._fail_start(EpochEnd(self._obstacle, passing=True))
            self._obstacle = ""
        self._retired_users = [user for user in self._retired_users if not user.process.ended()]
        for member in self._retired_users or self._retired:
            member.process.kill()
        if self._retired or self._retired_users:
            return
        if self._due_at and self._supervisor.phase == "starting":
            self._start_daemons()
        elif self._policy.daemons is Daemons.NONE:
            _remove(self._record)

    # -- the daemons

    def _start_daemons(self) -> None:
        context, rendezvous = self.context, self._due_at
        self._due_at = ""
        commands = engine_commands(context.paths, context.plan, context.group)
        try:
            for rank in context.plan.ranks:
                _remove(context.paths.daemon_socket(context.group, rank))
                command = [*commands[f"rank{rank}"], DAEMON_OPTION, rendezvous]
                daemon = self._companions.start(f"{DAEMON_ROLE}{rank}", command, self._on_status, self._on_exit)
                self._daemons[daemon] = rank
        except OSError as error:
            self._fail_start(EpochEnd(f"the weight cache daemons cannot be started: {error}", passing=True))
            return
        self._supervisor.log(f"weight cache daemons load the weights ({_pids(self._daemons)})")

    def _retire(self, reason: str) -> None:
        """End the daemons, and before them every process that has mapped their weights or holds its own."""
        supervisor = self._supervisor
        if self._daemons:
            then = "" if self._policy.fallback is None else "; the next start does without them"
            supervisor.log(f"ending the weight cache daemons ({_pids(self._daemons)}): {reason}{then}")
        self._retired += [daemon for daemon in self._daemons if daemon.process.pid in self._companions.pids]
        self._retired_users = [*supervisor.members.values(), *supervisor.kept, *supervisor.terminating]
        self._daemons, self._weights_ids, self._due_at = {}, {}, ""
        if os.path.exists(self._record):
            self._write_record()

    def _write_record(self) -> None:
        try:
            write_atomically(self._record, msgspec.json.encode(DaemonRecord(self._weights_ids)))
        except OSError as error:
            _remove(self._record)
            if self._policy.daemons is not Daemons.NONE:
                self._obstacle = f"the ranks cannot be told of their weight cache daemons: {error}"
                self._due_at = ""

    def _on_status(self, daemon: Member, message: dict[str, object]) -> None:
        if daemon not in self._daemons:
            return
        if message.get("status") == "error":
            facts = msgspec.convert(message.get("facts", {}), FailureFacts)
            cause = f"weight cache {daemon.name} failed: {message.get('error', 'unknown error')}"
            self._fail_start(EpochEnd(cause, passing=True, facts=facts))
        elif message.get("status") == "loaded":
            daemon.stderr.forget()
            self._weights_ids[self._daemons[daemon]] = str(message.get("weights_id", ""))
            if len(self._weights_ids) == len(self._daemons):
                self._policy.on_loaded()
                self._write_record()

    def _on_exit(self, daemon: Member, status: int) -> None:
        if daemon in self._retired:
            self._retired.remove(daemon)
            return
        cause = _describe_exit(daemon, status)
        self._policy.on_exit(cause, has_failed_by_itself(status))
        if self._supervisor.phase == "ready":
            self._supervisor.log(cause)  # ranks that cannot do without it exit by themselves
        elif self._supervisor.phase == "starting":
            self._fail_start(EpochEnd(cause, by_itself=has_failed_by_itself(status), passing=True))
        elif self._supervisor.phase == "down":
            self._policy.forget_daemons()
            self._retire(cause)

    def _fail_start(self, end: EpochEnd) -> None:
        if self._supervisor.phase == "starting":
            self._supervisor.end_epoch(end)


def _describe_exit(daemon: Member, status: int) -> str:
    return f"weight cache {daemon.describe_exit(status)}"


def _pids(daemons: Mapping[Member, int]) -> str:
    return "pid " + ", ".join(str(daemon.process.pid) for daemon in daemons)


def _remove(path: str) -> None:
    with contextlib.suppress(OSError):
        os.unlink(path)
