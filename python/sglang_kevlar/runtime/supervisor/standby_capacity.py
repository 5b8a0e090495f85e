"""Says whether the processes of a group's next epoch can be made now, beside those that serve."""

from __future__ import annotations

import os
from functools import cache
from pathlib import Path

from sglang_cpu import cgroups
from sglang_kevlar.config.plan import LaunchPlan, Paths

#: bytes that each rank takes for itself while it starts, and that are left for others
_RANK = 1 << 30


def why_no_room(paths: Paths, plan: LaunchPlan, group: int) -> str:
    """Empty if there is room."""
    needed = len(plan.ranks) * _RANK
    if not plan.on_device and _packs_weights():
        # Each rank packs weights that it does not have yet, before it maps those that are there.
        needed += sum(
            _size(paths.shared_weights(group, rank)) or _size(paths.shared_weights(0, rank)) for rank in plan.ranks
        )
    free = cgroups.available_memory()
    return "" if free >= needed else f"it takes {needed / 2**30:.1f} GiB, of which {free / 2**30:.1f} are free"


def _size(path: str) -> int:
    try:
        return os.stat(path).st_size
    except OSError:
        return 0


@cache
def _packs_weights() -> bool:
    """Whether SGLang lays weights out for the matrix unit of this CPU."""
    try:
        return " amx_tile" in Path("/proc/cpuinfo").read_text(encoding="utf-8")
    except OSError:
        return False
