"""The load balancers of docker/balancers, in front of servers that crash, freeze, or have no group."""

from __future__ import annotations

import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import httpx
import pytest

from kevlar_testing.net import balancer as balancer_module
from kevlar_testing.net import hosts as hosts_module
from kevlar_testing.net.balancer import Balancer
from kevlar_testing.net.hosts import Hosts
from kevlar_testing.waiting import eventually

SERVER = str(Path(__file__).with_name("programs") / "http_server.py")
pytestmark = [pytest.mark.gate, pytest.mark.skipif(bool(reason := balancer_module.unavailable()), reason=str(reason))]
NGINX = pytest.param(
    "nginx", marks=pytest.mark.skipif(bool(no := balancer_module.unavailable("nginx")), reason=str(no))
)
UP = {"a": "UP", "b": "UP"}
DOWN = {"a": "DOWN", "b": "DOWN"}
each_kind = pytest.mark.parametrize("kind", ["haproxy", NGINX])


class Servers:
    """Two ``http_server.py`` processes. Creating a server's ``no_group`` file simulates the loss of its groups."""

    def __init__(self, directory: Path) -> None:
        self.processes: dict[str, subprocess.Popen] = {}
        self.no_group = {name: directory / name for name in "ab"}
        self.addresses: dict[str, tuple[str, int]] = {}

    def start(self, name: str, start=subprocess.Popen, address: str = "127.0.0.1", port: int = 0) -> None:
        command = [sys.executable, SERVER, name, address, str(port), str(self.no_group[name])]
        process = start(command, stdout=subprocess.PIPE, text=True)
        self.processes[name] = process
        self.addresses[name] = (address, int(process.stdout.readline()))

    def count(self, what: str) -> list[int]:
        """Return the counter ``what`` of each server. ``http_server.py`` lists the counters."""
        return [
            int(httpx.get(f"http://{host}:{port}{what}", timeout=20).text) for host, port in self.addresses.values()
        ]

    def kill(self, name: str) -> None:
        self.processes[name].kill()
        self.processes[name].wait()


@pytest.fixture
def servers() -> Iterator[Servers]:
    with tempfile.TemporaryDirectory() as directory:
        servers = Servers(Path(directory))
        try:
            for name in "ab":
                servers.start(name)
            yield servers
        finally:
            for name in servers.processes:
                servers.kill(name)


def who(balancer: Balancer, requests: int = 6) -> set[str]:
    """Which servers respond, with a new connection for each request."""
    answers = [httpx.get(balancer.url, timeout=20) for _ in range(requests)]
    assert {answer.status_code for answer in answers} == {200}
    return {answer.text for answer in answers}


def both_answer(balancer: Balancer) -> bool:
    """Sends up to 50 requests, because the load is uneven just after a server has recovered."""
    answered: set[str] = set()
    for _ in range(50):
        answered |= who(balancer, requests=1)
        if answered == {"a", "b"}:
            return True
    return False


@each_kind
def test_new_requests_go_to_the_live_server(servers: Servers, kind: str) -> None:
    with Balancer(servers.addresses, kind=kind) as balancer:
        assert both_answer(balancer)
        servers.kill("a")
        # This holds even before a health check fails: no byte was sent to "a", so the balancer can retry.
        assert who(balancer) == {"b"}
        port = servers.addresses["a"][1]
        servers.start("a", port=port)
        if kind == "haproxy":
            balancer.wait(UP)
            assert both_answer(balancer)
    with pytest.raises(httpx.ConnectError):
        httpx.get(balancer.url)


@each_kind
def test_a_stream_is_unbuffered_and_is_not_retried_when_its_server_crashes(servers: Servers, kind: str) -> None:
    with Balancer(servers.addresses, kind=kind) as balancer:
        with httpx.stream("POST", f"{balancer.url}/stream", content=b"go", timeout=20) as stream:
            lines = stream.iter_lines()
            name = next(lines).split()[0]
            # The server writes the next line only on this signal, which shows that no proxy buffers the stream.
            servers.processes[name].send_signal(signal.SIGUSR1)
            assert next(lines) == f"{name} 1"
            servers.kill(name)
            with pytest.raises((httpx.RemoteProtocolError, httpx.ReadError)):
                list(lines)
        other = "b" if name == "a" else "a"
        assert httpx.get(f"http://127.0.0.1:{servers.addresses[other][1]}/streams", timeout=20).text == "0"


def test_a_server_without_a_group_gets_no_new_requests_and_keeps_its_streams(servers: Servers) -> None:
    with Balancer(servers.addresses) as balancer:
        with httpx.stream("POST", f"{balancer.url}/stream", timeout=20) as stream:
            lines = stream.iter_lines()
            name = next(lines).split()[0]
            servers.no_group[name].touch()
            balancer.wait({**UP, name: "DOWN"})
            assert who(balancer) == set(UP) - {name}
            servers.processes[name].send_signal(signal.SIGUSR1)
            assert next(lines) == f"{name} 1"
        servers.no_group[name].unlink()
        balancer.wait(UP)


