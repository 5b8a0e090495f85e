"""A multi-node worker group (`--nnodes`): its ranks start, crash and restart together, and every token is correct.

Each host is a network namespace (`net.hosts`): one for the frontend and the clients, and one for each of two ranks.
The second node has its own shared memory.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.debugger import stopped_by_a_debugger
from kevlar_testing.e2e.cases import Case, native
from kevlar_testing.e2e.joined import Cluster, Joined
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.net.hosts import Hosts, unavailable
from kevlar_testing.ports import free_port
from kevlar_testing.waiting import eventually, gone

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(reason := unavailable()), reason=str(reason))]

FRONT, NODES = "front", ("n0", "n1")
TIMEOUT_S = 90.0
HANG_TIMEOUT = 5
#: With --node-grace the group waits for a lost node. `test_node_failover.py` tests what else it can do.
FLAGS = ("--hold-timeout", "120", "--hang-timeout", str(HANG_TIMEOUT), "--node-grace", "120")
CASES = [
    native(f"count {count}", prompt=f"for i in range({count}):", sampling={"max_new_tokens": 300}) for count in range(3)
]


class World:
    def __init__(
        self, hosts: Hosts, models: Path, directory: Path, *flags: str, standby: bool = False, ranks: str = "tp"
    ) -> None:
        self.hosts = hosts
        self.directory = directory
        self.cluster = Cluster(directory, hosts[FRONT])
        flags = (*self.cluster.listen, f"--{ranks}-size", "2", *flags)
        self.server = Server(models / "llama-f32", directory / "log", *flags, groups=0, host=hosts[FRONT])
        self.meeting = f"{hosts[NODES[0]].address}:{free_port()}"
        role = ["--standby"] if standby else []
        self.nodes = [self.node(rank, *role) for rank in range(len(NODES))]

    def node(self, rank: int, *flags: str, log: str | None = None) -> Joined:
        log = log or f"node{rank}"
        where = ["--nnodes", "2", "--dist-init-addr", self.meeting, "--node-rank", str(rank)]
        where += ["--run-dir", str(self.directory / f"{log}.run")]
        host = self.hosts[NODES[rank]]
        return self.cluster.join("two", *where, *flags, host=host, log=log, private_shm=rank > 0)

    def wait_up(self) -> None:
        self.nodes[0].wait_ready(self.server)
        self.server.wait_ready(1)

    def group(self) -> dict[str, Any]:
        return self.nodes[0].group(self.server)

    def process_of(self, rank: int, name: str) -> int:
        """Read the pid from the node's run directory, because the server knows no pids of the second node."""
        records = self.directory / f"node{rank}.run" / "processes"
        of_members = sorted(records.glob(f"{name}.*"), key=lambda path: path.stat().st_mtime_ns)
        return int([records / name, *of_members][-1].read_text().split()[0])

    def answers(self, cases: list[Case] = CASES) -> list[Any]:
        return self.answers_while(lambda: None, cases)

    def answers_while(self, hit: Callable[[], None], cases: list[Case] = CASES) -> list[Any]:
        """All requests are in the middle of their responses when ``hit`` is called."""
        streams = Streams(self.server, cases)
        streams.wait()
        hit()
        answers = streams.answers()
        assert all(answer.status == 200 and not answer.error and answer.done for answer in answers), answers
        return [(answer.token_ids, answer.texts, answer.finish) for answer in answers]

    def stop(self) -> list[int]:
        self.hosts.heal()
        return [process.stop() for process in (*reversed(self.nodes), self.server)]


