"""Stops processes again and again, as cpulimit does with one of them, and a cgroup's quota with all."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_PROGRAM = Path(__file__).with_name("programs") / "limit_cpu.py"


@contextmanager
def little_cpu(*pids: int, stopped_s: float = 0.08, running_s: float = 0.02) -> Iterator[None]:
    """The limiter is a process of its own, so that a pause of pytest cannot turn a short stop into a long one."""
    command = [sys.executable, _PROGRAM, *map(str, (stopped_s, running_s, *pids))]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as limiter:
        limiter.stdout.readline()
        yield
    assert limiter.returncode == 0, "a process has exited while it was limited"
