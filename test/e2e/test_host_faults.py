"""Network faults between the hosts of one server: clients see at most a stall, and every token is correct.

Each host is a network namespace (`net.hosts`): one for the frontend and the clients, and one for each of two groups.
"""

from __future__ import annotations

import itertools
import os
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.e2e.cases import FLAGS, LONG_PROMPT, native
from kevlar_testing.e2e.joined import Cluster
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.steady_load import TIMEOUT_S, Expected, SteadyLoad, baseline
from kevlar_testing.e2e.token_requests import assert_same, flush, run_all
from kevlar_testing.net.hosts import Hosts, unavailable
from kevlar_testing.net.link_faults import Faults
from kevlar_testing.waiting import eventually, gone
from sglang_kevlar.core.heartbeat import Phase
from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatReader

pytestmark = [pytest.mark.gate, pytest.mark.skipif(bool(reason := unavailable(wire=True)), reason=str(reason))]

FRONT, WORKERS = "front", ("w1", "w2")
#: seconds of silence that a session survives; this is the default
LEASE = 3.0


class World:
    """A frontend without groups of its own, and one group on each of the other hosts."""

    def __init__(self, hosts: Hosts, models: Path, directory: Path, flags: tuple[str, ...]) -> None:
        self.hosts = hosts
        self._directory = directory
        front = hosts[FRONT]
        cluster = Cluster(directory, front)
        flags = (*FLAGS, *flags, *cluster.listen, "--lease", str(LEASE))
        self.server = Server(models / "llama-f32", directory / "log", *flags, groups=0, host=front)
        self.groups = {name: cluster.join(name, "--run-dir", self._run_dir(name), host=hosts[name]) for name in WORKERS}
        self._seeds = itertools.count()

    def _run_dir(self, name: str) -> str:
        return str(self._directory / f"{name}.run")

    def wait_up(self) -> None:
        for group in self.groups.values():
            group.wait_ready(self.server)
        self.server.wait_ready(len(self.groups))

    def stop(self) -> list[int]:
        """Stop the groups and the server, and return their exit statuses."""
        self.hosts.heal()
        statuses = []
        try:
            for group in self.groups.values():
                statuses.append(group.stop())
        finally:
            statuses.append(self.server.stop())
        return statuses

    def wait_nothing_left(self) -> None:
        gone(lambda: [pid for host in self.hosts for pid in host.pids()], TIMEOUT_S)
        assert not [name for name in self.groups if Path(self._run_dir(name)).exists()]

    # ---- state

    def status(self, name: str) -> dict[str, Any]:
        return self.groups[name].group(self.server)

    def busiest(self) -> dict[str, Any]:
        """Status of the group that runs the most requests."""
        return max(self.server.status()["groups"], key=lambda group: group["running"])

    def failovers(self) -> int:
        return len(self.server.status()["failovers"])

    def rank_works(self, name: str) -> bool:
        """Whether a rank of this group is busy within half a second. Uses heartbeats, so it works in a partition."""
        # The warm standby has a heartbeat too, which stays in the starting phase.
        readers = [HeartbeatReader(str(page)) for page in Path(self._run_dir(name)).glob("g0e*.rank0.hb")]
        try:
            for _ in range(5):
                beats = [reader.read() for reader in readers]
                # None: every attempt to read the heartbeat overlapped with a write
                if any(beat is None or beat.phase not in (Phase.IDLE, Phase.STARTING) for beat in beats):
                    return True
                time.sleep(0.1)
            return False
        finally:
            for reader in readers:
                reader.close()

    # ---- load and expected events

    def load(self, expected: Expected) -> SteadyLoad:
        return SteadyLoad(self.server, expected, seed=next(self._seeds))

    def wait_given_up(self, names: set[str], before: int) -> list[dict[str, Any]]:
        """Wait until exactly these groups have failed over, once each, after the first ``before`` failovers."""
        status = self.server.wait(lambda s: len(s["failovers"]) >= before + len(names), f"loss of {names}", TIMEOUT_S)
        records = status["failovers"][before:]
        by_id = {group["id"]: group["name"] for group in status["groups"]}
        assert sorted(by_id[record["group"]] for record in records) == sorted(names), records
        assert all(record["cause"] for record in records), records
        return records

    def wait_nothing_runs(self, name: str) -> None:
        eventually(lambda: not self.rank_works(name), TIMEOUT_S, self.groups[name].log_end)

    def wait_back(self, known: dict[str, Any]) -> None:
        """Wait until the group serves again, with the same processes and a new epoch."""
        name = known["name"]
        self.groups[name].wait_ready(self.server)
        back = self.status(name)
        assert (back["id"], back["pids"], back["link"]) == (known["id"], known["pids"], "up")
        assert back["epoch"] > known["epoch"]


