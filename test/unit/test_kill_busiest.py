"""The quick start's fault command kills a rank of this user's server on this host, and nothing else."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from aiohttp import web

from kevlar_testing.fakes.chaos_world import FakeServer

SCRIPT = Path(__file__).parents[1] / "conformance/kill_busiest.py"


class Liar(FakeServer):
    """A foreign server, whose status names pids that the run directory does not record as those processes."""

    async def _status(self, _: web.Request) -> web.Response:
        pids = {"supervisor": self.pid("g0.detokenizer"), "ranks": [self.pid("g1.rank0")]}
        return web.json_response({"groups": [{"id": 0, "running": 1, "pids": pids}]})


@pytest.fixture(params=[FakeServer])
def server(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[FakeServer]:
    (tmp_path / "run").mkdir()
    with request.param(tmp_path / "run") as server:
        yield server


def kill_at(port: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, SCRIPT, port], capture_output=True, text=True, timeout=60)


def test_the_busiest_groups_rank_is_killed_and_reported(server: FakeServer) -> None:
    idle, busy = server.pid("g0.rank0"), server.pid("g1.rank0")
    done = kill_at(server.url.rpartition(":")[2])
    assert done.returncode == 0, done.stderr
    assert done.stdout == f"SIGKILL for rank 0 of worker group 1 at {server.url}, pid {busy}\n"
    assert server.pid("g0.rank0") == idle and server._children["g0.rank0"].poll() is None


@pytest.mark.parametrize("server", [Liar], indirect=True)
def test_a_pid_that_is_not_a_recorded_rank_is_not_killed(server: FakeServer) -> None:
    done = kill_at(server.url.rpartition(":")[2])
    assert done.returncode == 1 and done.stderr.startswith("nothing was killed: g0.rank0"), done.stderr
    assert all(child.poll() is None for child in server._children.values())


def test_a_url_without_a_kevlar_server_is_reported(server: FakeServer) -> None:
    done = subprocess.run(
        [sys.executable, SCRIPT, "--url", f"{server.url}/elsewhere"], capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 1 and "no SGLang-Kevlar answers at" in done.stderr and "404" in done.stderr
