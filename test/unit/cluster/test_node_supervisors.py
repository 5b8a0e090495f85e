"""Real supervisors of a two-node group, with fake members: an epoch that ends on one node also ends on the other."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest
import zmq

from kevlar_testing import warm
from kevlar_testing.debugger import stopped_by_a_debugger
from kevlar_testing.fakes import behaviors, member_behaviors
from kevlar_testing.fakes.supervised_group import LAUNCH_ID, pid_of, supervisor_environment
from kevlar_testing.processes import alive
from kevlar_testing.waiting import eventually
from sglang_kevlar.config.configuration import Configuration
from sglang_kevlar.config.plan import EXIT_CONFIG, EXIT_FAILED_START, JoinArgs, KevlarArgs, LaunchPlan, NodeArgs, Paths
from sglang_kevlar.core.causes import Symptom
from sglang_kevlar.core.group_messages import REPORT_INTERVAL_S, GroupReportMessage, KillGroupMessage
from sglang_kevlar.core.heartbeat import Phase
from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatReader
from sglang_kevlar.runtime.processes.shutdown import Stage

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).parent.with_name("programs")
LEASE = 0.6
HANG_TIMEOUT = 1.0


SUPERVISOR = PROGRAMS / "multi_node_supervisor.py"


class Node:
    def __init__(
        self,
        run_dir: Path,
        rank: int,
        head: str,
        flags: dict[str, str],
        behavior: Sequence[Any] = (),
        fail_fast: bool = False,
    ) -> None:
        run_dir.mkdir()
        self.run_dir = run_dir
        self.paths = Paths(str(run_dir))
        self.rank = rank
        same = Configuration(
            version="1", upstream="1", model="m", model_digest="d", tp=2, pp=1, dtype="float32", kv_cache_dtype="auto",
            page_size=1, context_length=10, other=flags,
        )  # fmt: skip
        plan = LaunchPlan(
            version=1, upstream="", launch_id=f"{LAUNCH_ID[:-1]}{rank}", tp_size=2, pp_size=1, gpu_ids=[[0, 0]],
            kevlar=KevlarArgs(
                worker_groups=1, restart_backoff=0.05, restart_backoff_max=0.4, lease=LEASE, hang_timeout=HANG_TIMEOUT
            ), host="",
            port=0, server_args_file="", node_configuration=same,
            join=JoinArgs(frontends=[], name="g", host=f"h{rank}", node=NodeArgs(count=2, rank=rank, head=head)),
        )  # fmt: skip
        Path(self.paths.plan).write_bytes(msgspec.json.encode(plan))
        os.mkdir(self.paths.processes)
        self.launch_id = plan.launch_id
        if behavior:
            behaviors.assign(run_dir, f"rank{rank}", *behavior)
        self.process: Any = None
        self.start(fail_fast)

    def start(self, fail_fast: bool = False) -> None:
        with open(self.run_dir / "log", "a") as log:
            self.process = warm.start_python(
                SUPERVISOR,
                *(str(self.run_dir), str(int(fail_fast))),
                env=supervisor_environment(self.launch_id),
                stdout=log.fileno(),
                stderr=log.fileno(),
                imported=warm.Imported.SUPERVISION,
            )

    def signal(self, number: int) -> None:
        self.process.send_signal(number)

    def wait(self) -> int:
        return self.process.wait(20)

    def said(self) -> bytes:
        return (self.run_dir / "status").read_bytes()

    def pid(self, name: str) -> int:
        records = sorted(Path(self.paths.processes).glob(f"g0.{name}.*"), key=lambda path: path.stat().st_mtime_ns)
        return int(records[-1].read_text().split()[0])

    def has(self, name: str) -> bool:
        return bool(list(Path(self.paths.processes).glob(f"g0.{name}.*"))) and alive(self.pid(name))

    @property
    def meetings(self) -> list[str]:
        return (self.run_dir / "meetings").read_text().splitlines()

    def end(self) -> None:
        if self.process is not None and self.process.poll() is None:
            self.process.send_signal(signal.SIGCONT)
            self.process.kill()
            self.process.wait()
        for name in os.listdir("/dev/shm"):
            if f"{LAUNCH_ID[:-1]}{self.rank}" in name:
                os.unlink(f"/dev/shm/{name}")


class Group:
    """Both nodes, and the gateway's end of the first node's control socket."""

    def __init__(self, directory: Path, flags: tuple[dict[str, str], dict[str, str]] = ({}, {})) -> None:
        with zmq.Context() as context, context.socket(zmq.DEALER) as probe:
            head = f"127.0.0.1:{probe.bind_to_random_port('tcp://127.0.0.1')}"
        self._directory, self.at, self._flags = directory, head, flags
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.router = self._context.socket(zmq.ROUTER)
        self.nodes: list[Node] = []

    def start(self, rank: int, behavior: Sequence[Any] = (), fail_fast: bool = False) -> Node:
        """``behavior`` is the function that the node's rank calls before it is ready, followed by the arguments."""
        node = Node(self._directory / f"n{rank}", rank, self.at, self._flags[rank], behavior, fail_fast)
        self.nodes.append(node)
        if rank == 0:
            self.router.bind(node.paths.control)
        return node

    def report(self, phase: str, after: int = -1, cause: str = "", timeout: float = 20) -> GroupReportMessage:
        """The first node's next report with this ``phase`` (any phase if empty) and an epoch later than ``after``."""
        seen = []
        while self.router.poll(timeout * 1000):
            self.identity, data = self.router.recv_multipart()
            report = msgspec.msgpack.decode(data, type=GroupReportMessage)
            seen.append((report.phase, report.epoch, report.cause))
            if phase in ("", report.phase) and report.epoch > after and cause in report.cause:
                return report
            if len(seen) > 40 * timeout:
                break
        raise AssertionError(f"no such report in {seen[-20:]}")

    def kill(self, epoch: int) -> None:
        message = KillGroupMessage(group=0, epoch=epoch, cause="fenced by the test")
        self.router.send_multipart([self.identity, msgspec.msgpack.encode(message)])

    def end(self) -> None:
        for node in self.nodes:
            node.end()
        self.router.close(linger=0)
        self._context.term()


