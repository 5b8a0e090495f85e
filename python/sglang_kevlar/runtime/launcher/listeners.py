"""Where the frontends of a launch listen, so that the launcher can hold these ports for them."""

from __future__ import annotations

from collections.abc import Sequence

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
        name, number = address(kevlar.listen)
        found.append(("--listen", name.strip("[]"), number))
    return [each for each in found if each[2]]  # the kernel chooses a port in place of 0


def known_listeners(kevlar: KevlarArgs, upstream_argv: Sequence[str]) -> list[Listener]:
    """`listeners`, with host and port from SGLang's unparsed flags or their defaults."""
    host, port = value(upstream_argv, "--host"), value(upstream_argv, "--port")
    return listeners(host or "127.0.0.1", int(port or 30000), kevlar)
