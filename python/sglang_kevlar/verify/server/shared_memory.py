"""Finds what crashed processes have left in /dev/shm."""

from __future__ import annotations

import contextlib
from pathlib import Path

DIRECTORY = Path("/dev/shm")


def files() -> set[Path]:
    return set(DIRECTORY.glob("*"))


def unused(candidates: set[Path]) -> dict[Path, int]:
    """The bytes of each file that no process has mapped or open."""
    in_use = set()  # by inode, because glibc renames a semaphore after mapping it
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            maps = (process / "maps").read_text(errors="replace").splitlines()
            in_use |= {int(line.split()[4]) for line in maps if str(DIRECTORY) in line}
            for descriptor in (process / "fd").iterdir():
                with contextlib.suppress(OSError):
                    if descriptor.readlink().is_relative_to(DIRECTORY):
                        in_use.add(descriptor.stat().st_ino)
    found = {}
    for file in candidates:
        with contextlib.suppress(OSError):
            if (stat := file.stat()).st_ino not in in_use and not file.is_dir():
                found[file] = stat.st_blocks * 512
    return found
