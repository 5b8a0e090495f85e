"""Reads /proc for processes that may exit at any moment, even between two reads."""

from __future__ import annotations

import contextlib
import gc
import os
import threading
from pathlib import Path


def _read(pid: int, name: str) -> bytes:
    try:
        return Path(f"/proc/{pid}/{name}").read_bytes()
    except (FileNotFoundError, ProcessLookupError):
        return b""


def state(pid: int) -> str:
    """The state letter, such as "T" for a stopped process. "X" if there is no such process."""
    return _read(pid, "stat").rpartition(b") ")[2][:1].decode() or "X"


def alive(pid: int) -> bool:
    """A zombie counts as exited."""
    return state(pid) not in "ZX"


def memfds(pid: int) -> list[str]:
    """The names of the memfds that a process has open."""
    targets = []
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):  # it has been closed meanwhile
            targets.append(os.readlink(link))
    return [each.removeprefix("/memfd:").removesuffix(" (deleted)") for each in targets if each.startswith("/memfd:")]


def command_line(pid: int) -> str:
    """The arguments, joined by spaces. Empty if the process has exited."""
    return _read(pid, "cmdline").replace(b"\0", b" ").decode(errors="replace")


def name(pid: int) -> str:
    """Empty if there is no such process."""
    return _read(pid, "comm").strip().decode(errors="replace")


def open_files(pid: int) -> dict[Path, str]:
    """The target of each link in the process's ``fd`` folder. Other threads may close files meanwhile."""
    found = {}
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            found[link] = os.readlink(link)
    return found


def store_bytes(pid: int) -> int:
    """The memory that the process of a KV replica store has allocated for KV."""
    total = 0
    for link, target in open_files(pid).items():
        if "kevlar-shadow" in target:
            with contextlib.suppress(FileNotFoundError):
                total += 512 * link.stat().st_blocks
    return total


def opened() -> set[object]:
    """The open files and the threads of this process. Those of earlier tests may still be closing.

    Not the descriptor that lists the files: it gets another number when one of those has closed.
    """
    gc.collect()
    return {*threading.enumerate(), *open_files(os.getpid()).items()}
