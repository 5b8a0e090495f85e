"""Decides which worker groups prefill, which decode, and when a request is handed off between them.

Every group can do both at any time, so a role is only a preference. If all groups of one role are down, the others do
their work, and a request may finish where it started.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from sglang_kevlar.core.group_load import PdRole
from sglang_kevlar.core.routing import is_worth_handoff

if TYPE_CHECKING:
    from sglang_kevlar.core.group_load import GroupLoad
    from sglang_kevlar.core.journal import Entry


#: A decode group takes a request if it lacks the KV of at most this many tokens, which it recomputes.
MAX_MISSING_TOKENS = 256


def roles_of(
    active: Mapping[int, PdRole], standbys: Collection[int], wanted: Mapping[PdRole, int]
) -> dict[int, PdRole]:
    """The role of each serving group.

    ``active`` has the configured roles of the serving groups, and ``wanted`` the configured number of groups per role.
    Each of the serving ``standbys`` takes the role that lacks the larger share of its groups.
    """
    prefill, decode = wanted.get("prefill", 0), wanted.get("decode", 0)
    if not prefill:
        return {}
    roles = dict(active)
    for standby in sorted(standbys):
        assigned = list(roles.values())
        missing_prefill, missing_decode = prefill - assigned.count("prefill"), decode - assigned.count("decode")
        roles[standby] = (
            "prefill" if missing_prefill > 0 and missing_prefill * decode >= missing_decode * prefill else "decode"
        )
    return roles


def without_unreached(roles: Mapping[int, PdRole], reaches: Callable[[int, int], bool]) -> dict[int, PdRole]:
    """Drop the role of each group without a reachable counterpart, so that the group does both prefill and decode.

    ``reaches`` tells whether KV can get from one group to another.
    """
    prefill = [group for group, role in roles.items() if role == "prefill"]
    decode = [group for group, role in roles.items() if role == "decode"]
    if not prefill or not decode:
        return dict(roles)
    pairs = [(source, target) for source in prefill for target in decode if reaches(source, target)]
    in_use = {group for pair in pairs for group in pair}
    return {group: role for group, role in roles.items() if group in in_use}


def handoff_targets(
    entry: Entry, groups: Mapping[int, GroupLoad], roles: Mapping[int, PdRole], coming: Sequence[tuple[int, int]]
) -> list[GroupLoad]:
    """The decode groups that could take a request now, for `core.placement`. Empty if the request stays where it is.

    ``groups`` are those with the request's weights. ``coming`` has the group and the tokens of each pending handoff,
    which the returned loads include.
    """
    if entry.attempt is None or roles.get(entry.attempt.group) != "prefill":
        return []
    if not entry.delivered or entry.non_resumable_reason is not None or not is_worth_handoff(entry):
        return []
    loads = {group: copy.copy(load) for group, load in groups.items() if roles.get(group) == "decode"}
    for group, tokens in coming:
        if group in loads:
            loads[group].add(tokens, None)
    return [load for load in loads.values() if not (load.requests and load.excess(entry.reserved_tokens))]
