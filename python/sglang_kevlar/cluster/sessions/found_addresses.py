"""Chooses which of the resolved frontend addresses to dial.

The name of a Kubernetes Service resolves to all of its pods, which come and go. A DNS answer may be stale.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from ipaddress import ip_address

from sglang_kevlar.config.addresses import MAX_FRONTENDS, split_address


class FoundAddresses:
    """The addresses of the last answers, and those that are still connected. Every address is IP:PORT."""

    def __init__(self, limit: int = MAX_FRONTENDS) -> None:
        """``limit``: how many addresses to dial at once."""
        self._limit = limit
        #: By address: the position of the first name that resolved to it.
        self._positions: dict[str, int] = {}

    def dialled(self, answers: Sequence[Collection[str]], connected: Collection[str]) -> list[str]:
        """The addresses to dial now. A connected address is retained even if its name no longer resolves to it.

        ``answers``: the addresses of each name, in order of priority.
        """
        positions = {address: position for address, position in self._positions.items() if address in connected}
        for position, addresses in enumerate(answers):
            for address in addresses:
                positions[address] = min(position, positions.get(address, position))
        self._positions = positions
        first = sorted(positions, key=lambda address: (address not in connected, self.order(address)))
        return sorted(first[: self._limit], key=self.order)

    def order(self, address: str) -> tuple[int, int, int, int]:
        """Sort key on which all groups agree: by position of the name, then by address."""
        host, port = split_address(address)
        number = ip_address(host)
        return self._positions.get(address, MAX_FRONTENDS), number.version, int(number), port
