"""Stops a process with ptrace, as a debugger does."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Iterator
from contextlib import contextmanager

#: from <sys/ptrace.h> and <linux/wait.h>
_ATTACH, _DETACH, _WALL = 16, 17, 0x40000000


@contextmanager
def stopped_by_a_debugger(pid: int) -> Iterator[None]:
    """Stop the main thread of a process; ``gdb -p`` stops all threads. Enter and exit this context in one thread."""
    _ptrace(_ATTACH, pid)
    os.waitpid(pid, _WALL)
    try:
        yield
    finally:
        _ptrace(_DETACH, pid)


def _ptrace(request: int, pid: int) -> None:
    call = ctypes.CDLL(None, use_errno=True).ptrace
    call.argtypes = [ctypes.c_long, ctypes.c_long, ctypes.c_void_p, ctypes.c_void_p]
    if call(request, pid, None, None) != 0:
        raise OSError(ctypes.get_errno(), f"ptrace({request})")
