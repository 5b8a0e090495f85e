"""Each injected network fault affects real sockets as described, and the simulated hosts are cleaned up."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kevlar_testing.net import hosts as hosts_module
from kevlar_testing.net.hosts import Host, Hosts, unavailable
from kevlar_testing.net.link_faults import NONE, Faults
from kevlar_testing.processes import alive
from kevlar_testing.waiting import eventually

PROGRAMS = Path(__file__).with_name("programs")

pytestmark = [pytest.mark.gate, pytest.mark.skipif(bool(reason := unavailable(wire=True)), reason=str(reason))]

ECHO = str(PROGRAMS / "echo.py")
#: Timeout in seconds for events that must happen eventually.
TIMEOUT_S = 20.0


def namespaces() -> set[str]:
    return {name for name in os.listdir("/run/netns") if name.startswith(f"kv-{os.getpid()}-")}


def start(host: Host) -> tuple[str, int]:
    process = host.popen([sys.executable, ECHO], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    return host.address, int(process.stdout.readline())


def connect(host: Host, address: tuple[str, int], timeout: float = TIMEOUT_S) -> socket.socket:
    with host.network():
        return socket.create_connection(address, timeout=timeout)


def datagrams(host: Host, timeout: float = TIMEOUT_S) -> socket.socket:
    with host.network():
        udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    udp.settimeout(timeout)
    return udp


def exchange(connection: socket.socket, data: bytes = b"ping") -> None:
    connection.sendall(data)
    received = b""
    while len(received) < len(data):
        more = connection.recv(1 << 20)
        assert more, "the connection was closed"
        received += more
    assert received == data


def silent(connection: socket.socket, seconds: float = 0.15) -> bool:
    """Whether a ping gets no reply: neither data nor EOF."""
    before = connection.gettimeout()
    connection.settimeout(seconds)
    try:
        connection.sendall(b"ping")
        return not connection.recv(100) and False
    except TimeoutError:
        return True
    finally:
        connection.settimeout(before)


def ended(connection: socket.socket) -> bool:
    try:
        return connection.recv(100) == b""
    except ConnectionError:
        return True


def kill(process: subprocess.Popen) -> None:
    process.kill()
    process.wait()


def arrived(sender: Host, sink: tuple[str, int], numbers: int) -> list[int]:
    """Send ``numbers`` numbered datagrams. Return all numbers that the sink has received, in order of arrival."""
    with datagrams(sender) as udp:
        for number in range(numbers):
            udp.sendto(str(number).encode(), sink)
            if number % 50 == 49:
                time.sleep(0.005)
        time.sleep(0.1)
        udp.sendto(b"report", sink)
        return json.loads(udp.recv(65_536))


@pytest.fixture(params=[False, True], ids=["kernel", "wire"])
def pair(request: pytest.FixtureRequest) -> Iterator[Hosts]:
    with Hosts("a", "b", wire=request.param) as hosts:
        yield hosts
    assert not namespaces()


@pytest.fixture
def wired() -> Iterator[Hosts]:
    with Hosts("a", "b", "c", wire=True, seed=7) as hosts:
        yield hosts
    assert not namespaces()


def test_hosts_are_separate_and_reach_each_other(pair: Hosts) -> None:
    address = start(pair["a"])
    with connect(pair["b"], address) as connection:
        exchange(connection, os.urandom(1_000_000))
    with connect(pair["a"], ("127.0.0.1", address[1])) as connection:
        exchange(connection)
    with pytest.raises(ConnectionRefusedError):
        connect(pair["b"], ("127.0.0.1", address[1]))
    assert len(pair["a"].pids()) == 1 and not pair["b"].pids()


def test_a_link_that_is_down_is_silent_and_the_connection_survives(pair: Hosts) -> None:
    address = start(pair["a"])
    with connect(pair["b"], address) as connection:
        exchange(connection)
        for host in pair:
            host.down()
            assert silent(connection)
            with pytest.raises(TimeoutError):
                connect(pair["b"], address, timeout=0.15)
            pair.heal()
            assert connection.recv(4) == b"ping"
            exchange(connection)


def test_a_process_exit_is_seen_at_once_unless_the_link_is_down(pair: Hosts) -> None:
    first, second = start(pair["a"]), start(pair["a"])
    with connect(pair["b"], first) as seen, connect(pair["b"], second) as unseen:
        exchange(seen)
        exchange(unseen)
        kill(pair.children[0])
        assert ended(seen)
        pair["a"].down()
        kill(pair.children[1])
        assert silent(unseen)
        # The kernel of host a still reports it, once the link is up.
        pair["a"].up()
        assert ended(unseen)


def test_a_one_way_partition_blocks_only_that_direction(wired: Hosts) -> None:
    sink, sink_c = start(wired["a"]), start(wired["c"])
    wired.fault(Faults(blocked=True), source="b", target="a")
    assert arrived(wired["b"], sink_c, 10) == list(range(10))
    with datagrams(wired["b"], 0.2) as udp, pytest.raises(TimeoutError):
        udp.sendto(b"report", sink)
        udp.recv(100)
    wired.fault(NONE, source="b", target="a")
    wired.fault(Faults(blocked=True), source="a", target="b")
    with datagrams(wired["b"], 0.2) as udp:
        for number in range(10):
            udp.sendto(str(number).encode(), sink)
        udp.sendto(b"report", sink)
        with pytest.raises(TimeoutError):
            udp.recv(100)
    wired.heal()
    # The datagrams arrived, although no reply got through.
    assert arrived(wired["b"], sink, 0) == list(range(10))


def test_packet_loss_and_delay_affect_real_sockets(wired: Hosts) -> None:
    address = start(wired["a"])
    wired.fault(Faults(drop=0.3), source="b", target="a")
    with datagrams(wired["b"]) as udp:
        for number in range(300):
            udp.sendto(str(number).encode(), address)
    time.sleep(0.2)
    wired.heal()
    assert 150 < len(arrived(wired["b"], address, 0)) < 270
    wired.fault(Faults(delay=0.1), source="a")
    began = time.monotonic()
    with connect(wired["b"], address) as connection:
        exchange(connection)
    assert time.monotonic() - began >= 0.2


def test_unknown_and_duplicate_host_names_are_refused(pair: Hosts) -> None:
    with pytest.raises(KeyError, match="nobody"):
        pair.fault(NONE, source="nobody")
    with pytest.raises(ValueError, match="differ"):
        Hosts("a", "a")


def test_faults_are_refused_without_wire_mode() -> None:
    with Hosts("a", "b") as hosts, pytest.raises(ValueError, match="wire=True"):
        hosts.fault(Faults(drop=0.5))


OTHER_TEST = PROGRAMS / "hold_hosts.py"


def other_test(then: str) -> tuple[subprocess.Popen, str, int]:
    process = subprocess.Popen([sys.executable, OTHER_TEST, then], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    prefix, wire = process.stdout.readline().split()
    return process, prefix, int(wire)


def left_of(prefix: str) -> list[str]:
    return [name for name in os.listdir("/run/netns") if name.startswith(prefix)]


@pytest.mark.parametrize("then", ["fail", "sleep"], ids=["failure", "ctrl-c"])
def test_a_failed_or_interrupted_test_leaks_nothing(then: str) -> None:
    process, prefix, wire = other_test(then)
    if then == "sleep":
        process.send_signal(signal.SIGINT)
    process.wait(TIMEOUT_S)
    assert not left_of(prefix)
    eventually(lambda: not alive(wire))


def test_namespaces_leaked_by_a_killed_test_are_removed_by_the_next_test() -> None:
    process, prefix, wire = other_test("sleep")
    left = left_of(prefix)
    assert len(left) == 2
    with Hosts("a"):
        assert left_of(prefix) == left, "somebody else's, who lives"
    inside = hosts_module._inside(left)
    assert len(inside) == 2
    kill(process)
    eventually(lambda: not alive(wire))
    with Hosts("a"):
        assert not left_of(prefix)
    assert not any(alive(pid) for pid in inside)
