"""Rolling weight updates, using the real driver with in-memory groups in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import MagicMock

import pytest

from kevlar_testing.fakes.actor_world import LENGTH, World, play
from kevlar_testing.fakes.frontend_fakes import tokenized
from kevlar_testing.fakes.rolling_weights import Control, Update, ask
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.in_flight import Call
from sglang_kevlar.core.queue_report import RankReport
from sglang_kevlar.weights.rolling_update import InUse, RollingUpdater
from sglang_kevlar.worker.messages import QueueReportOutput

Script = Callable[[World, Control, RollingUpdater], Awaitable[None]]


@pytest.fixture
def roll() -> Callable[..., None]:
    def run(
        script: Script,
        groups: int = 2,
        capacity: int = 10_000,
        deadly: bool = False,
        patience: float = 600.0,
        **flags: Any,
    ) -> None:
        async def main(w: World) -> None:
            control = Control(w, deadly)
            w.actor.journal.weights = "old"
            driver = RollingUpdater(w.actor, w.groups, control, control, patience, lambda: None)  # type: ignore

            async def prepare(channel: Any) -> None:
                old = control.rolling is not None and driver.starts_with_old()
                channel.lifecycle.weights = "old" if old else control.content

            w.prepare_group = prepare  # type: ignore[method-assign]
            await w.ready(*range(groups), capacity=capacity)
            await script(w, control, driver)

        play(main, KevlarArgs(worker_groups=groups, **flags))

    return run


def test_requests_queued_for_the_old_version_move_to_the_new_one_unless_they_have_begun(roll: Any) -> None:
    async def script(w: World, control: Control, driver: RollingUpdater) -> None:
        for i in range(4):
            ask(w, f"r{i}", 300)
            await w.output(w.attempt(f"r{i}").group, (w.wire(f"r{i}"), [7], "x", None))
        driver.start(Update(), "v1", 600.0)  # type: ignore[arg-type]
        await asyncio.sleep(0.5)
        ask(w, "of a batch", 300, call=Call(requests=["of a batch", "its sibling"]))
        ask(w, "exact version", 300, call=Call(requests=["exact version"], constraint=MagicMock()))
        calls = [Call(requests=[f"queued{i}"]) for i in range(2)]
        for call in calls:
            ask(w, call.requests[0], 300, call=call)
        assert w.actor.groups.router.requests_on(1) == 8, "half of the capacity is away"
        queued = [*map(w.wire, ("of a batch", "exact version", "queued0", "queued1"))]
        report = QueueReportOutput(dp_rank=0, rank=RankReport(4, 4, 0), added=queued, removed=[])
        w.actor.groups.channels[1].put(report)
        await asyncio.sleep(5)
        assert driver.status()["switched"]  # type: ignore[index]
        ask(w, "fresh")
        await asyncio.sleep(1)
        begun = [w.actor.dispatcher.in_flight[rid].entry for rid in ("queued0", "queued1", "fresh")]
        assert {(entry.attempt.group, entry.weights) for entry in begun} == {(0, "new")}
        assert {call.weights for call in calls} == {"new"}
        assert all(w.attempt(rid).group == 1 for rid in ("r0", "r1", "r2", "r3", "of a batch", "exact version"))

    roll(script, capacity=1000, hold_timeout=60.0)


@pytest.mark.parametrize("answered", [True, False])
def test_stalled_client_does_not_block_the_update(roll: Any, answered: bool) -> None:
    async def script(w: World, control: Control, driver: RollingUpdater) -> None:
        w.groups.kill = lambda *kill: pytest.fail(f"killed: {kill}")  # type: ignore[method-assign]
        stalled = Call(has_output=answered)
        ask(w, "a", call=stalled)
        group = w.attempt("a").group
        driver.start(Update(), "v1", 60.0)  # type: ignore[arg-type]
        await asyncio.sleep(3)
        await w.output(w.attempt("a").group, (w.wire("a"), [7], "x", LENGTH))
        assert group is not None and not w.actor.dispatcher.in_flight
        await asyncio.sleep(30)
        if answered:
            assert driver.status()["state"] == "done"  # type: ignore[index]
            return
        assert driver.status()["requests_left"] == 1, "more of it may come"  # type: ignore[index]
        await asyncio.sleep(60)
        assert driver.status()["state"] == "done"  # type: ignore[index]
        ask(w, "rest of it", call=stalled)
        await asyncio.sleep(0.1)
        assert w.refusals() == {"rest of it": "weights"}

    roll(script)


def test_only_streams_fail_when_the_last_group_with_unrecoverable_old_weights_crashes(roll: Any) -> None:
    async def script(w: World, control: Control, driver: RollingUpdater) -> None:
        control.not_replayable = "they came from tensors"
        driver.start(Update(), "v1", 600.0)  # type: ignore[arg-type]
        await asyncio.sleep(0.5)
        for rid in ("stream", "not streamed", "without a token"):
            w.actor.submit(tokenized(rid, [1], stream=rid != "not streamed"), None, call=Call(requests=[rid]))
        await w.output(1, *((w.wire(rid), [7], "x", None) for rid in ("stream", "not streamed")))
        await asyncio.sleep(2)
        w.lose(1)
        await asyncio.sleep(2)
        assert w.refusals() == {"stream": "weights"}
        for entry in map(w.actor.journal.get, ("not streamed", "without a token")):
            assert (entry.attempt.group, entry.weights, len(entry.delivered)) == (0, "new", 0)
        assert driver.status()["state"] == "done"  # type: ignore[index]

    roll(script)


def test_weights_that_crash_groups_are_rolled_back(roll: Any) -> None:
    async def script(w: World, control: Control, driver: RollingUpdater) -> None:
        driver.start(Update(), "v1", 600.0)  # type: ignore[arg-type]
        await asyncio.sleep(60)
        status = driver.status()
        assert status is not None and status["state"] == "failed" and "were lost while" in status["error"]
        assert len(control.taken) == 2 and control.content == "old"
        await asyncio.sleep(60)
        assert sorted(w.actor.groups.router.with_weights("old")) == [0, 1, 2, 3]

    roll(script, groups=4, deadly=True)


def test_group_lost_while_siblings_catch_up_gets_no_weights(roll: Any) -> None:
    async def script(w: World, control: Control, driver: RollingUpdater) -> None:
        class Others:
            async def have_all_catch_up(self) -> InUse:
                emptied = [
                    known for known in w.known if known.lifecycle.is_updating_weights and known.lifecycle.is_ready
                ]
                if emptied and emptied[0].epoch == 1:
                    w.lose(emptied[0].id)
                    w.actor.spawn(control.restart_group(emptied[0].id, 2))
                return InUse()

        driver._others = Others()  # type: ignore[assignment]
        driver.start(Update(), "v1", 600.0)  # type: ignore[arg-type]
        await asyncio.sleep(100)
        status = driver.status()
        assert status is not None and status["state"] == "done", status

    roll(script)


def test_requests_migrate_even_without_a_deadline(roll: Any) -> None:
    async def script(w: World, control: Control, driver: RollingUpdater) -> None:
        for i in range(4):
            ask(w, f"r{i}")
        driver.start(Update(), "v1", 0.0)  # type: ignore[arg-type]
        await asyncio.sleep(0.5)
        assert not w.refusals() and {w.attempt(f"r{i}").group for i in range(4)} == {1}
        assert driver.status()["requests_left"] == 4  # type: ignore[index]

    roll(script)


def test_undrainable_groups_do_not_block_the_frontend(roll: Any) -> None:
    async def script(w: World, control: Control, driver: RollingUpdater) -> None:
        w.actor.groups.router.with_weights = lambda weights: {}  # type: ignore[method-assign]  # no migration target
        driver.start(Update(), "v1", 60.0)  # type: ignore[arg-type]
        await asyncio.sleep(90)
        status = driver.status()
        assert status is not None and status["state"] == "failed" and "could be drained" in status["error"]

    roll(script, patience=30.0)
