"""Weights from SGLang's weight cache daemon. The only adaptation for a CPU is that its tensors are in shared memory."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing import warm
from kevlar_testing.e2e import weight_cache
from kevlar_testing.e2e.losing_ranks import MANY, World
from kevlar_testing.e2e.server import Server

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).with_name("programs")
DAEMON = PROGRAMS / "weight_cache_daemon.py"


@pytest.fixture(scope="module")
def daemon(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[weight_cache.Daemon]:
    directory = tmp_path_factory.mktemp("daemon")
    flags = ["--model-path", str(models / "llama-f32"), "--dtype", "float32", "--device", "cpu"]

    def run(log: int) -> Any:
        arguments = (DAEMON, str(directory / "sockets" / "daemon"), *flags)
        return warm.start_python(*arguments, stdout=log, stderr=log, imported=warm.Imported.ALL)

    daemon = weight_cache.Daemon(run, directory)
    try:
        yield daemon
    finally:
        daemon.kill()


@pytest.fixture(scope="module")
def mapped(models: Path, daemon: weight_cache.Daemon, tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    flags = [*weight_cache.FLAGS, "--weight-cache-socket", str(daemon.sockets / "daemon"), *MANY]
    with Server(models / "llama-f32", tmp_path_factory.mktemp("mapped") / "log", *flags) as server:
        world = World(server)
        weight_cache.attach(world, daemon)
        yield world


@pytest.mark.timeout(600)
def test_ranks_map_the_weights_of_a_daemon_and_do_not_change_them(mapped: World) -> None:
    weight_cache.check_changes(mapped)
    weight_cache.check_who_maps(mapped)


@pytest.mark.timeout(600)
def test_serving_survives_a_daemon_crash_and_restart(mapped: World, daemon: weight_cache.Daemon) -> None:
    weight_cache.check_daemon_crash(mapped, daemon)
