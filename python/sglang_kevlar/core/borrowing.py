"""What the core knows of *borrowed* groups: the replicas of other servers, which take requests that no own group can.

A borrowed group is no part of this server. It counts for no readiness, limit, metric or control request, and no
`RequestHooks` hear of its epochs. So every collection of groups in the core has only the server's own groups, and the
borrowed ones are kept beside it. A request reaches one through `Eligibility.borrowable` alone.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence

from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.in_flight import InFlight


class Borrowing:
    """The rules for borrowed groups. This base class stands for a server that has none."""

    def lenders_for(self, request: InFlight) -> Iterable[int]:
        """The borrowed groups that would take a request now. Asked only while no own group is healthy, and of a
        request that needs a second opinion."""
        return ()

    def may_give_second_opinion(self, request: InFlight) -> bool:
        """Whether a borrowed group takes this suspect, or would if it had capacity."""
        return False

    def queue_key(self, request: InFlight) -> Hashable:
        """Equal for held requests that have about the same `lenders_for`."""
        return None

    def is_suspect(self, request: InFlight) -> bool:
        """Whether the request may have crashed a borrowed group, so that no further server may get it."""
        return False

    def may_lend_new_requests(self) -> bool:
        """Whether a borrowed group takes new requests, or would if it had capacity."""
        return False

    def ask_for_peer(self) -> bool:
        """Whether a borrowed group has passed an audit since the first of these calls, and is no other server's peer.

        The request lapses unless it is repeated.
        """
        return False

    def on_lender_lost(self, lifecycle: GroupLifecycle, requests: Sequence[InFlight]) -> None:
        """A borrowed group has been lost with these requests. They have their strikes, and migrate after this call."""

    def kv_holder(self, own: Channel) -> Channel | None:
        """The borrowed group whose store gets the KV of an own group that has no partner."""
        return None
