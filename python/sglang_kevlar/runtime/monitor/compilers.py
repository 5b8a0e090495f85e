"""Finds out whether a process of the launch is compiling a kernel.

SGLang's libraries compile some kernels at their first use, inside a forward pass. One rank starts the compiler, and all
others that need the kernel wait for a file lock without using a CPU, which looks like a hang.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from sglang_kevlar.runtime.processes.process import names_of_descendants

#: process names of build tools and compilers
COMPILERS = frozenset({"ninja", "nvcc", "cicc", "ptxas", "hipcc", "clang", "clang++", "gcc", "g++", "c++", "cc1plus"})
#: A scan reads the state of every process of the host, so its result is reused for this long.
SCAN_INTERVAL_S = 1.0


class CompilerWatch:
    def __init__(self, roots: Callable[[], Collection[int]]) -> None:
        """``roots`` returns the pids of the supervisors. A rank that is still starting may hold the lock, too."""
        self._roots = roots
        self._scanned_at = float("-inf")
        self._found = False

    def is_compiling(self, now: float) -> bool:
        if now - self._scanned_at >= SCAN_INTERVAL_S:
            self._scanned_at, self._found = now, not COMPILERS.isdisjoint(names_of_descendants(self._roots()))
        return self._found
