"""The order in which a supervisor ends and starts ranks and weight cache daemons, with fake processes."""

from __future__ import annotations

import itertools
import signal
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from kevlar_testing.fakes.frontend_fakes import plan
from sglang_kevlar.cluster.multinode.protocol import MeetingMessage, decode, encode
from sglang_kevlar.config.files import read_json_if_exists
from sglang_kevlar.config.plan import JoinArgs, KevlarArgs, NodeArgs, Paths
from sglang_kevlar.runtime.supervisor.controller import EpochEnd
from sglang_kevlar.runtime.supervisor.orders import Rendezvous
from sglang_kevlar.runtime.supervisor.plugins import SupervisorContext
from sglang_kevlar.weights.daemons import supervisor_plugin
from sglang_kevlar.weights.daemons.record import DaemonRecord
from sglang_kevlar.weights.daemons.supervisor_plugin import LOAD, MAP, DaemonSupervisor

_pids = itertools.count(100)


class Process:
    """A member and its process. Like one with much GPU memory, it exits some time after its kill."""

    def __init__(self, name: str) -> None:
        self.name, self.pid, self.process = name, next(_pids), self
        self.stderr = SimpleNamespace(forget=lambda: None)
        self.is_killed = self.has_exited = False

    def kill(self) -> None:
        self.is_killed = True

    def ending(self) -> bool:
        return self.has_exited

    ended = ending

    def early_status(self) -> int:
        return -signal.SIGKILL

    def describe_exit(self, status: int) -> str:
        return f"{self.name} was killed"


class Host:
    """The supervisor and its companions."""

    def __init__(self, folder: Path, node: int | None = None, has_daemons: bool = True) -> None:
        join = None
        if node is not None:
            join = JoinArgs(frontends=[], name="g", host="h", node=NodeArgs(count=2, rank=node, head="h:1"))
        fields = {"tp_size": 2, "has_weight_daemons": has_daemons, "join": join}
        self.paths = Paths(str(folder))
        self.phase, self.served_s, self.ends = "down", None, list[EpochEnd]()
        self.members: dict[str, Process] = {}
        self.kept, self.terminating, self.daemons = list[Process](), list[Process](), list[Process]()
        self.method = SimpleNamespace(starts_ranks=True)
        self.log = lambda text: None
        self.plugin = DaemonSupervisor(
            SupervisorContext(self.paths, msgspec.structs.replace(plan(KevlarArgs()), **fields), 0, self, self)
        )

    @property
    def pids(self) -> set[int]:
        return {daemon.pid for daemon in self.daemons}

    @property
    def record(self) -> DaemonRecord | None:
        return read_json_if_exists(self.paths.daemon_record(0), DaemonRecord)

    def start(self, name: str, command: list[str], on_status: Any, on_exit: Any) -> Process:
        self._on_status, self._on_exit = on_status, on_exit
        self.daemons.append(Process(name))
        return self.daemons[-1]

    def begin(self, notes: dict[str, int] | None = None) -> None:
        self.phase, self.served_s = "starting", None
        self.plugin.on_start(Rendezvous(1, None, self.plugin.choose_start(1) if notes is None else notes))
        self.members = {"rank0": Process("rank0")}
        self.plugin.poll()

    def serve(self) -> None:
        for daemon in self.daemons:
            assert self.record == DaemonRecord()
            self._on_status(daemon, {"status": "loaded", "weights_id": "w"})
        self.phase, self.served_s = "ready", 1.0
        self.plugin.on_ready(1.0)

    def end_epoch(self, end: EpochEnd) -> None:
        self.phase = "down"
        self.ends.append(end)
        self.plugin.on_epoch_end(end)

    def exit(self, *processes: Process) -> None:
        for process in processes:
            process.has_exited = True
            self.members = {name: member for name, member in self.members.items() if member is not process}
            self.kept = [member for member in self.kept if member is not process]
            if process in self.daemons:
                self.daemons.remove(process)
                self._on_exit(process, -signal.SIGKILL)
            self.plugin.poll()


