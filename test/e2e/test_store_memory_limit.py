"""Three launches in one real cgroup, whose stores would outgrow its memory limit."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import flush, request, run_all, tokens, wait_linked
from kevlar_testing.processes import store_bytes
from kevlar_testing.waiting import eventually
from sglang_cpu import cgroups

pytestmark = pytest.mark.slow

MIB = 1 << 20
#: The tiny model has 1 KiB of KV for each token, so each store would grow to 128 MiB.
POOL_TOKENS, PROMPT_TOKENS = 131_072, 256
FLAGS = ("--next-epoch", "off", "--max-total-tokens", str(POOL_TOKENS))
HEADROOM_BYTES = 300 * MIB


class Cgroup:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        is_v1 = (folder / "memory.limit_in_bytes").exists()
        self._limit = folder / ("memory.limit_in_bytes" if is_v1 else "memory.max")
        self._usage = folder / ("memory.usage_in_bytes" if is_v1 else "memory.current")

    def leave(self, free_bytes: int) -> None:
        self._limit.write_text(str(int(self._usage.read_text()) - cgroups._cached_files(self.folder) + free_bytes))

    def pids(self) -> set[str]:
        return set((self.folder / "cgroup.procs").read_text().split())


@pytest.fixture
def cgroup() -> Iterator[Cgroup]:
    """A child of this process's cgroup."""
    parents = (each for each in cgroups._groups("memory") if any(each.glob("memory.stat")))
    folder = next(parents, Path("/nowhere")) / f"kevlar-test-{os.getpid()}"
    try:
        folder.mkdir()
    except OSError as error:
        pytest.skip(f"cannot make a cgroup: {error}")
    made = Cgroup(folder)
    try:
        if not (folder / "memory.stat").exists():
            pytest.skip("the parent cgroup does not delegate its memory controller")
        yield made
    finally:
        eventually(lambda: not made.pids())
        folder.rmdir()


def stored_bytes(servers: list[Server]) -> int:
    return sum(store_bytes(server.store_pid(0)) for server in servers)


def fill(server: Server) -> list[str]:
    """Returns the errors."""
    cases = [request(tokens(PROMPT_TOKENS, seed), 2) for seed in range(POOL_TOKENS // PROMPT_TOKENS)]
    return [each.error for at in range(0, len(cases), 4) for each in run_all(server, cases[at : at + 4]) if each.error]


def test_the_stores_yield_and_no_process_or_request_is_lost(models: Path, tmp_path: Path, cgroup: Cgroup) -> None:
    with contextlib.ExitStack() as stack:
        servers = []
        for number in range(3):
            servers.append(server := Server(models / "llama-f32", tmp_path / f"{number}.log", *FLAGS, groups=1))
            (cgroup.folder / "cgroup.procs").write_text(str(server.process.pid))
            wait_linked(stack.enter_context(server))
            assert fill(server) == []  # on a CPU, the KV pool itself takes its memory on first use
            flush(server)
        eventually(lambda: stored_bytes(servers) < MIB)
        pids = cgroup.pids()
        assert {str(server.pid(0, "rank")) for server in servers} < pids and HEADROOM_BYTES < 3 * POOL_TOKENS * 1024
        cgroup.leave(HEADROOM_BYTES)
        with ThreadPoolExecutor(3) as clients:
            assert list(clients.map(fill, servers)) == [[], [], []]
        full = stored_bytes(servers)
        print(f"the stores have {full / MIB:.0f} MiB")
        assert full > 32 * MIB
        cgroup.leave(64 * MIB)  # as if another process had taken the rest
        eventually(lambda: stored_bytes(servers) < full - 16 * MIB)
        for server in servers:
            flush(server)
        eventually(lambda: stored_bytes(servers) < MIB)
        assert cgroup.pids() == pids and [server.status()["failovers"] for server in servers] == [[], [], []]