@contextmanager
def world_of(models: Path, directory: Path, *flags: str) -> Iterator[World]:
    with Hosts(FRONT, *WORKERS, wire=True, seed=1) as hosts:
        world = World(hosts, models, directory, flags)
        try:
            world.wait_up()
            yield world
        finally:
            statuses = world.stop()
        assert statuses == [0, 0, 0]
        world.wait_nothing_left()


@pytest.fixture(scope="module")
def world(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    with world_of(models, tmp_path_factory.mktemp("hosts")) as world:
        yield world


@pytest.fixture(scope="module")
def expected(world: World) -> Expected:
    return baseline(world.server)


@pytest.fixture(autouse=True)
def healed(request: pytest.FixtureRequest) -> Iterator[None]:
    """A test that failed leaves no fault to the next one."""
    yield
    if "world" in request.fixturenames:
        request.getfixturevalue("world").hosts.heal()


def pull_cable(hosts: Hosts, victim: str) -> None:
    hosts[victim].down()


def mute(hosts: Hosts, victim: str) -> None:
    hosts.fault(Faults(blocked=True), source=victim, target=FRONT)


def deafen(hosts: Hosts, victim: str) -> None:
    hosts.fault(Faults(blocked=True), source=FRONT, target=victim)


Cut = Callable[[Hosts, str], None]


def cut_off_and_take_back(world: World, expected: Expected, cut: Cut) -> None:
    with world.load(expected) as load:
        known, before = world.busiest(), world.failovers()
        victim = known["name"]
        cut(world.hosts, victim)
        [record] = world.wait_given_up({victim}, before)
        assert record["redirected"] > 0
        load.wait_for_progress()
        # Its own host aborts its requests, because no frontend can reach it.
        world.wait_nothing_runs(victim)
        load.wait_for_progress()
    assert world.failovers() == before + 1
    assert load.answered > 0
    world.hosts.heal()
    world.wait_back(known)
    with world.load(expected) as load:  # begins once both groups run part of the load
        load.wait_for_progress()
    assert world.failovers() == before + 1


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "cut", [pull_cable, pytest.param(mute, marks=pytest.mark.slow), pytest.param(deafen, marks=pytest.mark.slow)]
)
def test_a_partitioned_host_is_dropped_and_rejoins(world: World, expected: Expected, cut: Cut) -> None:
    cut_off_and_take_back(world, expected, cut)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("fault", "seconds"),
    [
        pytest.param(Faults(drop=0.3), 1.0, id="loss"),
        pytest.param(Faults(delay=0.2, jitter=0.2), LEASE + 2, id="delay"),
        pytest.param(Faults(blocked=True), LEASE / 3, id="outage"),
    ],
)
def test_faults_shorter_than_the_lease_cause_no_failover(
    world: World, expected: Expected, fault: Faults, seconds: float
) -> None:
    with world.load(expected) as load:
        known, before = world.busiest(), world.failovers()
        victim = known["name"]
        world.hosts.fault(fault, source=victim, target=FRONT)
        world.hosts.fault(fault, source=FRONT, target=victim)
        time.sleep(seconds)
        world.hosts.heal()
        load.wait_for_progress()
    assert world.failovers() == before
    assert world.status(victim)["epoch"] == known["epoch"]


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_group_rejoins_under_load_after_an_outage_longer_than_the_lease(world: World, expected: Expected) -> None:
    with world.load(expected) as load:
        known, before = world.busiest(), world.failovers()
        world.hosts[known["name"]].down()
        world.wait_given_up({known["name"]}, before)
        world.hosts[known["name"]].up()
        world.wait_back(known)
        load.wait_for_progress()
    assert world.failovers() == before + 1


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_partitioned_frontend_holds_its_requests_until_groups_rejoin(world: World, expected: Expected) -> None:
    with world.load(expected) as load:
        known, before = [world.status(name) for name in WORKERS], world.failovers()
        world.hosts[FRONT].down()
        world.wait_given_up(set(WORKERS), before)
        for name in WORKERS:
            world.wait_nothing_runs(name)
        assert world.server.status()["held"] > 0
        world.hosts[FRONT].up()
        for group in known:
            world.wait_back(group)
        load.wait_for_progress()
    assert world.failovers() == before + len(WORKERS)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_groups_rejoin_after_a_frontend_stall(world: World, expected: Expected) -> None:
    with world.load(expected) as load:
        known, before = [world.status(name) for name in WORKERS], world.failovers()
        frontend = world.server.frontend_pid()
        os.kill(frontend, signal.SIGSTOP)
        try:
            for name in WORKERS:
                world.wait_nothing_runs(name)
        finally:
            os.kill(frontend, signal.SIGCONT)
        world.wait_given_up(set(WORKERS), before)
        for group in known:
            world.wait_back(group)
        load.wait_for_progress()
    assert world.failovers() == before + len(WORKERS)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_stalled_gateway_rejoins_without_stale_state(world: World, expected: Expected) -> None:
    with world.load(expected) as load:
        known, before = world.busiest(), world.failovers()
        gateway = known["pids"]["gateway"]
        os.kill(gateway, signal.SIGSTOP)
        try:
            world.wait_given_up({known["name"]}, before)
            load.wait_for_progress()
            # Its ranks are unaware of the fault, and have outputs for the session that has ended.
            assert world.rank_works(known["name"])
        finally:
            os.kill(gateway, signal.SIGCONT)
        world.wait_back(known)
        load.wait_for_progress()
    assert world.failovers() == before + 1
    # The requests of the old session never finish by themselves, so the ranks go idle only if these are aborted.
    world.wait_nothing_runs(known["name"])


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_partition_between_groups_interrupts_only_kv_replication(world: World, expected: Expected) -> None:
    def linked(status: dict[str, Any]) -> list[bool]:
        return [group["shadow"]["to"] is not None for group in status["groups"]]

    one, other = WORKERS
    with world.load(expected) as load:
        before = world.failovers()
        world.server.wait(lambda s: all(linked(s)), "shadow links", TIMEOUT_S)
        world.hosts.fault(Faults(blocked=True), source=one, target=other)
        world.hosts.fault(Faults(blocked=True), source=other, target=one)
        world.server.wait(lambda s: not any(linked(s)), "loss of the shadow links", TIMEOUT_S)
        load.wait_for_progress()
        assert world.failovers() == before
        # Without a shadow, the whole context is recomputed.
        known = world.busiest()
        world.hosts[known["name"]].down()
        world.wait_given_up({known["name"]}, before)
        load.wait_for_progress()
        world.hosts.heal()
        world.wait_back(known)
        world.server.wait(lambda s: all(linked(s)), "shadow links", TIMEOUT_S)
        load.wait_for_progress()
    assert world.failovers() == before + 1


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_multi_rank_groups_survive_host_faults(models: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    with world_of(models, tmp_path_factory.mktemp("hosts"), "--tp-size", "2") as world:
        cut_off_and_take_back(world, baseline(world.server), pull_cable)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_host_loss_recomputes_little(world: World) -> None:
    """The ranks replicate their persistent pools to the other host."""

    def lag(status: dict[str, Any]) -> list[int]:
        return [group["shadow"]["lag_tokens"] if group["shadow"]["to"] else 10**6 for group in status["groups"]]

    cases = [native(f"{seed}", prompt=f"# {seed} {LONG_PROMPT}", sampling={"max_new_tokens": 600}) for seed in range(4)]

    expected = run_all(world.server, cases)
    flush(world.server)
    before = world.failovers()
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(run_all, world.server, cases)
        world.server.wait(lambda s: all(g["running"] for g in s["groups"]), "requests on every group", TIMEOUT_S)
        for _ in range(2):
            time.sleep(1)  # counters are written twice a second
            world.server.wait(lambda s: max(lag(s)) <= 32, "shadows of all", TIMEOUT_S)
        known = world.busiest()
        world.hosts[known["name"]].down()
        world.wait_given_up({known["name"]}, before)
        answers = running.result()
    assert_same(expected, answers)
    moved = [answer.recomputed for answer in answers if answer.redirects]
    assert moved and max(moved) <= 64, moved
    world.hosts.heal()
    world.wait_back(known)
