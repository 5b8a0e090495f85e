"""Resolves HOST:PORT names, each of which stands for a server at every address of its host."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from itertools import chain

from sglang_kevlar.cluster.sessions.found_addresses import FoundAddresses
from sglang_kevlar.config.addresses import join_address, split_address
from sglang_kevlar.observability.rare_log import RareLog
from sglang_kevlar.runtime.host_name import HostName

logger = logging.getLogger(__name__)

#: Seconds between DNS lookups of a name.
LOOKUP_INTERVAL_S = 5.0


class Names:
    """Several HOST:PORT. Every address is IP:PORT."""

    def __init__(self, names: Sequence[str], prefers_ipv6: bool = False) -> None:
        """``prefers_ipv6``: whether the servers listen on IPv6, which matters if a name has both kinds of address."""
        self._prefers_ipv6 = prefers_ipv6
        self._hosts = {name: HostName(split_address(name)[0]) for name in names}

    async def refresh(self) -> None:
        await asyncio.gather(*(host.refresh() for host in self._hosts.values()))

    def resolve(self) -> list[str]:
        """Look all names up, which blocks, and return `addresses`."""
        for host in self._hosts.values():
            host.refresh_blocking()
        return self.addresses()

    def addresses(self) -> list[str]:
        """In an order that is the same on all hosts."""
        return list(chain.from_iterable(self.answers()))

    def answers(self) -> list[list[str]]:
        """The addresses of each name."""
        return [self._addresses_of(name) for name in self._hosts]

    def name_of(self, address: str) -> str:
        """The first name that has the address; the address itself if none has."""
        return next((name for name in self._hosts if address in self._addresses_of(name)), address)

    def _addresses_of(self, name: str) -> list[str]:
        """Those of one IP version, or one server would have two addresses."""
        _, port = split_address(name)
        known = self._hosts[name].known
        preferred = [address for address in known if (":" in address) == self._prefers_ipv6]
        return sorted(join_address(address, port) for address in preferred or known)

    def unresolved(self) -> dict[str, OSError]:
        """The names that have no address, each with the reason."""
        return {name: host.error for name, host in self._hosts.items() if host.error and not host.known}


class Lookup:
    """Tells its owner which frontends to dial, starting in `start`."""

    def __init__(
        self, names: Sequence[str], connected: Callable[[], Collection[str]], dial: Callable[[list[str]], None]
    ) -> None:
        """``names``: HOST:PORT of the frontends. ``connected``: returns the addresses with a connection. ``dial``:
        receives all addresses that should be connected, and disconnects the others."""
        self._names = Names(names)
        self._found = FoundAddresses()
        self.order = self._found.order
        self._connected, self._dial = connected, dial
        self._log = RareLog(logger)
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start resolving. Call this on the event loop. Numeric addresses are dialled at once."""
        self._publish()
        self._task = asyncio.get_running_loop().create_task(self._run())

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        while True:
            await self._names.refresh()
            for name, error in self._names.unresolved().items():
                self._log("name", "Cannot resolve %s: %s", name, error)
            self._publish()
            await asyncio.sleep(LOOKUP_INTERVAL_S)

    def _publish(self) -> None:
        self._dial(self._found.dialled(self._names.answers(), self._connected()))
