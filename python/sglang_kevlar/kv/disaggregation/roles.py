"""Which worker groups compute prompts, which go on with the answers, and when a request changes between them.

Every group can do both at any time. So a role is only a preference: where all groups of one role are gone, the others
do its work, and a request may stay where it is.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING

from sglang_kevlar.core.routing import PdRole, is_worth_handoff

if TYPE_CHECKING:
    from sglang_kevlar.core.journal import Entry
    from sglang_kevlar.core.routing import GroupLoad


#: A group goes on with a request if it has the KV of the context but for so many tokens, which it computes.
MOST_MISSING = 256


def roles_of(
    active: Mapping[int, PdRole], standbys: Collection[int], wanted: Mapping[PdRole, int]
) -> dict[int, PdRole]:
    """The role of each group that serves.

    ``active``: what these groups are for. ``standbys``: those that serve now. Each takes the role that lacks the larger
    share of the groups that are ``wanted`` for it.
    """
    prefill, decode = wanted.get("prefill", 0), wanted.get("decode", 0)
    if not prefill:
        return {}
    roles = dict(active)
    for standby in sorted(standbys):
        took = list(roles.values())
        no_prefill, no_decode = prefill - took.count("prefill"), decode - took.count("decode")
        roles[standby] = "prefill" if no_prefill > 0 and no_prefill * decode >= no_decode * prefill else "decode"
    return roles


def without_unreached(roles: Mapping[int, PdRole], reaches: Callable[[int, int], bool]) -> dict[int, PdRole]:
    """``roles`` without those of groups that have nobody to work with, so that they do both kinds of work.

    ``reaches``: whether KV can get from one group to another.
    """
    prefill = [group for group, role in roles.items() if role == "prefill"]
    decode = [group for group, role in roles.items() if role == "decode"]
    if not prefill or not decode:
        return dict(roles)
    ways = [(source, target) for source in prefill for target in decode if reaches(source, target)]
    in_use = {group for way in ways for group in way}
    return {group: role for group, role in roles.items() if group in in_use}


def successor(
    entry: Entry, groups: Mapping[int, GroupLoad], roles: Mapping[int, PdRole], coming: Mapping[int, int]
) -> int | None:
    """The group that a request should be handed over to now. None if it stays where it is.

    ``groups``: those with the request's weights. ``coming``: tokens of the requests that are about to come to each.
    """
    if entry.attempt is None or roles.get(entry.attempt.group) != "prefill":
        return None
    if not entry.delivered or entry.not_continuable is not None or not is_worth_handoff(entry):
        return None
    tokens = entry.reserved_tokens
    free = [
        (load.tokens + coming.get(group, 0), group)
        for group, load in groups.items()
        if roles.get(group) == "decode"
        and (load.fits(tokens + coming.get(group, 0)) or (load.requests == 0 and group not in coming))
    ]
    return min(free)[1] if free else None
