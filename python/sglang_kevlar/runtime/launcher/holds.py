"""Finds out from the run directory what this launch knows, and a new one would not."""

from __future__ import annotations

import os

from sglang_kevlar.config.files import read_json_if_exists
from sglang_kevlar.config.plan import Paths, group_plan
from sglang_kevlar.core.group_lifecycle import HOLDING_DRAIN_OWNERS


def is_any_replica_held(paths: Paths, groups: int) -> bool:
    """Whether an operator or an audit has drained a replica (`server.saved_drains`), or one may use no device."""
    try:
        drains = read_json_if_exists(paths.drains, dict[str, dict[str, float | None]]) or {}
        is_idle = any(group_plan(paths, group).why_idle for group in range(groups))
    except OSError:
        return True  # the launcher asks again after the next failed start
    return is_idle or any(HOLDING_DRAIN_OWNERS.intersection(owners) for owners in drains.values())


def may_have_changes(paths: Paths) -> bool:
    """Whether weights, adapters or settings were changed at run time (`weights.update_log`).

    A node of a multi-node server cannot tell: the frontend has a launch of its own, which would end with the node's.
    """
    try:
        return group_plan(paths, 0).node is not None or os.path.exists(paths.has_changes)
    except OSError:
        return True
