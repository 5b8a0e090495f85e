"""Where the frontends of a launch listen, so that the launcher can hold these ports for them."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations

from sglang_kevlar.config import cli
from sglang_kevlar.config.address_flags import address
from sglang_kevlar.config.given_flags import value
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.runtime.processes.held_ports import Listener


def listeners(host: str, port: int, kevlar: KevlarArgs) -> list[Listener]:
    found = [
        ("--port", host, port),
        ("--admin-port", kevlar.admin_host, kevlar.admin_port),
        ("--prometheus-port", kevlar.prometheus_host, kevlar.prometheus_port),
    ]
    if kevlar.listen is not None:
        found.append(("--listen", *address(kevlar.listen)))
    return [each for each in found if each[2]]  # the kernel chooses a port in place of 0


def known_listeners(kevlar: KevlarArgs, upstream_argv: Sequence[str]) -> list[Listener]:
    """`listeners`, with host and port from SGLang's unparsed flags or their defaults."""
    host, port = value(upstream_argv, "--host"), value(upstream_argv, "--port")
    return listeners(host or "127.0.0.1", int(port or 30000), kevlar)


def require_port_for_registration(kevlar: KevlarArgs, found: Sequence[Listener]) -> None:
    """Exit with 2 and a message if the router must listen before its frontend does, and the port is not known."""
    if kevlar.waits_for_servers and "--port" not in [flag for flag, _, _ in found]:
        cli.refuse("argument --port: must not be 0 where servers register (--worker-urls names them)")


def clash(found: Sequence[Listener]) -> str | None:
    """An error message if two of the listeners need the same port of one address."""
    for (first, first_host, first_port), (flag, host, port) in combinations(found, 2):
        hosts = {first_host, host}
        are_both_ipv4 = not any(":" in each for each in hosts)
        hosts_overlap = len(hosts) == 1 or ("0.0.0.0" in hosts and are_both_ipv4)
        if port == first_port and hosts_overlap:
            return f"{flag} {port}: {first} is the same; choose another port for one of them"
    return None
