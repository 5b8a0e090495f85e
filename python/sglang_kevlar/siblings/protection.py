"""What a server's siblings would do for it if it failed now. Free capacity is left out, because it changes quickly."""

from __future__ import annotations

from typing import Literal

from sglang_kevlar.siblings.locations import Location

#: ``siblings.protection`` in the status, and a label of the metrics
Protection = Literal["protected", "same_node", "no_kv_holder", "kv_not_shared", "no_sibling", "no_replica"]
#: A protection is logged once it has lasted so long. A change of holders or a reset passes through others.
SETTLE_S = 2.0

_LOG_LINES: dict[Protection, str] = {
    "protected": "This server is protected: siblings would run its requests, and {holder} holds its KV cache.",
    "same_node": "This server is not protected against the loss of its node: {holder}, which holds its KV cache, is on "
    "the same node.",
    "no_kv_holder": "This server's KV cache is not protected: {reason}. Siblings would recompute its requests.",
    "kv_not_shared": "Siblings would run this server's requests, and recompute their KV cache. Replication needs a "
    "cluster key and --sibling-kv on.",
    "no_sibling": "This server is not protected: {reason}. After a crash its requests would wait for the restart.",
    "no_replica": "This server is not protected, because its replica does not serve.",
}


def protection_of(
    own: Location, *, has_replica: bool, has_lender: bool, shares_kv: bool, kv_holder: Location | None
) -> Protection:
    """The worst that applies. ``shares_kv``: whether the flags ask for a holder."""
    if not has_replica:
        return "no_replica"
    if not has_lender:
        return "no_sibling"
    if not shares_kv:
        return "kv_not_shared"
    if kv_holder is None:
        return "no_kv_holder"
    return "same_node" if own.shares_node_with(kv_holder) else "protected"


def describe(protection: Protection, holder: str, reason: str) -> str:
    """The line for the log. ``holder``: its name. ``reason``: why there is no holder or no sibling."""
    return _LOG_LINES[protection].format(holder=holder, reason=reason)


class SettledLines:
    """Passes on each new line that has stayed the same for `SETTLE_S`."""

    def __init__(self) -> None:
        # No server has a replica at its start.
        self._logged = self._latest = _LOG_LINES["no_replica"]
        self._latest_since = 0.0

    def is_due(self, line: str, now: float) -> bool:
        if line != self._latest:
            self._latest = line
            self._latest_since = now
        if line == self._logged or now - self._latest_since < SETTLE_S:
            return False
        self._logged = line
        return True
