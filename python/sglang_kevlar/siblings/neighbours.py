"""Chooses the few siblings that a server connects to. Nothing here does I/O or reads a clock.

All servers order the listed addresses in one ring, and take the two on each side of their own. So each server lends to
as many as it borrows from, without any agreement between them. Where servers exchange KV, the holder that `locations`
assigns and a spare take the first two places, wherever they are in the ring.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from functools import lru_cache

from sglang_kevlar.siblings.locations import Location, assign_holders

MAX_SIBLINGS = 4
#: A server asks only so many for their location, the nearest in the ring. Larger fleets agree on holders only roughly.
MAX_LOCATED = 128
#: An address that was of no use is tried again after this delay, which doubles each time up to the second value.
FIRST_RETRY_S, MAX_RETRY_S = 1.0, 300.0
#: A server with other flags or another key stays that way, so its address begins with this delay.
MISMATCH_RETRY_S = 15.0
#: After this long without a further failure, an address gets its place in the ring back.
FORGET_AFTER_S = 2 * MAX_RETRY_S


@dataclass(frozen=True)
class Rejection:
    """Why an address was of no use when it was last tried."""

    reason: str
    at: float
    delay_s: float
    #: whether it was a sibling, which only had nothing to lend
    was_idle: bool = False


class Neighbours:
    def __init__(self) -> None:
        #: this server's; None if it sends no KV, so that locations do not matter
        self.location: Location | None = None
        #: by address, as each has said in its last handshake
        self.locations: dict[str, Location] = {}
        #: as of the last lookup
        self.listed: frozenset[str] = frozenset()
        self.rejections: dict[str, Rejection] = {}
        #: this server's place in the ring; a guess until it has reached itself
        self._own = ""
        self._found_own: set[str] = set()

    def on_lookup(self, addresses: Iterable[str], own: str, now: float, connected: Collection[str] = ()) -> None:
        """``own``: the address under which this server is probably listed, or will be once it is ready."""
        self.listed = frozenset(addresses)
        self._found_own &= self.listed
        self._own = min(self._found_own, default=own)
        # An address that the name drops may return as another server's.
        self.locations = {
            address: each for address, each in self.locations.items() if address in self.listed or address in connected
        }
        self.rejections = {
            address: each
            for address, each in self.rejections.items()
            if address in self.listed and now - each.at < FORGET_AFTER_S
        }

    def on_own(self, address: str) -> None:
        """This server has reached itself at the address."""
        self._found_own.add(address)
        self._own = min(self._found_own)

    def on_rejected(
        self, address: str, reason: str, now: float, is_mismatch: bool = False, was_idle: bool = False
    ) -> None:
        before = self.rejections.get(address)
        least_s = MISMATCH_RETRY_S if is_mismatch else FIRST_RETRY_S
        delay_s = least_s if before is None else min(MAX_RETRY_S, max(least_s, 2 * before.delay_s))
        self.rejections[address] = Rejection(reason, now, delay_s, was_idle)

    def on_dialled_from(self, addresses: Collection[str]) -> None:
        """A sibling has connected from the host of these addresses, so one of them may have been started or upgraded.

        Idle siblings keep their delay. Otherwise those of one host would make each other reconnect for ever.
        """
        self.rejections = {
            address: each for address, each in self.rejections.items() if each.was_idle or address not in addresses
        }

    def on_lends(self, address: str) -> None:
        self.rejections.pop(address, None)

    def on_located(self, address: str, location: Location) -> None:
        if address not in self.locations:  # it has not answered before
            self.rejections.pop(address, None)
        self.locations[address] = location

    def unlocated(self, now: float) -> list[str]:
        """The addresses that should be asked for their location now."""
        if self.location is None:
            return []
        nearest = self._around(self.listed - self._found_own - {self._own}, MAX_LOCATED)
        unknown = (address for address in nearest if address not in self.locations)
        return [address for address in unknown if address not in self.rejections or self._is_due(address, now)]

    def may_send_kv_to(self, address: str) -> bool:
        if self.location is None:
            return True
        return address in self.locations and self.location.may_send_kv_to(self.locations[address])

    def is_alone_in_zone(self) -> bool:
        return bool(self.locations) and not any(map(self.may_send_kv_to, self.locations))

    def wanted(self, connected: Collection[str], idle: Collection[str], now: float) -> list[str]:
        """The addresses to be connected to, the best holder of KV first.

        ``connected`` stay candidates when the name drops them, as it does with an unready pod. ``idle``: those of them
        that have lent nothing for a while. They and the rejected addresses get only the places that are left.
        """
        others = {*self.listed, *connected} - self._found_own - {self._own}
        doubtful = {address for address in others if address in self.rejections or address in idle}
        untried_or_good = self._holders_first(others - doubtful)
        if len(untried_or_good) == MAX_SIBLINGS:
            return untried_or_good
        due = {address for address in doubtful - {*connected} if self._is_due(address, now)}
        rest = [*self._around(doubtful & {*connected}), *self._around(due)]
        return [*untried_or_good, *rest][:MAX_SIBLINGS]

    def _is_due(self, address: str, now: float) -> bool:
        rejection = self.rejections[address]
        return now >= rejection.at + rejection.delay_s

    def _holders_first(self, addresses: Collection[str]) -> list[str]:
        own = self.location
        if own is None:
            return self._around(addresses)
        in_zone = self._around([address for address in addresses if self.may_send_kv_to(address)], MAX_LOCATED)
        holder = _holder_of_first((own, *(self.locations[address] for address in in_zone)))
        assigned = [] if holder is None else [in_zone.pop(holder - 1)]
        spares = sorted(in_zone, key=lambda address: own.shares_node_with(self.locations[address]))
        return list(dict.fromkeys([*assigned, *spares[:1], *self._around(addresses)]))[:MAX_SIBLINGS]

    def _around(self, addresses: Collection[str], count: int = MAX_SIBLINGS) -> list[str]:
        """The next ones in the ring, and then those before."""
        own = _position(self._own)
        ring = sorted(addresses, key=lambda address: (_position(address) - own) % (1 << 64))
        half = count // 2
        return ring if len(ring) <= count else [*ring[:half], *ring[-half:]]


@lru_cache(maxsize=1)
def _holder_of_first(ring: tuple[Location, ...]) -> int | None:
    """The ring seldom changes between two reviews."""
    return assign_holders(ring).get(0)


@lru_cache(maxsize=16384)
def _position(address: str) -> int:
    """Pods of one host have similar addresses, and should not be each other's neighbours."""
    return int.from_bytes(hashlib.sha256(address.encode()).digest()[:8])