def test_while_no_server_has_a_group_requests_wait_for_one(servers: Servers) -> None:
    with Balancer(servers.addresses) as balancer, ThreadPoolExecutor(30) as clients:
        for no_group in servers.no_group.values():
            no_group.touch()
        balancer.wait(DOWN)
        waiting = []
        while 0 in servers.count("/waited"):
            assert len(waiting) < 30, "all of them wait at one server"
            waiting.append(clients.submit(httpx.get, balancer.url, timeout=20))
            assert not wait(waiting, timeout=0.1).done, "a 503 of the balancer's own"
        for no_group in servers.no_group.values():
            no_group.unlink()
        assert {client.result().status_code for client in waiting} == {200}
        balancer.wait(UP)


@each_kind
def test_streamed_tokens_are_forwarded_without_delay(servers: Servers, kind: str) -> None:
    took = []
    with (
        Balancer(servers.addresses, kind=kind) as balancer,
        httpx.stream("POST", f"{balancer.url}/stream", timeout=20) as stream,
    ):
        lines = stream.iter_lines()
        name = next(lines).split()[0]
        for _ in range(15):
            asked = time.monotonic()
            servers.processes[name].send_signal(signal.SIGUSR1)
            next(lines)
            took.append(time.monotonic() - asked)
    assert statistics.median(took) < 0.05, took


@each_kind
def test_large_request_bodies_are_forwarded(servers: Servers, kind: str) -> None:
    with Balancer(servers.addresses, kind=kind) as balancer:
        answer = httpx.post(f"{balancer.url}/size", content=bytes(5_000_000), timeout=20)
        assert (answer.status_code, answer.text) == (200, "5000000")


@each_kind
def test_no_request_fails_on_a_stale_backend_connection(servers: Servers, kind: str) -> None:
    with Balancer(servers.addresses, kind=kind) as balancer, httpx.Client(timeout=20) as client:
        assert [client.post(f"{balancer.url}/idle").status_code for _ in range(6)] == [200] * 6


@each_kind
def test_a_disconnect_before_the_first_response_byte_reaches_the_server(servers: Servers, kind: str) -> None:
    with Balancer(servers.addresses, kind=kind) as balancer:
        with pytest.raises(httpx.ReadTimeout):
            httpx.post(f"{balancer.url}/leave", timeout=0.5)
        eventually(lambda: sum(servers.count("/left")) == 1)


def test_a_frozen_server_fails_health_checks_and_its_streams_are_optionally_cut(servers: Servers) -> None:
    with Balancer(servers.addresses, cut_when_down=True) as balancer:
        with httpx.stream("POST", f"{balancer.url}/stream", timeout=20) as stream:
            lines = stream.iter_lines()
            name = next(lines).split()[0]
            servers.processes[name].send_signal(signal.SIGSTOP)
            with pytest.raises((httpx.RemoteProtocolError, httpx.ReadError)):
                list(lines)
        balancer.wait({**UP, name: "DOWN"})
        assert who(balancer) == set(UP) - {name}


@pytest.mark.skipif(bool(reason := hosts_module.unavailable()), reason=str(reason))
def test_a_balancer_on_its_own_host_fronts_two_other_hosts(servers: Servers) -> None:
    with Hosts("a", "b", "front") as hosts:
        for name in "ab":
            servers.kill(name)
            servers.start(name, hosts[name].popen, hosts[name].address)
        front = hosts["front"]
        with Balancer(servers.addresses, address=front.address, start=front.popen, network=front.network) as balancer:
            with front.network():
                assert both_answer(balancer)
            hosts["a"].down()
            balancer.wait({**UP, "a": "DOWN"})
            with front.network():
                assert who(balancer) == {"b"}


def test_a_balancer_that_cannot_start_reports_why(servers: Servers) -> None:
    with pytest.raises(RuntimeError, match="70000"):
        Balancer({"a": ("127.0.0.1", 70000)}).__enter__()
    assert socket.create_connection(servers.addresses["a"], timeout=20).close() is None


@pytest.mark.slow
def test_a_balancer_reports_states_as_soon_as_it_has_started(servers: Servers, monkeypatch: pytest.MonkeyPatch) -> None:
    # Without a pause between polls, the first connection arrives between two of HAProxy's binds in many starts.
    monkeypatch.setattr(balancer_module, "POLL_INTERVAL_S", 0)
    for _ in range(100):
        with Balancer(servers.addresses) as balancer:
            assert balancer.states().keys() == {"a", "b"}
