"""The supervisor's side of the processes that replicate a group's KV cache (`kv.replication.copier`)."""

from __future__ import annotations

import contextlib
import os
import sys
import time

from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.runtime.processes.process import Child, describe_exit, spawn
from sglang_kevlar.runtime.supervisor.plugins import SupervisorContext, SupervisorPlugin

#: the first and the longest delay before a failed copier is replaced
_RESTART_BACKOFF_S = (0.1, 30.0)


class Copiers(SupervisorPlugin):
    """Runs one copier per rank and epoch. If a copier crashes, its rank keeps serving and the copier is restarted."""

    def __init__(self, context: SupervisorContext) -> None:
        super().__init__(context)
        self._epoch = 0
        #: each copier with its start time, by rank
        self._running: dict[int, tuple[Child, float]] = {}
        #: when to start the next one, by rank
        self._due: dict[int, float] = {}
        self._backoffs: dict[int, Backoff] = {}

    @property
    def pids(self) -> set[int]:
        return {child.pid for child, _ in self._running.values()}

    @property
    def next_deadline(self) -> float:
        return min(self._due.values(), default=float("inf"))

    def on_epoch_ready(self, epoch: int) -> None:
        """Each rank that wants a copier has written a file by now."""
        self._kill_all()  # the copiers of an epoch that a warm standby has replaced
        ranks = self.context.plan.ranks
        self._epoch = epoch
        wanted = [
            rank for rank in ranks if os.path.exists(self.context.paths.copy_order(self.context.group, epoch, rank))
        ]
        self._due = dict.fromkeys(wanted, 0.0)
        self._backoffs = {rank: Backoff(*_RESTART_BACKOFF_S) for rank in wanted}

    def step(self) -> None:
        """Start the copiers that are due."""
        now = time.monotonic()
        for rank in [rank for rank, due in self._due.items() if due <= now]:
            del self._due[rank]
            at = ("--group", str(self.context.group), "--epoch", str(self._epoch), "--rank", str(rank))
            command = [
                sys.executable,
                "-m",
                "sglang_kevlar.kv.replication.copier",
                "--run-dir",
                self.context.paths.run_dir,
                *at,
            ]
            try:
                child = spawn(f"copier{rank}", command)
            except OSError as error:
                delay = self._backoffs[rank].failed(0.0)
                self._due[rank] = now + delay
                self.context.log(
                    f"copier{rank} cannot be started: {error}: KV is not copied to other groups for {delay:g} s"
                )
                continue
            self._running[rank] = child, now
            self.context.watch(child.pidfd, lambda rank=rank: self._on_exit(rank))  # type: ignore[misc]

    def _on_exit(self, rank: int) -> None:
        child, began = self._running.pop(rank)
        self.context.unwatch(child.pidfd)
        status = child.reap()
        assert status is not None
        with contextlib.suppress(FileNotFoundError):  # stale counters would suggest that it still runs
            os.unlink(self.context.paths.copier_counters(self.context.group, self._epoch, rank))
        now = time.monotonic()
        delay = self._backoffs[rank].failed(now - began)
        self._due[rank] = now + delay
        how = describe_exit(status)
        self.context.log(f"{child.name} (pid {child.pid}) {how}: KV is not copied to other groups for {delay:g} s")

    def on_group_empty(self) -> None:
        self._kill_all()

    def _kill_all(self) -> None:
        self._due.clear()
        for child, _ in self._running.values():
            self.context.unwatch(child.pidfd)
            child.kill()
            while child.reap() is None:
                time.sleep(0.001)
        self._running.clear()
