"""Which sibling should hold whose KV, given their nodes and zones. Nothing here does I/O or reads a clock.

Each server computes the whole assignment from the same ring, so they agree without talking about it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Annotated

import msgspec

#: A store is divided among its senders. With more, it would not have room for their running requests.
MAX_SENDERS = 2
#: the example in `describe_traffic`, at AWS's list price: a cent for the sender, and one for the receiver
EXAMPLE_TOKENS_PER_S = 5000
DOLLARS_PER_GB_BETWEEN_ZONES = 0.02

Label = Annotated[str, msgspec.Meta(pattern=r"\A[\w.-]{0,64}\Z")]


class Location(msgspec.Struct, frozen=True):
    """Where a server runs. An empty field is unknown."""

    #: --host-label
    node: Label = ""
    #: a digest of the kernel's boot id, which the containers of a node share
    boot: Label = ""
    #: --zone
    zone: Label = ""

    def shares_node_with(self, other: Location) -> bool:
        """Labels come first: they may name a rack, and a sandboxed pod has a boot id of its own."""
        if self.node and other.node:
            return self.node == other.node
        return bool(self.boot) and self.boot == other.boot

    def may_send_kv_to(self, other: Location) -> bool:
        """Traffic between zones is billed all the time, while a lost copy costs one prefill. So the zone wins."""
        return not (self.zone and other.zone) or self.zone == other.zone


def assign_holders(ring: Sequence[Location]) -> dict[int, int]:
    """The holder of each server that has one, both as positions in ``ring``.

    Servers get the nearest free holder that follows them, so one that joins or leaves moves few other copies.
    """
    holders: dict[int, int] = {}
    senders = [0] * len(ring)

    def assign(is_suitable: Callable[[Location, Location], bool], max_senders: int) -> None:
        waiting = [sender for sender in range(len(ring)) if sender not in holders]
        for distance in range(1, len(ring)):
            for sender in waiting:
                holder = (sender + distance) % len(ring)
                if senders[holder] < max_senders and is_suitable(ring[sender], ring[holder]):
                    holders[sender] = holder
                    senders[holder] += 1
            waiting = [sender for sender in waiting if sender not in holders]

    for is_suitable in (_is_on_other_node_of_zone, Location.may_send_kv_to):
        for max_senders in range(1, MAX_SENDERS + 1):
            assign(is_suitable, max_senders)
    return holders


def _is_on_other_node_of_zone(sender: Location, holder: Location) -> bool:
    return sender.may_send_kv_to(holder) and not sender.shares_node_with(holder)


def describe_traffic(token_bytes: int, own: Location) -> str:
    """For the start's summary."""
    bytes_per_s = token_bytes * EXAMPLE_TOKENS_PER_S
    dollars_per_hour = bytes_per_s * 3600 / 1e9 * DOLLARS_PER_GB_BETWEEN_ZONES
    traffic = (
        f"Replication to a sibling sends {token_bytes / 1e3:,.0f} kB for each computed token, which is "
        f"{bytes_per_s / 1e6:,.0f} MB/s at {EXAMPLE_TOKENS_PER_S:,} tokens/s"
    )
    cost = f"${dollars_per_hour:,.2f} an hour at ${DOLLARS_PER_GB_BETWEEN_ZONES} per GB"
    if own.zone:
        return f"{traffic}. It stays in zone {own.zone}, because between zones it would cost {cost}"
    return f"{traffic}. Between zones that costs {cost}; --zone keeps it in this server's zone"
