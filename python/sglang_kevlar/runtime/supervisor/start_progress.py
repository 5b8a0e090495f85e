"""Finds out whether a starting group downloads its model or compiles kernels. Both may take longer than any timeout."""

from __future__ import annotations

import contextlib

import psutil

from sglang_kevlar.runtime.monitor.compilers import COMPILERS

#: A process that writes this much between two samples is downloading. Logs and progress bars are far less.
MIN_DOWNLOAD_BYTES = 1 << 20


class StartProgress:
    def __init__(self, root: int) -> None:
        """``root``: the pid whose descendants are watched."""
        self._root = root
        #: by pid, at the last sample: the bytes that it has written, and its CPU time if it is a compiler
        self._before: dict[int, tuple[int, float]] = {}

    def has_progressed(self) -> bool:
        """Since the last call. A rank's own CPU time is no progress, because a rank on a hung GPU spins."""
        before, self._before = self._before, self._sample()
        for pid, (written, compiled_s) in self._before.items():
            written_before, compiled_before_s = before.get(pid, (0, 0.0))
            if written - written_before >= MIN_DOWNLOAD_BYTES or compiled_s > compiled_before_s:
                return True
        return False

    def _sample(self) -> dict[int, tuple[int, float]]:
        found = {}
        with contextlib.suppress(psutil.Error, OSError):
            for process in psutil.Process(self._root).children(recursive=True):
                # The process may have exited, and some sandboxes have no I/O counters.
                with contextlib.suppress(psutil.Error, OSError, AttributeError, ValueError, RuntimeError):
                    if process.name() in COMPILERS:
                        found[process.pid] = 0, sum(process.cpu_times()[:4])
                    else:
                        found[process.pid] = process.io_counters().write_chars, 0.0
        return found
