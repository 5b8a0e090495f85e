"""Worker groups on GPUs re-form around their surviving ranks.

There is only one group, so one or two GPUs suffice: its in-flight requests resume when it serves again.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kevlar_testing.e2e.losing_ranks import MANY, World
from kevlar_testing.e2e.server import Server
from kevlar_testing.gpu.on_devices import KERNELS, POOL

#: Kernels that wait for another rank outside NCCL must be off (docs/design/recovery.md).
FLAGS = [*KERNELS, "--disable-custom-all-reduce", "--enforce-disable-flashinfer-allreduce-fusion", *MANY]
#: MiB by which device memory use may grow between the first re-form and the last
GROWTH = 64
_CAPTURE = "Capture target decode CUDA graph begin"


@contextmanager
def serving(models: Path, log: Path, *flags: str) -> Iterator[World]:
    with Server(models / "llama-f32", log, *FLAGS, *POOL, "--reform", "on", *flags, groups=1) as server:
        yield World(server)
        assert "starts are cold" not in log.read_text(errors="replace"), "ranks are forked of a template"


def used(pid: int) -> int:
    """MiB of device memory that a process uses, or all processes if the driver cannot tell them apart (containers)."""
    smi = ["nvidia-smi", "--format=csv,noheader,nounits"]

    def query(what: str) -> str:
        return subprocess.run([*smi, what], check=True, capture_output=True, text=True, timeout=60).stdout

    for line in query("--query-compute-apps=pid,used_memory").splitlines():
        found, _, memory = line.partition(",")
        if found.strip() == str(pid) and memory.strip().isdecimal():
            return int(memory)
    return sum(map(int, query("--query-gpu=memory.used").split()))


@pytest.mark.gpu(1)
@pytest.mark.timeout(1800)
def test_the_other_rank_survives_over_nccl(models: Path, tmp_path: Path, two_ranks: list[str]) -> None:
    """Even while the survivor waits for the crashed rank in a CUDA graph, where it spends most time under load."""
    with serving(models, tmp_path / "log", *two_ranks) as world:
        world.leave(0)  # both ranks are alive, and one waits for the other
        for rank, tokens in ((1, 10), (0, 10), (1, 1), (0, 20)):
            world.lose(0, [rank], tokens)
        log = (tmp_path / "log").read_text()
        assert log.count("re-formed around") == 5
        assert "does not leave" not in log


@pytest.mark.gpu(1)
@pytest.mark.timeout(1800)
def test_a_spare_replaces_the_only_rank(models: Path, tmp_path: Path) -> None:
    with serving(models, tmp_path / "log", "--spare-ranks", "1") as world:
        for _ in range(2):
            world.spare_takes_over(0)


@pytest.mark.gpu(1)
@pytest.mark.timeout(1800)
def test_a_rebound_rank_recaptures_its_graphs_and_frees_its_memory(models: Path, tmp_path: Path) -> None:
    with serving(models, tmp_path / "log") as world:
        world.leave(0)
        (rank,) = world.server.group(0)["pids"]["ranks"]
        after_one = used(rank)
        for _ in range(4):
            world.leave(0)
        grown = used(rank) - after_one
        print(f"{after_one} MiB after the first, {grown} more after five")
        assert grown <= GROWTH
        log = (tmp_path / "log").read_text()
        assert log.count("re-formed around rank0") == 5
        assert log.count(_CAPTURE) == 6


@pytest.mark.gpu(1)
@pytest.mark.timeout(1800)
def test_retained_weights_do_not_make_the_pool_larger(models: Path, tmp_path: Path) -> None:
    """The weights are already on the device when SGLang measures the free memory by which it sizes the pool."""
    sizes = {}
    share = ["--mem-fraction-static", "0.3"]
    for reform in ("off", "on"):
        with Server(models / "llama-f32", tmp_path / reform, *FLAGS, *share, "--reform", reform, groups=1) as server:
            sizes[reform] = server.get("/server_info").json()["internal_states"][0]["memory_usage"]["token_capacity"]
    assert sizes["on"] == pytest.approx(sizes["off"], rel=0.01)