@pytest.fixture
def host(tmp_path: Path) -> Host:
    host = Host(tmp_path)
    host.begin()
    host.serve()
    assert host.record == DaemonRecord({0: "w", 1: "w"})
    return host


def test_ranks_and_spares_exit_before_the_daemons_and_those_before_new_ones_load(host: Host) -> None:
    old, rank, spare = list(host.daemons), host.members["rank0"], Process("rank1")
    host.kept = [spare]
    host.end_epoch(EpochEnd("", planned=True))
    host.exit(rank)
    assert spare.is_killed and not any(daemon.is_killed for daemon in old)
    host.begin()
    host.exit(spare)
    assert all(daemon.is_killed for daemon in old) and not host.members["rank0"].is_killed
    host.exit(old[0])
    assert host.daemons == old[1:] and host.record == DaemonRecord()
    host.exit(old[1])
    assert len(host.daemons) == 2 and host.record == DaemonRecord()


def test_ranks_that_outlive_a_daemon_serve_on_and_no_second_copy_is_loaded(host: Host) -> None:
    first, second = host.daemons
    host.exit(first)
    assert not host.ends and host.daemons == [second] and not second.is_killed
    assert MAP in host.plugin.choose_start(1)  # as for a reset
    host.end_epoch(EpochEnd("a crash"))
    assert LOAD in host.plugin.choose_start(1)


def test_a_daemon_that_exits_between_epochs_ends_the_ranks_that_were_kept(host: Host) -> None:
    host.end_epoch(EpochEnd("a crash"))
    host.kept = [survivor := host.members.pop("rank0")]
    host.exit(host.daemons[0])
    assert survivor.is_killed and LOAD in host.plugin.choose_start(1)


def test_ranks_load_by_themselves_only_when_failed_daemons_have_freed_their_memory(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.begin()
    host.end_epoch(EpochEnd("the start has timed out"))
    assert host.plugin.may_fix_failed_start() and host.plugin.is_worth_waiting()
    host.exit(host.members["rank0"])
    host.begin()
    assert host.record == DaemonRecord()
    host.exit(*host.daemons)
    assert host.record is None and not host.daemons
    host.end_epoch(EpochEnd("this start has failed too"))
    assert not host.plugin.may_fix_failed_start() and not host.plugin.is_worth_waiting()


def test_no_daemon_loads_beside_ranks_that_reset(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.method.starts_ranks = False
    assert host.plugin.choose_start(1) == {}


def test_a_full_disk_leads_to_a_start_without_daemons(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def write(*_: object) -> None:
        raise OSError("No space left on device")

    monkeypatch.setattr(supervisor_plugin, "write_atomically", write)
    host = Host(tmp_path)
    host.begin()
    assert "No space left" in host.ends[0].cause and not host.daemons and host.plugin.choose_start(1) == {}


@pytest.mark.parametrize(("has_daemons", "notes"), [(True, {MAP: 7}), (False, {LOAD: 7})])
def test_a_node_that_cannot_follow_the_first_fails_the_start(tmp_path: Path, has_daemons: bool, notes: Any) -> None:
    host = Host(tmp_path, node=1, has_daemons=has_daemons)
    host.begin(notes)
    assert len(host.ends) == 1 and not host.daemons


def test_a_node_ends_its_daemons_when_the_first_does_without(tmp_path: Path) -> None:
    host = Host(tmp_path, node=1)
    host.begin({LOAD: 7})
    host.serve()
    for notes in ({MAP: 7}, {}):
        host.end_epoch(EpochEnd("by order", by_itself=False))
        host.exit(host.members["rank0"])
        host.begin(notes)
        assert [daemon.is_killed for daemon in host.daemons] == [not notes]


def test_an_order_carries_its_notes_to_the_other_nodes() -> None:
    order = MeetingMessage(host="h", port=1, notes={LOAD: 2})
    assert decode(encode(order)) == order