@pytest.fixture
def group(tmp_path: Path) -> Iterator[Group]:
    group = Group(tmp_path)
    yield group
    group.end()


@pytest.fixture
def both(group: Group) -> Group:
    group.start(0)
    group.start(1)
    return group


def gone(*pids: int) -> bool:
    return not any(map(alive, pids))


def test_ranks_start_together_and_the_group_is_ready_when_all_are(group: Group) -> None:
    first = group.start(0)
    assert group.report("down", cause="node 1: it has not joined").epoch == 0
    assert not first.has("rank0")
    second = group.start(1)
    report = group.report("ready")
    assert [member.name for member in report.members] == ["rank0", "detokenizer"]
    assert second.has("rank1") and not second.has("detokenizer")
    assert first.meetings == second.meetings and "--dist-host 127.0.0.1" in first.meetings[0]


def test_a_group_is_not_ready_before_all_of_its_ranks_are(group: Group) -> None:
    group.start(0)
    second = group.start(1, [member_behaviors.wait_for_file, "go"])
    for _ in range(4):
        assert group.report("starting", after=0).epoch == 1
    (second.run_dir / "go").write_text("")
    assert group.report("ready").epoch == 1


@pytest.mark.parametrize("victim", [(0, "rank0"), (0, "detokenizer"), (1, "rank1")])
def test_process_crash_on_one_node_ends_the_epoch_on_both_nodes(both: Group, victim: tuple[int, str]) -> None:
    rank, name = victim
    before = group_ready = both.report("ready")
    pids = [pid_of(group_ready, "rank0"), pid_of(group_ready, "detokenizer"), both.nodes[1].pid("rank1")]
    os.kill(both.nodes[rank].pid(name), signal.SIGKILL)
    down = both.report("down")
    assert f"{name} (pid" in down.cause and ("node 1 (h1)" in down.cause) is (rank == 1)
    assert both.report("ready").epoch > before.epoch
    assert gone(*pids)
    assert "; the first node says when to start again" in (both.nodes[1].run_dir / "log").read_text()
    assert both.nodes[0].meetings == both.nodes[1].meetings
    assert len(set(both.nodes[0].meetings)) == 2


