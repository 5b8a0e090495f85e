"""Frontends and groups restart one by one with a changed flag, as in a Kubernetes rollout. No response is lost."""

from __future__ import annotations

import itertools
import random
import signal
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.cases import Answer, Case, native
from kevlar_testing.e2e.closed_loop_clients import Repeated
from kevlar_testing.e2e.joined import Joined, cluster_key
from kevlar_testing.e2e.server import Server
from kevlar_testing.ports import free_port

#: a flag that does not affect responses, which the server cannot know
CHANGED = ("--schedule-policy", "lpm")
CASES = [
    native(f"stream {number}", prompt=f"class Node{number}:", sampling={"max_new_tokens": 300}) for number in range(4)
]


class World:
    def __init__(self, models: Path, directory: Path) -> None:
        self._model, self._directory = models / "llama-f32", directory
        self._key = ("--cluster-key-file", str(cluster_key(directory)))
        self._addresses = {name: f"127.0.0.1:{free_port()}" for name in "ab"}
        self._numbers = itertools.count()
        self.frontends: dict[str, Server] = {}
        self.groups: dict[str, Joined] = {}

    def frontend(self, name: str, *flags: str) -> Server:
        log = self._directory / f"{name}{next(self._numbers)}.log"
        listen = ("--listen", self._addresses[name], *self._key, "--drain-timeout", "100")
        self.frontends[name] = Server(self._model, log, *listen, *flags, groups=0)
        return self.frontends[name]

    def group(self, name: str) -> Joined:
        log = self._directory / f"{name}{next(self._numbers)}.log"
        command = ["--join", ",".join(self._addresses.values()), "--name", name, "--drain-timeout", "100", *self._key]
        self.groups[name] = Joined(name, command, log)
        return self.groups[name]

    def stop(self) -> None:
        for each in (*self.groups.values(), *self.frontends.values()):
            each.process.send_signal(signal.SIGTERM)
        for each in (*self.groups.values(), *self.frontends.values()):
            each.stop()


class Load(Repeated):
    """Streams at the frontends that take requests, as a Service would send them there."""

    def __init__(self, world: World, expected: list[tuple[Case, Answer]]) -> None:
        super().__init__("", expected)
        self._world = world

    def ask(self, case: Case, expected: Answer) -> str | None:
        while not self.ending.is_set():
            server = self._world.frontends[random.choice("ab")]
            try:
                ready = server.get("/ready/frontend").status_code == 200
            except httpx.HTTPError:
                ready = False
            if not ready:
                self.ending.wait(0.05)
                continue
            try:
                answer = case.run(server.url)
            except httpx.ConnectError:
                continue  # the frontend has exited since the readiness check
            if answer.status != 503 or "shutting down" not in answer.error:  # a real Service lags, too
                return expected.difference(answer)
        return None


@pytest.fixture
def world(models: Path, tmp_path: Path) -> Iterator[World]:
    world = World(models, tmp_path)
    try:
        for name in "ab":
            world.frontend(name)
        for name in ("g0", "g1"):
            world.group(name)
        for server in world.frontends.values():
            server.wait_ready(2)
        yield world
    finally:
        world.stop()


def knows(server: Server, name: str) -> bool:
    return any(group["name"] == name and group["state"] == "ready" for group in server.status()["groups"])


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_rolling_flag_change_loses_no_response(world: World) -> None:
    a, b = world.frontends.values()
    expected = [(case, case.run(a.url)) for case in CASES]
    with Load(world, expected) as load:
        assert b.stop(timeout=120) == 0
        b = world.frontend("b", *CHANGED)
        b_refuses = "schedule_policy: \"'lpm'\" here"
        while b_refuses not in b.log.read_text(errors="replace"):
            assert b.process.poll() is None, b.log_end()
            load.ending.wait(0.5)
        assert world.groups["g1"].stop(timeout=120) == 0
        world.group("g1").wait_ready(b)
        b.wait_ready(1)
        assert knows(a, "g0") and not knows(a, "g1") and not knows(b, "g0")
        # The last old group gets SIGTERM while the old frontend has requests, and waits for them.
        before = load.answers
        a.process.send_signal(signal.SIGTERM)
        world.groups["g0"].process.send_signal(signal.SIGTERM)
        assert a.process.wait(120) == 0 and world.groups["g0"].end(120) == 0
        a = world.frontend("a", *CHANGED)
        world.group("g0")
        for server in (a, b):
            server.wait_ready(2)
        while load.answers < before + 2 * len(CASES):
            load.check()
            load.ending.wait(0.1)
