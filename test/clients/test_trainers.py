"""Trainers update the weights every step while ranks crash: samples are complete, with correct weight versions.

./scripts/test test/clients/test_trainers.py -m "slow or not slow" -s        (KEVLAR_TRAINER_STEPS=200 for an hour)
"""

from __future__ import annotations

import asyncio
import json
import math
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from kevlar_testing.clients.kills import RETURN_TIMEOUT_S, Kills, Watched
from kevlar_testing.clients.trainers import (
    Areal,
    Broadcaster,
    Colocated,
    LogprobVerifier,
    Miles,
    Part,
    Publisher,
    Sample,
    Slime,
    Strict,
    Trainer,
    Verl,
)
from kevlar_testing.e2e.server import Server

pytestmark = pytest.mark.gate

STEPS = int(os.environ.get("KEVLAR_TRAINER_STEPS", "4"))
FLAGS = ("--restart-backoff", "0.1", "--restart-backoff-max", "0.5", "--poison-deaths", "5", "--max-redirects", "50")
ENGINE_TRAINER = Path(__file__).with_name("programs") / "engine_trainer.py"


def run(kind: type[Trainer], models: list[Path], folder: Path, pause: float = 2.0) -> None:
    """``pause``: seconds between two kills."""
    published = folder / "published"
    published.mkdir()
    flags = ("--published-weights", str(published)) if kind is Publisher else ()
    with Server(models[0], folder / "log", "--weight-version", "0", *FLAGS, *flags) as server:

        async def train() -> tuple[Trainer, Kills, float]:
            trainer = kind(server.url, models, published, 0)
            began = time.monotonic()
            with Kills(Watched.at(trainer.url), pause, seed=5) as kills:
                while trainer.steps < STEPS or not kills.has_migrated_a_request():
                    await trainer.step()
                    trainer.steps += 1
            seconds = time.monotonic() - began
            await asyncio.to_thread(trainer.close)
            return trainer, kills, seconds

        trainer, kills, seconds = asyncio.run(train())
        (published / "latest").unlink(missing_ok=True)
        server.wait_ready()
        tokens = LogprobVerifier(server.url, models).check(trainer.samples)
        print(f"{kind.__name__}: {trainer.steps} steps in {seconds:.0f} s, {kills.count} kills, {tokens} tokens of")
        print(f"{len(trainer.samples)} samples; {trainer.aborted} answers aborted, {trainer.repeated} calls sent again")


@pytest.mark.timeout(500 + 35 * STEPS)
@pytest.mark.parametrize(
    "kind",
    [
        Broadcaster,
        *(pytest.param(kind, marks=pytest.mark.slow) for kind in (Slime, Areal, Miles, Colocated, Publisher, Verl)),
    ],
)
def test_samples_survive_kills(kind: type[Trainer], models: Path, other_weights: Path, tmp_path: Path) -> None:
    run(kind, [models / "llama-f32", other_weights], tmp_path)


async def kill_a_rank(watched: Watched, delay_s: float, chance: random.Random) -> None:
    await asyncio.sleep(delay_s)
    async with asyncio.timeout(RETURN_TIMEOUT_S):
        while True:
            groups = (await asyncio.to_thread(watched.status))["groups"]
            ready = [group for group in groups if group["state"] == "ready"]
            if ready and watched.kill(chance.choice(ready)):
                return
            await asyncio.sleep(0.05)


