"""Rolling weight updates with several frontends, using the real drivers in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.fakes.actor_world import LENGTH, World, play
from kevlar_testing.fakes.rolling_weights import Control, Update, ask
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.in_flight import Call
from sglang_kevlar.streams.shared_port import frontends
from sglang_kevlar.streams.shared_port.follower import Follower
from sglang_kevlar.streams.shared_port.frontends import SharedPortFrontends
from sglang_kevlar.weights.rolling_plan import InUse
from sglang_kevlar.weights.rolling_update import RollingUpdater


class TwoFrontends:
    """Two frontends: the first runs the weight update, and the second follows."""

    def __init__(self, first: World) -> None:
        self.first, self.second = first, World(first.loop, KevlarArgs(worker_groups=2))
        self.control = Control(first)
        changes = SimpleNamespace(
            content="old",
            has_all=lambda group, epoch: True,
            is_doubtful=lambda channel: False,
            paused=False,
            reload_from_disk=self.reload_from_disk,
            restore_weights_id=lambda lifecycle: None,
        )
        weights: Any = SimpleNamespace(
            manager=None, changes=changes, name_weights=lambda: None, take_over_changes=self.nothing
        )
        self.changes, self.followed = changes, Follower(self.second.actor, weights, "nowhere")
        rest: Any = SimpleNamespace(have_all_catch_up=self.catch_up, call_others=self.call_others)
        groups: Any = first.groups
        parts: Any = (first.actor, groups, self.control, self.control, 600.0, lambda: None, rest)
        self.driver = RollingUpdater(*parts)
        self.second.prepare_group = self.followed.prepare  # type: ignore[method-assign]

    def reload_from_disk(self) -> None:
        self.changes.content = self.control.content

    async def nothing(self) -> None: ...

    async def catch_up(self) -> InUse:
        return await self.followed.catch_up(self.driver.progress())

    async def call_others(self, name: str, *arguments: Any) -> None:
        await getattr(self.followed, name)(*arguments)

    async def begin(self) -> None:
        for world in (self.first, self.second):
            world.actor.journal.weights = "old"
        self.running = asyncio.get_running_loop().create_task(self.second.actor.run())
        await self.second.ready(0, 1)


@pytest.fixture
def run() -> Callable[..., None]:
    def run(script: Callable[[TwoFrontends], Awaitable[None]]) -> None:
        async def main(world: World) -> None:
            two = TwoFrontends(world)
            await two.begin()
            await world.ready(0, 1)
            await script(two)
            two.running.cancel()

        play(main, KevlarArgs(worker_groups=2))

    return run


def weights_of(world: World, rid: str) -> tuple[str, str]:
    """The weights that a request began with, and the weights of its current group."""
    return world.actor.dispatcher.in_flight[rid].entry.weights, world.actor.groups.channels[
        world.attempt(rid).group
    ].lifecycle.weights


def test_requests_of_both_frontends_finish_on_their_initial_weights(run: Any) -> None:
    async def script(two: TwoFrontends) -> None:
        calls = [Call() for _ in range(4)]
        for i, call in enumerate(calls):
            ask(two.second, f"old{i}", call=call)
        two.driver.start(Update(), "v1", 600.0)  # type: ignore[arg-type]
        await asyncio.sleep(5)
        assert two.driver.status()["switched"]  # type: ignore[index]
        assert {weights_of(two.second, f"old{i}") for i in range(4)} == {("old", "old")}
        assert two.driver.status()["requests_left"] == 4, "those of the other frontend"  # type: ignore[index]
        ask(two.second, "new")
        assert weights_of(two.second, "new") == ("new", "new")
        assert two.followed.version_of("old") == "v1" and two.followed.version_of("new") == "new"
        for i, call in enumerate(calls):
            await two.second.output(two.second.attempt(f"old{i}").group, (two.second.wire(f"old{i}"), [7], "x", LENGTH))
            two.second.actor.dispatcher.call_ended(call)
        await asyncio.sleep(5)
        assert two.driver.status()["state"] == "done"  # type: ignore[index]
        assert not two.followed.in_progress and sorted(two.second.actor.groups.router.with_weights("new")) == [0, 1]

    run(script)


def test_requests_past_the_grace_period_are_refused_at_both_frontends(run: Any) -> None:
    async def script(two: TwoFrontends) -> None:
        ask(two.first, "here")
        ask(two.second, "there")
        two.driver.start(Update(), "v1", 10.0)  # type: ignore[arg-type]
        await asyncio.sleep(60)
        assert two.driver.status()["state"] == "done"  # type: ignore[index]
        assert two.first.refusals() == {"here": "weights"} and two.second.refusals() == {"there": "weights"}

    run(script)


def test_update_finishes_once_both_frontends_refuse_orphaned_requests(run: Any) -> None:
    async def script(two: TwoFrontends) -> None:
        ask(two.first, "here")
        ask(two.second, "there")
        two.driver.start(Update(), "v1", 10.0)  # type: ignore[arg-type]
        await asyncio.sleep(5)
        (last,) = two.first.actor.groups.router.with_weights("old")
        for world in (two.first, two.second):
            world.lose(last)
        await asyncio.sleep(60)
        assert two.driver.status()["state"] == "done"  # type: ignore[index]
        assert two.driver.status()["seconds"] < 20  # type: ignore[index]
        assert two.first.refusals() == {"here": "weights"} and two.second.refusals() == {"there": "weights"}

    run(script)


@pytest.mark.io
async def test_silent_frontend_is_assumed_to_need_the_old_weights(
    tmp_path: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(frontends, "CALL_TIMEOUT_S", 0.1)
    manager, weights = SimpleNamespace(is_pause=False), SimpleNamespace(rolling=SimpleNamespace(progress=lambda: None))
    all_of_them = SharedPortFrontends(SimpleNamespace(frontends=3), Paths(str(tmp_path)), manager, weights, None)
    assert await all_of_them.have_all_catch_up() == InUse(0, set()), "the requests of both have ended"
    writers = []  # one that is garbage collected would close its connection
    silent = await asyncio.start_unix_server(lambda _, writer: writers.append(writer), Paths(str(tmp_path), 1).calls)
    answer = await all_of_them.have_all_catch_up()
    assert answer.old_requests == 1 and answer.runs_on(0) and answer.runs_on(7)
    silent.close()
