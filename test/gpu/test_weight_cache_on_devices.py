"""The checks of `test/e2e/test_weight_cache.py` and `test_weight_daemons.py` on GPUs."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kevlar_testing.e2e import weight_cache, weight_daemons
from kevlar_testing.e2e.losing_ranks import MANY, World
from kevlar_testing.e2e.server import Server
from kevlar_testing.gpu.on_devices import KERNELS, POOL

MODEL = "llama-f32"


@pytest.fixture(scope="module")
def daemon(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[weight_cache.Daemon]:
    directory = tmp_path_factory.mktemp("daemon")
    command = [sys.executable, "-m", "sglang.srt.weight_cache.daemon", "--gpu-id", "0", "--tp-rank", "0"]
    command += ["--model-path", str(models / MODEL), "--dtype", "float32", *KERNELS]
    env = {**os.environ, **files(directory)}
    daemon = weight_cache.Daemon(lambda log: subprocess.Popen(command, stdout=log, stderr=log, env=env), directory)
    try:
        yield daemon
    finally:
        daemon.kill()


def files(directory: Path) -> dict[str, str]:
    """Environment variables that give the test's daemon its own socket and ready file, apart from any other daemon."""
    return {
        f"SGLANG_WEIGHT_CACHE_{what}_TEMPLATE": f"{directory}/sockets/{{device_uuid}}.{what.lower()}"
        for what in ("SOCKET", "READY")
    }


@pytest.fixture(scope="module")
def mapped(models: Path, daemon: weight_cache.Daemon, tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    flags = [*KERNELS, *POOL, *weight_cache.FLAGS, "--reform", "on", "--spare-ranks", "1", *MANY]
    log = tmp_path_factory.mktemp("mapped") / "log"
    with Server(models / MODEL, log, *flags, groups=1, env=files(daemon.sockets.parent)) as server:
        world = World(server)
        weight_cache.attach(world, daemon, spares=1)
        yield world


@pytest.mark.gpu(1)
@pytest.mark.timeout(1800)
def test_ranks_and_spares_map_the_weights_of_a_daemon(mapped: World) -> None:
    weight_cache.check_who_maps(mapped, spares=1)


@pytest.mark.gpu(1)
@pytest.mark.timeout(1800)
def test_weights_of_a_daemon_are_not_changed(mapped: World) -> None:
    weight_cache.check_changes(mapped)


@pytest.mark.gpu(1)
@pytest.mark.timeout(1800)
def test_serving_survives_a_daemon_crash_and_restart(mapped: World, daemon: weight_cache.Daemon) -> None:
    weight_cache.check_daemon_crash(mapped, daemon)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("ranks", "transport"),
    [
        pytest.param(1, "torch_ipc", marks=pytest.mark.gpu(1), id="one"),
        pytest.param(1, "vmm_fd", marks=pytest.mark.gpu(1), id="vmm"),
        pytest.param(2, "torch_ipc", marks=pytest.mark.gpu(2), id="two"),
    ],
)
def test_daemons_of_the_launch_outlive_ranks_and_end_with_it(
    models: Path, tmp_path: Path, ranks: int, transport: str
) -> None:
    flags = [*KERNELS, *POOL, *weight_daemons.FLAGS, "--tp-size", str(ranks), "--weight-cache-transport", transport]
    model = weight_daemons.own_copy(models / MODEL, tmp_path)
    before = weight_daemons.shared_memory()
    with Server(model, tmp_path / "log", *flags, groups=1) as server:
        world = World(server)
        weight_daemons.check_rank_kill(world, model, rank=ranks - 1)
        weight_daemons.check_daemon_kill(world, ranks_survive=transport == "vmm_fd")
        weight_daemons.check_nothing_is_left(server, before)
