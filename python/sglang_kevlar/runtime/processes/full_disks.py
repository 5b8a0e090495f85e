"""Finds places without room where every process of a server needs some to start."""

from __future__ import annotations

import os

SHARED_MEMORY = "/dev/shm"
#: bytes with which a place counts as full; SGLang's processes need a part of that for their locks and load snapshots
FULL = 1 << 20
#: how much room a place needs before the log says again that it is full
ROOM_AGAIN = 10 * FULL


def find(run_dir: str, least: int = FULL) -> list[str]:
    """Which of shared memory and the run directory have less than ``least`` bytes left."""
    return [place for place in (SHARED_MEMORY, run_dir) if _free(place) < least]


class FullDiskNotes:
    """Says once of each place that it is full, until it has had room again."""

    def __init__(self, run_dir: str) -> None:
        self._run_dir = run_dir
        self._said: set[str] = set()

    def new(self) -> list[str]:
        """What the log should say."""
        full = find(self._run_dir)
        unsaid = [place for place in full if place not in self._said]
        self._said = self._said.intersection(find(self._run_dir, ROOM_AGAIN)).union(full)
        return [f"{place} is full: a process that dies may not start again before there is room" for place in unsaid]


def _free(place: str) -> float:
    try:
        room = os.statvfs(place)
    except OSError:  # there is no such place on this host
        return float("inf")
    if room.f_files and not room.f_ffree:
        return 0
    # File systems keep a reserve for root.
    return (room.f_bfree if os.geteuid() == 0 else room.f_bavail) * room.f_frsize