@pytest.mark.parametrize(
    ("groups", "steps", "kills"),
    [
        pytest.param(2, 8, 2, marks=pytest.mark.timeout(500)),
        *(pytest.param(groups, 200, 50, marks=[pytest.mark.slow, pytest.mark.timeout(7200)]) for groups in (1, 2)),
    ],
)
def test_no_step_fails_while_ranks_are_killed_at_random_moments(
    groups: int, steps: int, kills: int, models: Path, other_weights: Path, tmp_path: Path
) -> None:
    checkpoints, chance = [models / "llama-f32", other_weights], random.Random(groups)
    # The first steps show how long one takes in each mode.
    fatal_steps = set(chance.sample(range(len(Strict.MODES), steps), kills))
    shortest_s: dict[str | None, float] = {}

    async def train() -> Strict:
        trainer, watched = Strict(server.url, checkpoints, tmp_path, 0), Watched.at(server.url)
        while trainer.steps < steps:
            began, mode = time.monotonic(), trainer.mode
            if trainer.steps in fatal_steps:
                await asyncio.gather(trainer.step(), kill_a_rank(watched, chance.uniform(0, shortest_s[mode]), chance))
            else:
                await trainer.step()
            shortest_s[mode] = min(time.monotonic() - began, shortest_s.get(mode, math.inf))
            trainer.steps += 1
        return trainer

    with Server(checkpoints[0], tmp_path / "log", "--weight-version", "0", groups=groups) as server:
        samples = asyncio.run(train()).samples
        tokens = LogprobVerifier(server.url, checkpoints).check(samples)
    spanning = sum(len(sample.parts) > 1 for sample in samples)
    repeated = server.log.read_text().count("the request is sent again")
    print(f"{tokens} tokens of {len(samples)} samples, {spanning} of two versions; {repeated} calls lost their group")
    assert spanning


@pytest.mark.slow
def test_weight_update_group_survives_rank_and_frontend_crashes(
    models: Path, other_weights: Path, tmp_path: Path
) -> None:
    """The trainer creates the process group once. Updates continue while a group is down, and reach it afterwards."""
    checkpoints = [models / "llama-f32", other_weights]
    server = Server(checkpoints[0], tmp_path / "log", "--weight-version", "0", *FLAGS)

    def kill() -> None:
        if not killed:
            killed.append(server.kill(1))

    async def train() -> list[Sample]:
        trainer = Broadcaster(server.url, checkpoints, tmp_path, 0)
        await trainer.connect()
        await trainer.update(meanwhile=kill)
        await trainer.update()
        await asyncio.to_thread(server.wait_ready)
        await ask_each_group(trainer)
        await trainer.update()
        await ask_each_group(trainer)
        os.kill(server.frontend_pid(), signal.SIGKILL)
        await asyncio.to_thread(server.wait_ready)
        await trainer.update()
        await ask_each_group(trainer)
        return trainer.samples

    async def ask_each_group(trainer: Trainer) -> None:
        for group in (0, 1):
            await trainer.post(f"/kevlar/groups/{1 - group}/drain")
            (sample,) = trainer.prompts(1)
            await trainer.generate(sample)
            await trainer.post(f"/kevlar/groups/{1 - group}/undrain")
            assert {part.version for part in sample.parts} == {str(trainer.version)}
            trainer.samples.append(sample)

    killed: list[int] = []
    with server:
        samples = asyncio.run(train())
        assert LogprobVerifier(server.url, checkpoints).check(samples)


@pytest.mark.slow
def test_a_trainer_that_starts_again_gets_the_weights_of_its_own_pulls(
    models: Path, other_weights: Path, tmp_path: Path
) -> None:
    checkpoints = [models / "llama-f32", other_weights]

    async def train() -> list[Sample]:
        earlier = Miles(server.url, checkpoints, tmp_path, 0)
        await earlier.step()
        await earlier.step()
        for folder in tmp_path.glob("weight_v*"):
            shutil.rmtree(folder)
        trainer = Miles(server.url, checkpoints, tmp_path, 0)
        await trainer.step()
        (sample,) = trainer.prompts(1)
        await trainer.generate(sample)
        assert [part.version for part in sample.parts] == ["1"]
        return [sample]

    with Server(checkpoints[0], tmp_path / "log", "--weight-version", "0", *FLAGS) as server:
        samples = asyncio.run(train())
        assert LogprobVerifier(server.url, checkpoints).check(samples)


