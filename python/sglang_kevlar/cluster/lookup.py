"""Periodically resolves the host names of frontends to addresses."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Any

from sglang_kevlar.cluster.sessions.found_addresses import LOOKUP_INTERVAL_S, FoundAddresses
from sglang_kevlar.cluster.sockets import split_address
from sglang_kevlar.core import clock
from sglang_kevlar.observability.rare_log import RareLog

logger = logging.getLogger(__name__)


def addresses_of(name: str) -> list[str]:
    """Resolve HOST:PORT to numeric addresses. Raises OSError if the name does not resolve."""
    host, port = split_address(name)
    return _numeric_addresses(socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_STREAM))


def resolvable(names: Sequence[str]) -> list[str]:
    """The addresses of those ``names`` that resolve, in an order that is the same on all hosts."""
    addresses = []
    for name in names:
        with suppress(OSError):
            addresses += sorted(addresses_of(name))
    return addresses


def _numeric_addresses(found: Sequence[Any]) -> list[str]:
    """Use IPv6 only if there is no IPv4 address. Otherwise one frontend would appear under two addresses."""
    families = {family for family, *_ in found}
    wanted = socket.AF_INET if socket.AF_INET in families else socket.AF_INET6
    addresses = [at for family, _, _, _, at in found if family == wanted]
    return list(
        dict.fromkeys(f"[{at[0]}]:{at[1]}" if wanted == socket.AF_INET6 else f"{at[0]}:{at[1]}" for at in addresses)
    )


def _is_numeric(name: str) -> bool:
    try:
        ip_address(split_address(name)[0].strip("[]"))
    except ValueError:
        return False
    return True


class Lookup:
    """Tells its owner which addresses to dial, starting in `start`. Numeric addresses are not resolved."""

    def __init__(
        self, names: Sequence[str], connected: Callable[[], Collection[str]], dial: Callable[[list[str]], None]
    ) -> None:
        """``names``: HOST:PORT of the frontends. ``connected``: returns the addresses with a connection. ``dial``:
        receives all addresses that should be connected, and disconnects the others."""
        self._found = FoundAddresses(names)
        self.order = self._found.order
        self._numeric = [name for name in names if _is_numeric(name)]
        self._names = [name for name in names if not _is_numeric(name)]
        self._connected, self._dial = connected, dial
        self._log = RareLog(logger)
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start resolving. Call this on the event loop."""
        self._publish()
        if self._names:
            self._task = asyncio.get_running_loop().create_task(self._run())

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        while True:
            for name in self._names:
                try:
                    found = await asyncio.to_thread(addresses_of, name)
                except OSError as error:
                    self._log("name", "Cannot resolve %s: %s", name, error)
                    found = []
                self._found.found(name, found, clock.monotonic())
            self._publish()
            await asyncio.sleep(LOOKUP_INTERVAL_S)

    def _publish(self) -> None:
        now = clock.monotonic()
        for name in self._numeric:
            self._found.found(name, [name], now)
        self._dial(self._found.dialled(self._connected(), now))