def test_fenced_epoch_ends_on_both_nodes(both: Group) -> None:
    before = both.report("ready")
    pids = [pid_of(before, "rank0"), both.nodes[1].pid("rank1")]
    both.kill(before.epoch)
    assert both.report("ready", after=before.epoch)
    assert gone(*pids)


def test_second_node_detects_its_stopped_rank(both: Group) -> None:
    both.report("ready")
    os.kill(both.nodes[1].pid("rank1"), signal.SIGSTOP)
    down = both.report("down")
    assert "node 1 (h1): rank1 stopped" in down.cause and down.kind == "stopped"
    both.report("ready")


@pytest.mark.parametrize("traced", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_ranks_of_the_second_node_wait_for_a_rank_paused_by_a_debugger(group: Group, traced: int) -> None:
    group.start(0)
    second = group.start(1, [member_behaviors.wait_for_file, "go"])
    behaviors.assign(second.run_dir, "rank1.serve", member_behaviors.hang_in_forward_pass)
    (second.run_dir / "go").touch()
    ready = group.report("ready")
    hung_pid = second.pid("rank1")

    def stays_ready(seconds: float) -> GroupReportMessage:
        for _ in range(round(seconds / REPORT_INTERVAL_S)):
            report = group.report("")
            assert (report.phase, report.epoch) == ("ready", ready.epoch), report.cause
        return report

    with stopped_by_a_debugger(second.pid("rank1") if traced else pid_of(ready, "rank0")):
        report = stays_ready(1.5)
        while traced and not report.suspicions_elsewhere:
            report = stays_ready(REPORT_INTERVAL_S)
        assert report.suspicions_elsewhere == [Symptom.HELD_UP.of("node 1 (h1): rank1")] * traced
        (second.run_dir / "step").touch()
        stays_ready(2 * HANG_TIMEOUT)
    down = group.report("down")
    assert "node 1 (h1): rank1 in FORWARD" in down.cause and down.kind == "hang"
    assert f"rank1 (pid {hung_pid} on h1), in FORWARD" in down.hang_report.text


def test_the_second_nodes_launcher_sees_its_supervisors_heartbeat(both: Group) -> None:
    both.report("ready")
    node = both.nodes[1]
    page = HeartbeatReader(node.paths.loop_heartbeat(node.process.pid))
    before = page.read()
    assert before is not None and before.phase is Phase.LISTENING
    eventually(lambda: page.read() != before)


def test_crash_of_the_second_node_keeps_the_group_down_until_the_node_returns(both: Group) -> None:
    before = both.report("ready")
    pids = [pid_of(before, "rank0"), both.nodes[1].pid("rank1")]
    both.nodes[1].signal(signal.SIGKILL)
    both.nodes[1].wait()
    down = both.report("down")
    assert "node 1 (h1)" in down.cause and down.kind == "network"
    eventually(lambda: gone(*pids))
    assert both.report("down", cause="the connection closed; node 1: the connection closed")
    both.nodes[1].start()
    assert both.report("ready").epoch > before.epoch


def test_crash_of_the_first_node_ends_the_ranks_of_the_second(both: Group) -> None:
    before = both.report("ready")
    rank = both.nodes[1].pid("rank1")
    both.nodes[0].signal(signal.SIGKILL)
    both.nodes[0].wait()
    eventually(lambda: gone(rank))
    both.nodes[0].start()
    assert both.report("ready", after=before.epoch)


@pytest.mark.parametrize("rank", [0, 1])
def test_node_ends_its_ranks_when_the_other_node_is_silent_for_a_lease(both: Group, rank: int) -> None:
    before = both.report("ready")
    pids = {0: pid_of(before, "rank0"), 1: both.nodes[1].pid("rank1")}
    both.nodes[rank].signal(signal.SIGSTOP)
    eventually(lambda: gone(pids[1 - rank]))
    both.nodes[rank].signal(signal.SIGCONT)
    assert both.report("ready", after=before.epoch)
    assert gone(*pids.values())


def test_second_node_leaves_the_group_on_sigterm(both: Group) -> None:
    before = both.report("ready")
    pids = [pid_of(before, "rank0"), both.nodes[1].pid("rank1")]
    both.nodes[1].signal(signal.SIGTERM)
    down = both.report("down")
    assert down.kind == "left" and "this node shuts down" in down.cause
    assert both.nodes[1].wait() == 0
    eventually(lambda: gone(*pids))


def test_second_node_asks_for_a_drain_and_leaves_when_its_ranks_are_idle(group: Group) -> None:
    group.start(0)
    second = group.start(1, [member_behaviors.compute_until_file_exists, "drained"])
    group.report("ready")
    Stage.DRAIN.begin(second.paths)  # as its launcher does
    second.signal(signal.SIGTERM)
    while not (report := group.report("")).suspicions_elsewhere:
        assert report.phase == "ready"
    assert {each.symptom for each in report.suspicions_elsewhere} == {Symptom.EXITING} and second.has("rank1")
    (second.run_dir / "drained").touch()
    assert group.report("down").kind == "left" and second.wait() == 0


def test_the_drain_of_the_second_node_ends_when_its_forward_pass_hangs(group: Group) -> None:
    group.start(0)
    second = group.start(1, [member_behaviors.compute_until_file_exists, "hangs", True])
    group.report("ready")
    Stage.DRAIN.begin(second.paths)
    second.signal(signal.SIGTERM)
    while not (report := group.report("")).suspicions_elsewhere:
        assert report.phase == "ready"
    (second.run_dir / "hangs").touch()
    assert group.report("down").kind == "hang" and second.wait() == 0


def test_second_node_ends_its_ranks_and_waits_when_the_first_node_gets_sigterm(both: Group) -> None:
    both.report("ready")
    rank = both.nodes[1].pid("rank1")
    both.nodes[0].signal(signal.SIGTERM)
    assert both.nodes[0].wait() == 0
    eventually(lambda: gone(rank))
    assert both.nodes[1].process.poll() is None
    both.nodes[0].start()
    both.report("ready")
    both.nodes[1].signal(signal.SIGTERM)
    assert both.nodes[1].wait() == 0


def test_a_failed_start_on_the_second_node_is_reported_and_retried(group: Group) -> None:
    group.start(0)
    second = group.start(1, [member_behaviors.report_error_and_exit, "no room"])
    down = group.report("down", cause="rank1 failed to start: no room")
    assert "node 1 (h1)" in down.cause
    behaviors.assign(second.run_dir, "rank1", None)
    group.report("ready", after=down.epoch)


def test_first_node_exits_if_a_rank_fails_the_first_start_but_not_if_a_node_is_lost(group: Group) -> None:
    first = group.start(0, fail_fast=True)
    second = group.start(1, [member_behaviors.hang])
    group.report("starting", after=0)
    second.signal(signal.SIGKILL)
    second.wait()
    group.report("down", after=0, cause="node 1 (h1)")
    behaviors.assign(second.run_dir, "rank1", member_behaviors.report_error_and_exit, "no room")
    second.start(fail_fast=True)
    assert first.wait() == EXIT_FAILED_START
    assert "rank1 failed to start: no room" in first.said().decode()
    assert second.process.poll() is None


def test_node_with_mismatched_flags_is_refused_and_the_flags_are_named(tmp_path: Path) -> None:
    group = Group(tmp_path, ({"nnodes": "2", "max_running_requests": "4"}, {"nnodes": "3"}))
    try:
        group.start(0)
        second = group.start(1)
        assert second.wait() == EXIT_CONFIG
        said = second.said().decode()
        assert "nnodes: '2' here, '3' there" in said and "max_running_requests: '4' here, not set there" in said
        assert group.report("down", cause="node 1: it has not joined")
    finally:
        group.end()


def test_duplicate_node_rank_starts_no_rank_and_does_not_disturb_the_group(both: Group, tmp_path: Path) -> None:
    before = both.report("ready")
    twin = Node(tmp_path / "twin", 1, both.at, {})
    try:
        eventually(lambda: (tmp_path / "twin").exists())
        for _ in range(4):
            report = both.report("ready")
        assert report.epoch == before.epoch
        assert not twin.has("rank1")
    finally:
        twin.end()


def test_an_address_in_use_is_reported(group: Group, tmp_path: Path) -> None:
    group.start(0)
    group.report("down")
    other = Node(tmp_path / "other", 0, group.at, {})
    try:
        assert other.wait() == EXIT_CONFIG
        assert "--dist-init-addr" in other.said().decode()
    finally:
        other.end()