@pytest.mark.slow
def test_a_group_returns_while_the_trainer_updates_without_a_break(
    models: Path, other_weights: Path, tmp_path: Path
) -> None:
    checkpoints = [models / "llama-f32", other_weights]

    async def train() -> list[Sample]:
        trainer = Broadcaster(server.url, checkpoints, tmp_path, 0)
        await trainer.step()
        epoch = server.group(1)["epoch"]
        server.kill(1)
        deadline = time.monotonic() + RETURN_TIMEOUT_S
        while (group := server.group(1))["epoch"] == epoch or group["state"] != "ready":
            assert time.monotonic() < deadline, group
            await trainer.update()
        await trainer.post("/kevlar/groups/0/drain")
        await trainer.step()
        return trainer.samples

    with Server(checkpoints[0], tmp_path / "log", "--weight-version", "0", *FLAGS) as server:
        samples = asyncio.run(train())
        assert (tmp_path / "log").read_text().count("A weight update waits") == 1
        assert LogprobVerifier(server.url, checkpoints).check(samples)


@pytest.mark.slow
def test_a_trainer_that_never_connects_does_not_delay_shutdown(models: Path, tmp_path: Path) -> None:
    """Covers both the processes that join over Gloo and the ranks that join over NCCL."""
    flags = ("--drain-timeout", "10")
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        Server(models / "llama-f32", tmp_path / "log", *flags, groups=1) as server,
        ThreadPoolExecutor() as pool,
    ):
        at = {"master_address": "127.0.0.1", "master_port": silent.getsockname()[1], "rank_offset": 1, "world_size": 2}

        def join(backend: str) -> httpx.Response:
            order = {**at, "group_name": backend, "backend": backend}
            return httpx.post(f"{server.url}/init_weights_update_group", json=order, timeout=60)

        joining = [pool.submit(join, backend) for backend in ("gloo", "nccl")]
        # The frontend probes the port before each of the two connections.
        connections = [silent.accept()[0] for _ in range(4)]
        assert server.stop() == 0, server.log_end()
        assert [answer.result().status_code for answer in joining] == [503, 503]
        assert all("this server is shutting down" in answer.result().text for answer in joining)
        for connection in connections:
            connection.close()


@pytest.mark.slow
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("name", ["slime", "miles", "areal", "verl"])
def test_rollout_clients_of_rl_frameworks_survive_kills(
    name: str, models: Path, other_weights: Path, tmp_path: Path
) -> None:
    if f"KEVLAR_{name.upper()}" not in os.environ:
        pytest.skip(f"KEVLAR_{name.upper()} names no checkout of {name}")
    from kevlar_testing.clients import own_trainers

    run(getattr(own_trainers, f"Own{name.title()}"), [models / "llama-f32", other_weights], tmp_path)


@pytest.mark.slow
@pytest.mark.timeout(7200)
def test_samples_of_an_embedded_engine_survive_kills(models: Path, other_weights: Path, tmp_path: Path) -> None:
    checkpoints = [models / "llama-f32", other_weights]
    command = [sys.executable, str(ENGINE_TRAINER), *map(str, checkpoints), str(STEPS)]
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "KEVLAR_TEST_TRAINER": str(tmp_path)}
    result = subprocess.run(command, capture_output=True, text=True, timeout=7000, env=environment)
    assert result.returncode == 0, result.stderr[-4000:]
    said = json.loads(result.stdout.strip().splitlines()[-1])
    samples = [Sample(**{**each, "parts": [Part(**part) for part in each["parts"]]}) for each in said["samples"]]
    assert said["kills"] and not any(sample.missing for sample in samples)
    with Server(checkpoints[0], tmp_path / "log", groups=1) as server:
        print(f"{said['kills']} kills, {LogprobVerifier(server.url, checkpoints).check(samples)} tokens")
    assert _processes_with(f"KEVLAR_TEST_TRAINER={tmp_path}") == []


def _processes_with(variable: str) -> list[str]:
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if variable.encode() in (process / "environ").read_bytes().split(b"\0"):
                found.append((process / "cmdline").read_bytes().decode())
        except OSError:
            continue
    return found
