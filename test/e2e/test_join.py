"""A remote worker group crashes, leaves and rejoins; every client gets its exact response."""

from __future__ import annotations

import contextlib
import os
import random
import shutil
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import pytest

from kevlar_testing.e2e.cases import (
    FLAGS,
    KILL_AT_TOKENS,
    LONG_PROMPT,
    Answer,
    Case,
    answered,
    catalogue,
    check,
    native,
)
from kevlar_testing.e2e.joined import Cluster, Joined
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams

pytestmark = pytest.mark.gate


class World:
    """A server with one group of its own, and one that joined."""

    def __init__(self, models: Path, directory: Path) -> None:
        self.cluster = Cluster(directory)
        self.server = Server(models / "llama-f32", directory / "log", *FLAGS, *self.cluster.listen, groups=1)
        self.other: Joined | None = None

    def up(self) -> Joined:
        """Start the remote group if necessary, and wait until both groups are ready."""
        if self.other is None or self.other.process.poll() is not None:
            self.other = self.cluster.join("other", "--host-label", "elsewhere")
        self.other.wait_ready(self.server)
        self.server.wait_ready(2)
        return self.other

    def stop(self) -> None:
        try:
            if self.other is not None:
                self.other.stop()
        finally:
            self.server.stop()


@pytest.fixture(scope="module")
def world(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    world = World(models, tmp_path_factory.mktemp("join"))
    try:
        world.up()
        yield world
    finally:
        world.stop()


@pytest.fixture(scope="module")
def baseline(world: World) -> list[tuple[Case, Answer]]:
    """The catalogue with its baseline responses, which are the same on every group."""
    return answered(world.server.url, catalogue(world.server.url, seeded=True))


def run_all(
    world: World, baseline: list[tuple[Case, Answer]], group: int, fault: Callable[[], None], seed: int
) -> list[dict[str, Any]]:
    """All features at once, and ``fault`` while some of them run on ``group``. Returns the failovers."""
    chance = random.Random(seed)
    expected = list(baseline)
    chance.shuffle(expected)
    before = len(world.server.status()["failovers"])

    streams = Streams(world.server, [case for case, _ in expected])
    streams.wait_total(chance.randint(*KILL_AT_TOKENS))
    world.server.wait(lambda s: any(g["id"] == group and g["running"] for g in s["groups"]), "requests there", 30)
    fault()
    check(expected, streams.answers())
    status = world.server.wait(lambda s: len(s["failovers"]) > before, "failover record", 30)
    records = status["failovers"][before:]
    # Only responses of the native API report their migration.
    assert sum(record["redirected"] for record in records) > 0, f"no request was moved: {records}"
    return records


@pytest.mark.parametrize(
    ("process", "sig", "kind"),
    [
        ("rank", signal.SIGKILL, "exit"),
        pytest.param("detokenizer", signal.SIGKILL, "exit", marks=pytest.mark.slow),
        pytest.param("rank", signal.SIGSTOP, "stopped", marks=pytest.mark.slow),
        pytest.param("supervisor", signal.SIGKILL, "exit", marks=pytest.mark.slow),
        ("gateway", signal.SIGKILL, "network"),
        pytest.param("gateway", signal.SIGSTOP, "network", marks=pytest.mark.slow),
        # To the frontend this equals a crash of the gateway. The next case covers rejoining, too.
        pytest.param("launcher", signal.SIGKILL, "network", marks=pytest.mark.slow),
        ("launcher", signal.SIGTERM, "left"),
    ],
)
@pytest.mark.timeout(300)
def test_requests_of_a_remote_group_resume_exactly(world, baseline, process, sig, kind) -> None:
    other = world.up()
    known = other.group(world.server)
    pid = other.pid(world.server, process)
    records = run_all(world, baseline, known["id"], lambda: os.kill(pid, sig), seed=len(process) + sig)
    if sig == signal.SIGSTOP:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
    assert [record["group"] for record in records] == [known["id"]]
    assert records[0]["cause"]
    if process == "launcher":
        assert other.end() == (0 if sig == signal.SIGTERM else -sig)
        assert bool(other.group(world.server)) == (kind != "left")
    # The group rejoins under its name, with the same id and a new epoch.
    back = world.up().group(world.server)
    assert back["id"] == known["id"] and back["epoch"] > known["epoch"] and back["link"] == "up"


@pytest.mark.timeout(300)
def test_requests_of_a_local_group_resume_exactly_on_the_remote_group(world, baseline) -> None:
    world.up()
    run_all(world, baseline, 0, lambda: world.server.kill(0), seed=1)


@pytest.mark.timeout(300)
def test_local_and_remote_groups_replicate_kv_to_each_other(world) -> None:
    """Over TCP, with the cluster key: a migrated request recomputes few tokens."""
    other = world.up()

    def linked(status: dict[str, Any]) -> bool:
        to = {group["name"]: group["shadow"] and group["shadow"]["to"] for group in status["groups"]}
        return to == {"0": "other", "other": 0}

    world.server.wait(linked, "shadows both ways", 60)
    cases = [
        native(f"long {seed}", prompt=f"{LONG_PROMPT} # {seed}", sampling={"max_new_tokens": 400}) for seed in range(4)
    ]
    # The router sends a prompt to the group that served it before, so let the remote group serve these first.
    assert httpx.post(f"{world.server.url}/kevlar/groups/0/drain").status_code == 202
    expected = answered(world.server.url, cases)
    assert httpx.post(f"{world.server.url}/kevlar/groups/0/undrain").status_code == 202
    assert httpx.post(f"{world.server.url}/flush_cache", timeout=30).status_code == 200

    def shadow() -> dict[str, Any]:
        found: dict[str, Any] = other.group(world.server)["shadow"]
        return found

    # The prompts' common prefix is sent once, followed by the KV of the outputs.
    enough = shadow()["sent_tokens"] + expected[0][1].choices[0].usage[0] + 100
    with ThreadPoolExecutor(len(cases)) as pool:
        running = [pool.submit(case.run, world.server.url) for case in cases]
        world.server.wait(
            lambda _: (now := shadow())["sent_tokens"] >= enough and now["lag_tokens"] <= 64, "shadow of all", 60
        )
        os.kill(other.pid(world.server, "rank"), signal.SIGKILL)
        answers = [future.result() for future in running]
    check(expected, answers)
    moved = [answer.recomputed for answer in answers if answer.redirects]
    assert moved and max(moved) <= 64, moved


@pytest.mark.timeout(300)
def test_a_remote_group_is_drained_and_restarted_by_the_operator(world, baseline) -> None:
    known = world.up().group(world.server)
    case, reference = baseline[0]
    assert httpx.post(f"{world.server.url}/kevlar/groups/0/drain").status_code == 202
    assert reference.difference(case.run(world.server.url)) is None, "made by the joined group alone"
    assert httpx.post(f"{world.server.url}/kevlar/groups/0/restart").status_code == 202
    world.server.wait_ready(2)

    def restart() -> None:
        assert httpx.post(f"{world.server.url}/kevlar/groups/{known['id']}/restart").status_code == 202

    run_all(world, baseline, known["id"], restart, seed=2)
    back = world.up().group(world.server)
    assert back["pids"]["gateway"] == known["pids"]["gateway"] and back["pids"]["ranks"] != known["pids"]["ranks"]


@pytest.mark.slow  # the refusals and their texts are tested in test/unit/cluster/test_fingerprint.py
@pytest.mark.timeout(300)
def test_an_incompatible_group_is_refused_with_the_mismatch_named(world, models, tmp_path) -> None:
    world.up()
    model = tmp_path / "model"
    shutil.copytree(models / "llama-f32", model)
    weights = model / "model.safetensors"
    data = bytearray(weights.read_bytes())
    data[-2000:-1000] = bytes(1000)
    weights.write_bytes(data)
    for name, flags, said in (
        ("wrong-model", ("--model-path", str(model)), "model_digest"),
        ("wrong-flags", ("--dtype", "bfloat16", "--chunked-prefill-size", "128"), "dtype: 'float32' here, 'bfloat16'"),
    ):
        refused = world.cluster.join(name, *flags)
        try:
            assert refused.end() == 78, refused.log_end()
        finally:
            refused.stop()
        assert said in refused.log_end() and "the frontend (here) and the group (there) differ" in refused.log_end()
        assert "chunked_prefill_size" not in refused.log_end().split("differ:")[1], "that may differ"
        assert not refused.group(world.server)
