"""A private /dev/shm for a run of tests or benchmarks. It vanishes when the run ends, also by SIGKILL."""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import functools
import os
import re
from pathlib import Path

DIRECTORY = Path("/dev/shm")
#: What unmodified SGLang and PyTorch leave when a test kills them. SGLang-Kevlar names its own files after the launch.
_LEFT_BY_UPSTREAM = re.compile(r"sglang_loads_(?!kevlar-)|sgl_shm_|sem\.mp-|torch_\d")
_CLONE_NEWNS, _MS_REC, _MS_SLAVE = 1 << 17, 1 << 14, 1 << 19


def mount_private() -> None:
    """Give this thread, and the threads and processes that it starts, an empty /dev/shm. Needs root."""
    libc = ctypes.CDLL(None, use_errno=True)
    if (
        libc.unshare(_CLONE_NEWNS)
        or libc.mount(b"none", b"/", None, _MS_REC | _MS_SLAVE, None)  # or the next mount would propagate
        or libc.mount(b"none", bytes(DIRECTORY), b"tmpfs", 0, None)
    ):
        raise OSError(ctypes.get_errno(), f"cannot mount a private {DIRECTORY}")


@functools.cache
def isolate() -> bool:
    """Make /dev/shm private, and return whether that was possible. If not, remove upstream's leftovers at exit."""
    try:
        mount_private()
    except OSError:
        atexit.register(remove_unused_upstream_files, set(os.listdir(DIRECTORY)))
        return False
    return True


def leftovers() -> set[str]:
    """The files that somebody should have removed, provided that no server is running."""
    return {name for name in os.listdir(DIRECTORY) if not _LEFT_BY_UPSTREAM.match(name)}


def remove_unused_upstream_files(older: set[str]) -> None:
    """Remove upstream's leftovers, except for the ``older`` names and for files that a process has mapped."""
    # By inode, because glibc renames a semaphore after mapping it. Each private /dev/shm numbers its inodes anew, so
    # the device is compared too.
    mapped = set()
    for maps in Path("/proc").glob("[0-9]*/maps"):
        with contextlib.suppress(OSError):
            mapped |= {tuple(line.split()[3:5]) for line in maps.read_text().splitlines() if str(DIRECTORY) in line}
    for name in filter(_LEFT_BY_UPSTREAM.match, set(os.listdir(DIRECTORY)) - older):
        with contextlib.suppress(OSError):  # the file of another user, or just removed
            stat = (DIRECTORY / name).stat()
            device = f"{os.major(stat.st_dev):02x}:{os.minor(stat.st_dev):02x}"
            if (device, str(stat.st_ino)) not in mapped:
                (DIRECTORY / name).unlink()
