"""What a server's siblings would do for it if it failed now. Free capacity is left out, because it changes quickly."""

from __future__ import annotations

from typing import Literal

from sglang_kevlar.siblings.locations import Location

#: ``siblings.protection`` in the status, and a label of the metrics
Protection = Literal["protected", "same_node", "no_kv_holder", "kv_not_shared", "no_sibling", "no_replica"]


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
