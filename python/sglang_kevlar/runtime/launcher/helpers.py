"""Runs the processes that features need beside frontends and groups. The server keeps serving without them."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from sglang_kevlar.config.plan import Paths
from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.runtime.launcher.output import log
from sglang_kevlar.runtime.processes.process import Child, describe_exit, record, spawn

#: the first and the longest delay before a helper that has exited is restarted
_RESTART_BACKOFF_S = (1.0, 300.0)


class Helpers:
    def __init__(self, paths: Paths, modules: Sequence[str] = ()) -> None:
        """Each of ``modules`` is run with its arguments and ``--run-dir``, until the run directory is removed."""
        self._paths = paths
        self._backoffs = {module: Backoff(*_RESTART_BACKOFF_S) for module in modules}
        #: Each module is in one of these two: with the time of its next start, or with its process and start time.
        self._due = dict.fromkeys(modules, 0.0)
        self._running: dict[str, tuple[Child, float]] = {}

    @property
    def pids(self) -> set[int]:
        return {child.pid for child, _ in self._running.values()}

    @property
    def due(self) -> float:
        return min(self._due.values(), default=float("inf"))

    def step(self, now: float) -> None:
        """Call this at SIGCHLD, and when `due` has come."""
        for module, (child, started_at) in list(self._running.items()):
            if (status := child.reap()) is not None:
                del self._running[module]
                self._retry(module, describe_exit(status), now - started_at, now)
        for module in [module for module, due in self._due.items() if now >= due]:
            try:
                child = spawn(module, [sys.executable, "-m", *module.split(), "--run-dir", self._paths.run_dir])
            except OSError as error:
                self._retry(module, f"cannot be started: {error}", 0.0, now)
                continue
            del self._due[module]
            self._running[module] = child, now
            record(self._paths.processes, module, child.identity)

    def _retry(self, module: str, problem: str, ran_s: float, now: float) -> None:
        delay = self._backoffs[module].failed(ran_s)
        self._due[module] = now + delay
        log(f"{module} {problem}; next start in {delay:g} s")
