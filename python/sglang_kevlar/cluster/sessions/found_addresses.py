"""Decides which addresses are dialled of those that names stand for.

The name of a Kubernetes Service stands for all of its pods, which come and go. A look-up may fail, or lag behind.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from ipaddress import ip_address

from sglang_kevlar.config.addresses import MAX_FRONTENDS as MAX_FRONTENDS

#: seconds between two look-ups of a name
LOOK_UP_INTERVAL = 5.0
#: seconds for which an address is still dialled that no look-up finds any more
STAYS = 30.0


class FoundAddresses:
    """All addresses are HOST:PORT, where HOST is a number."""

    def __init__(self, names: Sequence[str], most: int = MAX_FRONTENDS) -> None:
        """``most``: how many addresses are dialled at once."""
        self._names = {name: place for place, name in enumerate(names)}
        self._most = most
        #: by address: the place of the name that stands for it, and when that was last seen
        self._seen: dict[str, tuple[int, float]] = {}

    def found(self, name: str, addresses: Collection[str], now: float) -> None:
        """A look-up of ``name`` has ended. Without an address it may have failed."""
        for address in addresses:
            place = min(self._names[name], self._seen.get(address, (len(self._names), now))[0])
            self._seen[address] = place, now

    def dialled(self, connected: Collection[str], now: float) -> list[str]:
        """What to dial now. Whoever is connected stays, whatever its name stands for by now."""
        for address, (_, at) in list(self._seen.items()):
            if now - at > STAYS and address not in connected:
                del self._seen[address]
        first = sorted(self._seen, key=lambda address: (address not in connected, self.order(address)))
        return sorted(first[: self._most], key=self.order)

    def order(self, address: str) -> tuple[int, int, int, str]:
        """All groups have the same order: that of the names, and of the addresses of one name."""
        host, _, port = address.rpartition(":")
        number = ip_address(host.strip("[]"))
        return self._seen.get(address, (len(self._names), 0.0))[0], number.version, int(number), port
