"""TCP ports for tests."""

from __future__ import annotations

import contextlib
import os
import random
import socket

#: Ports that must not be handed out (again). Initially those that browsers and Node refuse to connect to.
_given = {3659, 4045, 4190, 5060, 5061, 6000, 6566, *range(6665, 6670), 6679, 6697}
#: Not seeded: two test runs on one machine must not try the same ports in the same order.
_ports = random.SystemRandom()


def free_port() -> int:
    """A free port that stays free until the test's server binds it.

    It is below the ports at which the ranks of other servers meet (`runtime.supervisor.free_port`), and below the
    ephemeral ones. Each port is given once, and of two pytest workers one gets the odd ports.
    """
    odd = os.environ.get("PYTEST_XDIST_WORKER") == "gw1"
    while True:
        port = _ports.randrange(3_000 + odd, 8_000, 2)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            if port not in _given:
                _given.add(port)
                return port


def free_pair() -> int:
    """The first of two consecutive free ports. `free_port` returns neither of them."""
    second_worker = os.environ.get("PYTEST_XDIST_WORKER") == "gw1"
    while True:
        port = _ports.randrange(8_100 + 2 * second_worker, 10_000, 4)
        with socket.socket() as first, socket.socket() as second, contextlib.suppress(OSError):
            first.bind(("127.0.0.1", port))
            second.bind(("127.0.0.1", port + 1))
            if port not in _given:
                _given.add(port)
                return port


def ephemeral_port() -> int:
    """A free port in the range from which the kernel picks source ports."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def to_itself(connection: socket.socket, address: tuple[str, int], real=socket.socket.connect) -> None:
    """`socket.socket.connect` when the kernel picks the unused target port as the source port."""
    connection.bind(address)
    real(connection, address)
