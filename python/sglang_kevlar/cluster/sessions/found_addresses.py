"""Chooses which of the resolved frontend addresses to dial.

The name of a Kubernetes Service resolves to all of its pods, which come and go. A DNS lookup may fail or be stale.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from ipaddress import ip_address

from sglang_kevlar.config.addresses import MAX_FRONTENDS

#: Seconds between DNS lookups of a name.
LOOKUP_INTERVAL_S = 5.0
#: Seconds for which an address is still dialed after lookups stop returning it.
STALE_ADDRESS_TTL_S = 30.0


class FoundAddresses:
    """The addresses that recent lookups returned. Every address is IP:PORT."""

    def __init__(self, names: Sequence[str], limit: int = MAX_FRONTENDS) -> None:
        """``names``: the names to resolve, in order of priority. ``limit``: how many addresses to dial at once."""
        self._names = {name: position for position, name in enumerate(names)}
        self._limit = limit
        #: By address: the position of the name that resolved to it, and the time of the last such lookup.
        self._seen: dict[str, tuple[int, float]] = {}

    def found(self, name: str, addresses: Collection[str], now: float) -> None:
        """Record the result of a lookup of ``name``. An empty result may mean that the lookup failed."""
        for address in addresses:
            position = min(self._names[name], self._seen.get(address, (len(self._names), now))[0])
            self._seen[address] = position, now

    def dialled(self, connected: Collection[str], now: float) -> list[str]:
        """The addresses to dial now. A connected address is retained even if its name no longer resolves to it."""
        for address, (_, at) in list(self._seen.items()):
            if now - at > STALE_ADDRESS_TTL_S and address not in connected:
                del self._seen[address]
        first = sorted(self._seen, key=lambda address: (address not in connected, self.order(address)))
        return sorted(first[: self._limit], key=self.order)

    def order(self, address: str) -> tuple[int, int, int, str]:
        """Sort key on which all groups agree: by position of the name, then by address."""
        host, _, port = address.rpartition(":")
        number = ip_address(host.strip("[]"))
        return self._seen.get(address, (len(self._names), 0.0))[0], number.version, int(number), port
