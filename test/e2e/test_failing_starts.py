"""Every start fails, as when a container has lost its GPUs: clients get the cause, and the launch exits."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from kevlar_testing import warm
from kevlar_testing.e2e.joined import Cluster
from kevlar_testing.e2e.server import START_TIMEOUT, Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import request, tokens
from kevlar_testing.ports import free_port
from kevlar_testing.waiting import eventually, gone
from sglang_kevlar.devices.protocol import MAX_FAULTS

pytestmark = pytest.mark.gate

ERROR = "No CUDA GPUs are available"
FLAGS = ("--next-epoch", "off", "--hold-timeout", "3600")
AT_ONCE = ("--give-up-after", "0.001")


class World:
    """Servers whose starts the test blocks, and then lets fail."""

    def __init__(self, model: Path, directory: Path, stack: ExitStack) -> None:
        self._model, self.directory, self.stack = model, directory, stack
        self._error = directory / "error"
        self.env = {warm.BROKEN: "failing_starts", "KEVLAR_TEST_START_ERROR": str(self._error)}

    def server(self, *flags: str, groups: int = 1, log: str = "log") -> Server:
        server = Server(self._model, self.directory / log, *FLAGS, *flags, groups=groups, env=self.env)
        self.stack.callback(server.stop)
        return server

    def block_starts(self) -> None:
        self._error.write_text("")

    def fail_starts(self) -> None:
        self._error.write_text(ERROR)

    def repair(self) -> None:
        self._error.unlink()

    def crash(self, server: Server) -> None:
        """Kill all groups. Their starts wait for `fail_starts`."""
        server.wait_ready()
        self.block_starts()
        server.kill_all_at_once()
        server.wait(lambda status: all(group["state"] != "ready" for group in status["groups"]), "outage")


@pytest.fixture
def world(models: Path, tmp_path: Path) -> Iterator[World]:
    with ExitStack() as stack:
        yield World(models / "llama-f32", tmp_path, stack)


def waiting_clients(server: Server, count: int = 4) -> list[Future[httpx.Response]]:
    pool, body = ThreadPoolExecutor(count), {"input_ids": tokens(8, 0)}
    clients = [pool.submit(httpx.post, f"{server.url}/generate", json=body, timeout=600) for _ in range(count)]
    pool.shutdown(wait=False)
    server.wait(lambda status: status["held"] >= count, "held requests")
    return clients


def assert_told_the_cause(clients: list[Future[httpx.Response]]) -> None:
    for response in (client.result() for client in clients):
        assert response.status_code == 503 and response.headers["retry-after"], response.text
        assert "cannot start" in response.text and ERROR in response.text


def wait_for_failed_starts(server: Server, count: int) -> None:
    epoch = server.group(0)["epoch"]
    server.wait(lambda status: status["groups"][0]["epoch"] >= epoch + count, "failed starts")


def keep_failing_while_drained(world: World, server: Server) -> None:
    httpx.post(f"{server.url}/kevlar/groups/0/drain", timeout=60).raise_for_status()
    world.fail_starts()
    wait_for_failed_starts(server, MAX_FAULTS + 3)
    world.block_starts()
    httpx.post(f"{server.url}/kevlar/groups/0/undrain", timeout=60).raise_for_status()


def assert_gives_up(server: Server) -> None:
    assert server.process.wait(START_TIMEOUT) == 1, server.log_end()
    assert "(--give-up-after)" in server.log.read_text()


def test_when_every_start_fails_clients_get_the_cause_and_the_server_exits(world: World) -> None:
    server = world.server(*AT_ONCE)
    server.wait_ready()
    stream = Streams(server, [request(tokens(8, 1), 2000)])
    stream.wait(5)
    world.block_starts()
    server.kill(0)
    server.wait(lambda status: status["held"] == 1, "held stream")
    clients = waiting_clients(server)
    server.wait(lambda status: status["held"] == len(clients) + 1, "held requests")
    world.fail_starts()
    assert_told_the_cause(clients)
    assert ERROR in str(stream.answers()[0].error)
    assert_gives_up(server)
    gone(server.descendants, 60)


@pytest.mark.slow
def test_after_sigterm_a_failed_start_ends_the_wait(world: World) -> None:
    world.crash(server := world.server())
    clients = waiting_clients(server)
    server.process.terminate()
    eventually(lambda: "draining: 4 requests remain" in server.log.read_text(), START_TIMEOUT)
    world.fail_starts()
    assert_told_the_cause(clients)
    assert server.process.wait(START_TIMEOUT) == 0


@pytest.mark.slow
def test_in_a_fleet_the_second_failed_start_ends_the_launch(world: World) -> None:
    world.crash(server := world.server("--fleet", "on"))
    world.fail_starts()
    assert server.process.wait(START_TIMEOUT) == 1, server.log_end()
    log = server.log.read_text().partition("(--fleet)")
    assert log[1] and len(re.findall(rf"epoch \d+ ended: .*{ERROR}", log[0])) == 2


@pytest.mark.slow
def test_in_a_fleet_sigterm_does_not_wait_for_a_restart(world: World) -> None:
    server = world.server("--fleet", "on")
    server.wait_ready()
    stream = Streams(server, [request(tokens(8, 1), 2000)])
    stream.wait(5)
    world.crash(server)
    server.process.terminate()
    assert "does not wait for a restart" in str(stream.answers()[0].error)
    assert server.process.wait(START_TIMEOUT) == 0


@pytest.mark.slow
def test_two_replicas_behind_two_frontends_give_up_despite_a_drain_timeout(world: World) -> None:
    server = world.server(*AT_ONCE, "--tokenizer-worker-num", "2", "--drain-timeout", "3600", groups=2)
    world.crash(server)
    clients = waiting_clients(server, 1)
    world.fail_starts()
    assert_told_the_cause(clients)
    assert_gives_up(server)


@pytest.mark.slow
def test_a_frontend_that_restarts_meanwhile_does_not_keep_the_launch(world: World) -> None:
    world.crash(server := world.server(*AT_ONCE))
    os.kill(server.frontend_pid(), signal.SIGKILL)
    eventually(lambda: "killed by SIGKILL; next start" in server.log.read_text().partition("frontend (pid")[2], 60)
    world.fail_starts()
    assert_gives_up(server)
    assert "did not exit in time" not in server.log.read_text()


@pytest.mark.slow
def test_a_drained_replica_keeps_the_launch_until_the_drain_ends(world: World) -> None:
    world.crash(server := world.server(*AT_ONCE))
    keep_failing_while_drained(world, server)
    world.fail_starts()
    assert_gives_up(server)


@pytest.mark.slow
def test_0_retries_until_a_start_succeeds(world: World) -> None:
    world.crash(server := world.server("--give-up-after", "0"))
    clients = waiting_clients(server)
    world.fail_starts()
    wait_for_failed_starts(server, 2)
    world.repair()
    assert [client.result().status_code for client in clients] == [200] * len(clients)


@pytest.mark.slow
def test_a_remote_replica_exits_and_its_frontend_stays(world: World) -> None:
    cluster = Cluster(world.directory)
    server = world.server(*AT_ONCE, *cluster.listen)
    remote = cluster.join("remote", env=world.env)
    world.stack.callback(remote.stop)
    remote.wait_ready(server)
    server.wait_ready(2)
    world.fail_starts()
    os.kill(remote.pid(server, "rank"), signal.SIGKILL)
    server.kill(0)
    assert remote.end(START_TIMEOUT) == 1 and "(--give-up-after)" in remote.log.read_text()
    wait_for_failed_starts(server, 2)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("ending", ["give up", "SIGTERM"])
def test_a_multi_node_server_answers_its_clients_and_exits(world: World, ending: str) -> None:
    flags = ["--tp-size", "2", "--nnodes", "2", "--dist-init-addr", f"127.0.0.1:{free_port()}"]
    flags += AT_ONCE if ending == "give up" else ()
    first, _ = (world.server(*flags, "--node-rank", str(rank), log=f"node{rank}") for rank in range(2))
    world.crash(first)
    clients = waiting_clients(first)
    if ending == "SIGTERM":
        first.process.terminate()
        eventually(lambda: "draining: 4 requests remain" in first.log.read_text(), START_TIMEOUT)
    else:
        keep_failing_while_drained(world, first)
    world.fail_starts()
    assert_told_the_cause(clients)
    assert first.process.wait(START_TIMEOUT) == (0 if ending == "SIGTERM" else 1)