@pytest.fixture(scope="module")
def world(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    with Hosts(FRONT, *NODES) as hosts:
        world = World(hosts, models, tmp_path_factory.mktemp("nodes"), *FLAGS)
        try:
            world.wait_up()
            yield world
        finally:
            statuses = world.stop()
        assert statuses == [0, 0, 0]
        gone(lambda: [pid for host in hosts for pid in host.pids()], TIMEOUT_S)
        assert not list(world.directory.glob("*.run"))


@pytest.fixture(scope="module")
def baseline(world: World) -> list[Any]:
    return world.answers()


@pytest.mark.timeout(400)
def test_requests_resume_when_a_rank_on_the_second_host_is_killed(world: World, baseline: list[Any]) -> None:
    before = world.group()["epoch"]
    assert len(world.group()["pids"]["ranks"]) == 1, "the other rank is on the other host"
    assert world.answers_while(lambda: os.kill(world.process_of(1, "g0.rank1"), signal.SIGKILL)) == baseline
    assert world.group()["epoch"] > before
    assert [failover["redirected"] for failover in world.server.status()["failovers"]] == [len(CASES)]


@pytest.mark.timeout(400)
@pytest.mark.parametrize("process", ["rank0", "supervisor"])
def test_requests_resume_when_processes_of_the_first_host_are_killed(
    world: World, baseline: list[Any], process: str
) -> None:
    before = world.group()["epoch"]
    assert world.answers_while(lambda: os.kill(world.process_of(0, f"g0.{process}"), signal.SIGKILL)) == baseline
    assert world.group()["epoch"] > before


@pytest.mark.timeout(400)
def test_requests_resume_when_the_supervisor_of_the_second_host_is_killed(world: World, baseline: list[Any]) -> None:
    old = world.process_of(1, "g0.rank1")
    assert world.answers_while(lambda: os.kill(world.process_of(1, "g0.supervisor"), signal.SIGKILL)) == baseline
    assert world.process_of(1, "g0.rank1") != old


@pytest.mark.timeout(400)
def test_requests_resume_when_a_rank_on_the_second_host_is_stopped(world: World, baseline: list[Any]) -> None:
    assert world.answers_while(lambda: os.kill(world.process_of(1, "g0.rank1"), signal.SIGSTOP)) == baseline
    assert "rank1 stopped" in world.server.status()["failovers"][-1]["cause"]


@pytest.mark.timeout(400)
@pytest.mark.parametrize("rank", [0, 1])
def test_a_debugger_on_either_host_gets_no_rank_killed(world: World, baseline: list[Any], rank: int) -> None:
    """Requests wait, because no other group serves. Neither the stopped rank nor a rank that waits for it is killed."""
    before, count = world.group()["epoch"], len(world.server.status()["failovers"])

    def debug() -> None:
        with stopped_by_a_debugger(world.process_of(rank, f"g0.rank{rank}")):
            time.sleep(2 * HANG_TIMEOUT)

    assert world.answers_while(debug) == baseline
    assert world.group()["epoch"] == before and len(world.server.status()["failovers"]) == count


@pytest.mark.timeout(400)
def test_the_group_recovers_after_the_second_host_is_partitioned(world: World, baseline: list[Any]) -> None:
    before, count = world.group()["epoch"], len(world.server.status()["failovers"])
    ranks = [world.process_of(rank, f"g0.rank{rank}") for rank in (0, 1)]

    def cut() -> None:
        world.hosts[NODES[1]].down()
        world.server.wait(lambda s: len(s["failovers"]) > count, "loss of the group", TIMEOUT_S)
        # No orphaned process of the group is left on either host.
        gone(lambda: [pid for pid in ranks if Path(f"/proc/{pid}").exists()], TIMEOUT_S)
        world.server.wait(
            lambda s: any("node 1: " in g["cause"] for g in s["groups"]), "who is waited for, in the status", TIMEOUT_S
        )
        world.hosts[NODES[1]].up()

    assert world.answers_while(cut) == baseline
    assert world.group()["epoch"] > before
    failover = world.server.status()["failovers"][-1]
    assert "node 1" in failover["cause"], failover


@pytest.mark.timeout(400)
def test_the_second_node_finishes_its_requests_before_a_planned_restart(world: World, baseline: list[Any]) -> None:
    world.wait_up()
    before = len(world.server.status()["failovers"])

    def restart() -> None:
        assert world.nodes[1].stop() == 0
        world.nodes[1] = world.node(1)

    assert world.answers_while(restart) == baseline
    assert not any(failover["redirected"] for failover in world.server.status()["failovers"][before:])
    world.wait_up()
    assert world.answers() == baseline


@pytest.mark.timeout(400)
def test_incompatible_nodes_are_refused_with_the_mismatch_named(world: World) -> None:
    epoch = world.group()["epoch"]
    other = world.node(1, "--max-running-requests", "7", log="other")
    second = world.node(1, log="second")
    try:
        assert other.end() == 78
        assert "max_running_requests" in other.log_end() and "the first node (here)" in other.log_end()
        said = "a node named node1 has already joined from host n1"
        eventually(lambda: said in second.log_end(), TIMEOUT_S, second.log_end)
    finally:
        for process in (other, second):
            process.stop()
    assert world.group()["epoch"] == epoch and world.group()["state"] == "ready"


@pytest.mark.timeout(400)
def test_pipeline_parallelism_works_across_two_hosts(models: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    with Hosts(FRONT, *NODES) as hosts:
        world = World(hosts, models, tmp_path_factory.mktemp("pipeline"), "--hold-timeout", "120", ranks="pp")
        try:
            world.wait_up()
            expected = world.answers()
            assert world.answers_while(lambda: os.kill(world.process_of(1, "g0.rank1"), signal.SIGKILL)) == expected
        finally:
            world.stop()


@pytest.mark.timeout(600)
@pytest.mark.parametrize("lost", ["one", "two"])
def test_kv_is_replicated_between_single_node_and_multi_node_groups(
    models: Path, tmp_path_factory: pytest.TempPathFactory, lost: str
) -> None:
    """A request of either group resumes where the KV of all its ranks is. The other group is a standby."""
    directory = tmp_path_factory.mktemp("shadows")
    with Hosts(FRONT, *NODES, "n2") as hosts:
        world = World(hosts, models, directory, standby=lost == "one")
        flags = ["--run-dir", str(directory / "one.run"), *(["--standby"] if lost == "two" else [])]
        one = world.cluster.join("one", *flags, host=hosts["n2"])
        try:
            world.wait_up()
            one.wait_ready(world.server)

            def linked(status: dict[str, Any]) -> bool:
                return all((group["shadow"] or {}).get("to") is not None for group in status["groups"])

            world.server.wait(linked, "shadow links", TIMEOUT_S)
            run = directory / ("one.run" if lost == "one" else "node1.run")
            (record,) = (run / "processes").glob("g0.rank1.*")
            victim = int(record.read_text().split()[0])
            case = native("long", prompt="x = 1\n" * 200, sampling={"max_new_tokens": 300})
            [expected] = world.answers([case])
            assert world.answers_while(lambda: os.kill(victim, signal.SIGKILL), [case]) == [expected]
            record = world.server.status()["failovers"][-1]
            assert record["redirected"] == 1 and record["restored_tokens"] > 300, record
        finally:
            one.stop()
            world.stop()
