"""Detects when a file system is full that every process of a server needs in order to start."""

from __future__ import annotations

import os

SHARED_MEMORY = "/dev/shm"
#: A file system with less free space counts as full. SGLang's locks and load snapshots need part of this.
MIN_FREE_BYTES = 1 << 20
#: how much free space a file system must regain before it is reported again
RECOVERED_FREE_BYTES = 10 * MIN_FREE_BYTES
#: The least shared memory that the start of a rank may need: NCCL takes 31 MiB for each rank of a communicator.
RANK_START_BYTES = 32 << 20


def find(run_dir: str, min_bytes: int = MIN_FREE_BYTES) -> list[str]:
    """Which of shared memory and the run directory have less than ``min_bytes`` bytes left."""
    return [place for place in (SHARED_MEMORY, run_dir) if _free(place) < min_bytes]


def find_for_start(run_dir: str, ranks: int) -> list[str]:
    """Like `find`, but shared memory also counts as full if it is too short for the start of so many ranks."""
    needs = {SHARED_MEMORY: max(MIN_FREE_BYTES, ranks * RANK_START_BYTES), run_dir: MIN_FREE_BYTES}
    return [place for place, need in needs.items() if _free(place) < need]


def explain_failed_start(error: str, run_dir: str, ranks: int) -> str:
    """Add the file systems that are too full for the start to its error. NCCL often says only "system error"."""
    notes = [f"{place} has only {int(_free(place)) >> 20} MiB free" for place in find_for_start(run_dir, ranks)]
    return f"{error} ({' and '.join(notes)}, which may be too little for a start)" if notes else error


class FullDiskNotes:
    """Reports a full file system once, and again only after it has had free space in between."""

    def __init__(self, run_dir: str) -> None:
        self._run_dir = run_dir
        self._reported: set[str] = set()

    def new(self) -> list[str]:
        """The log lines for file systems that have become full."""
        full = find(self._run_dir)
        unreported = [place for place in full if place not in self._reported]
        self._reported = self._reported.intersection(find(self._run_dir, RECOVERED_FREE_BYTES)).union(full)
        return [f"{place} is full: crashed processes may not restart until space is freed" for place in unreported]


def _free(place: str) -> float:
    try:
        usage = os.statvfs(place)
    except OSError:  # the path does not exist on this host
        return float("inf")
    if usage.f_files and not usage.f_ffree:
        return 0
    # File systems keep a reserve for root.
    return (usage.f_bfree if os.geteuid() == 0 else usage.f_bavail) * usage.f_frsize
