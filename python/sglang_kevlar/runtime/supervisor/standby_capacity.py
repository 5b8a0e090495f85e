"""Decides whether the host has enough free memory for a warm standby beside the serving epoch."""

from __future__ import annotations

import os
from functools import cache
from pathlib import Path

from sglang_cpu import cgroups
from sglang_kevlar.config.plan import LaunchPlan, Paths

#: what each rank allocates for itself during startup, plus a reserve for other processes
_BYTES_PER_RANK = 1 << 30


def why_no_capacity(paths: Paths, plan: LaunchPlan, group: int) -> str:
    """Why a warm standby does not fit; empty if it does."""
    needed = len(plan.ranks) * _BYTES_PER_RANK
    if not plan.on_device and _packs_weights():
        # Each rank packs its own copy of the weights before it maps the shared one.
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
