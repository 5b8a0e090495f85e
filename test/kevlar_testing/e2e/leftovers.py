"""Checks that a server leaks no process, socket or shared memory when it exits."""

from __future__ import annotations

import contextlib
import glob
import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from kevlar_testing.e2e.cases import native
from kevlar_testing.e2e.server import Server
from kevlar_testing.processes import command_line
from kevlar_testing.waiting import gone


class Leftovers:
    """The leak check of one server. Create it before the server starts, and add ``flags`` to the server's flags."""

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir
        self.flags = ("--run-dir", str(run_dir))

    def check_end(self, server: Server, how: signal.Signals) -> None:
        """Stop the server with a request in flight, just after killing a rank, which cannot clean up after itself."""
        case = native("left", sampling={"max_new_tokens": 400})
        server.wait_ready(1)
        server.wait_idle()
        failovers = len(server.status()["failovers"])
        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(case.run, server.url)
            group = server.serving_group()
            launch_id = json.loads((self._run_dir / "plan.json").read_text())["launch_id"]
            pids = server.descendants()
            groups = [group["pids"] for group in server.status()["groups"]]
            pids += [
                pid for group in groups for pid in (group["supervisor"], group["detokenizer"], *group["ranks"]) if pid
            ]
            server.kill(group)
            server.wait(lambda s: len(s["failovers"]) > failovers, "failover", 30)
            status = server.stop(how)
            with contextlib.suppress(Exception):
                running.result()
        assert status == (0 if how == signal.SIGINT else -signal.SIGKILL)
        gone(lambda: self._left(pids, launch_id))

    def _left(self, pids: list[int], launch_id: str) -> list[object]:
        alive: list[object] = [pid for pid in pids if command_line(pid)]
        shared = [name for name in os.listdir("/dev/shm") if launch_id in name]
        return [*alive, *glob.glob(f"{self._run_dir}*"), *shared]
