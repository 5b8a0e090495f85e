"""Crashes and updates during a weight transfer: an accepted copy is correct, and every wait is bounded."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from sglang.srt.managers.io_struct import UpdateWeightFromDiskReqInput, UpdateWeightsFromTensorReqInput

from kevlar_testing.event_loops import VirtualLoop, run_virtual
from kevlar_testing.fakes.frontend_fakes import FakeChannel
from kevlar_testing.fakes.lifecycles import lifecycle
from sglang_kevlar.core.group_source import Place
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.weights.messages import (
    FetchWeightsReq,
    FetchWeightsReqOutput,
    ServeWeightsReq,
    ServeWeightsReqOutput,
)
from sglang_kevlar.weights.peer_copy import POLL_INTERVAL_S, REPLY_GRACE_S, WeightTransfers
from sglang_kevlar.weights.update_log import UpdateLog

TIMEOUT = 60.0
#: seconds that a fake group takes to fetch the weights
WORK = 1.0
Result = tuple[str, str | None]


class World:
    """Fake groups that transfer weights as ranks would. A group's weights are represented by a name."""

    def __init__(self, loop: VirtualLoop) -> None:
        self.loop = loop
        self.channels: dict[int, FakeChannel] = {}
        self.weights: dict[int, str] = {}
        #: groups that no longer reply
        self.silent: set[int] = set()
        self.in_progress = False
        #: called with each request, before the group acts on it
        self.hook: Callable[[int, Any], None] = lambda group, request: None
        self.sent_to: list[tuple[int, type]] = []
        #: by ticket: the donor, and the weights that it had at the start of the transfer
        self._offers: dict[str, tuple[int, str]] = {}
        self.fetching = 0
        self.counted: list[str] = []
        metrics = NoMetrics()
        metrics.weight_transfer = lambda outcome, size, seconds: self.counted.append(outcome)  # type: ignore[method-assign]
        self.changes = UpdateLog(frozenset())
        self.update()
        self.transfers = WeightTransfers(self, self.changes, lambda: self.in_progress, TIMEOUT, metrics)  # type: ignore[arg-type]

    # -- what a channel and the actor do

    def opened(self, channel: FakeChannel) -> None:
        self.channels[channel.group] = channel

    def send(self, channel: FakeChannel, request: Any) -> bool:
        if channel.closed:
            return False
        channel.send(request)
        return True

    def sent(self, channel: FakeChannel, request: Any) -> None:
        self.sent_to.append((channel.group, type(request)))
        self.hook(channel.group, request)
        if channel.closed or channel.group in self.silent:
            return
        if isinstance(request, ServeWeightsReq):
            self._offers[request.ticket] = channel.group, self.weights[channel.group]
            self._answer(channel, ServeWeightsReqOutput(ticket=request.ticket, success=True, endpoints=["there"]))
        else:
            self.fetching += 1
            assert self.fetching == 1, "two transfers at once"
            self.loop.call_later(WORK, self._fetched, channel, request)

    def _fetched(self, channel: FakeChannel, request: FetchWeightsReq) -> None:
        self.fetching -= 1
        donor, offered = self._offers.pop(request.ticket)
        source = self.channels[donor]
        if source.closed:
            self._fail(channel, request, "rank 0: the connection was lost, or the rank there died", busy=False)
        elif self.weights[donor] != offered:
            self._fail(channel, request, "rank 0: its weights are just being changed", busy=True)
        else:
            self.weights[channel.group] = offered
            self._answer(channel, FetchWeightsReqOutput(ticket=request.ticket, success=True, bytes=100))

    def _fail(self, channel: FakeChannel, request: FetchWeightsReq, why: str, busy: bool) -> None:
        self.weights[channel.group] = "a part of another"
        self._answer(channel, FetchWeightsReqOutput(ticket=request.ticket, success=False, message=why, busy=busy))

    def _answer(self, channel: FakeChannel, answer: Any) -> None:
        if not channel.closed and channel.group not in self.silent:
            assert self.transfers.answer((channel.group, channel.epoch), answer)

    # -- what tests do

    def start(self, *groups: int, serving: bool = True, epoch: int = 1) -> None:
        for group in groups:
            FakeChannel(self, lifecycle(group, epoch, "out_of_rotation" if serving else "joining"), Place("here"))
            self.weights[group] = self.changes.content if serving else "of the file"

    def lose(self, group: int) -> None:
        channel = self.channels.pop(group)
        channel.close()
        channel.lifecycle.end("lost")
        self.channels[group] = channel  # only for queries about donors; never routed to
        self.transfers.group_lost((group, channel.epoch))

    def update(self) -> str:
        """Apply an update from tensors to all serving groups."""
        request = UpdateWeightsFromTensorReqInput(serialized_named_tensors=[])
        self.changes.record(request)
        for group, channel in self.channels.items():
            if channel.lifecycle.is_up_to_date and not channel.closed:
                self.weights[group] = self.changes.content
        return self.changes.content

    def bring(self, group: int) -> asyncio.Task[Result]:
        return asyncio.ensure_future(self.transfers.bring(self.channels[group]))

    def at(self, kind: type, action: Callable[[], object], times: int = 1) -> None:
        """Run ``action`` in the middle of a group's work on a request of type ``kind``."""
        left = [None] * times

        def hook(_: int, request: Any) -> None:
            if isinstance(request, kind) and left:
                left.pop()
                self.loop.call_later(WORK / 2, action)

        self.hook = hook


def play(script: Callable[[World], Coroutine[Any, Any, None]]) -> None:
    loop = VirtualLoop()

    async def main() -> None:
        world = World(loop)
        await script(world)
        assert not world.transfers._pending

    run_virtual(main(), loop)


def test_next_donor_is_used_when_the_donor_crashes_mid_transfer() -> None:
    async def script(world: World) -> None:
        world.start(0, 2)
        world.start(1, serving=False)
        world.at(FetchWeightsReq, lambda: world.lose(0))
        assert await world.bring(1) == (world.changes.content, None)
        assert world.weights[1] == world.changes.content
        assert world.counted == ["failed", "done"]

    play(script)


def test_donor_that_crashes_before_replying_is_not_waited_for() -> None:
    async def script(world: World) -> None:
        world.start(0)
        world.start(1, serving=False)
        world.silent.add(0)
        world.at(ServeWeightsReq, lambda: world.lose(0))
        began = world.loop.time()
        content, reason = await world.bring(1)
        assert content == "" and "worker group 0 was lost" in str(reason)
        assert world.loop.time() - began < 2 * WORK

    play(script)


def test_crashed_target_does_not_block_the_next_transfer() -> None:
    async def script(world: World) -> None:
        world.start(0)
        world.start(1, 2, serving=False)
        first, second = world.bring(1), world.bring(2)

        def dies() -> None:
            world.fetching -= 1
            world._fetched = kept  # type: ignore[method-assign]
            world.lose(1)

        kept, world._fetched = world._fetched, lambda *_: None  # type: ignore[method-assign,assignment]
        world.at(FetchWeightsReq, dies)
        content, reason = await first
        assert content == "" and reason is not None
        assert await second == (world.changes.content, None)
        assert (2, FetchWeightsReq) in world.sent_to

    play(script)


def test_two_targets_are_served_sequentially() -> None:
    async def script(world: World) -> None:
        world.start(0)
        world.start(1, 2, serving=False)
        content = world.changes.content
        assert await asyncio.gather(world.bring(1), world.bring(2)) == [(content, None), (content, None)]
        assert [group for group, kind in world.sent_to if kind is FetchWeightsReq] == [1, 2]

    play(script)


@pytest.mark.parametrize("when", [ServeWeightsReq, FetchWeightsReq])
def test_update_mid_transfer_restarts_the_transfer(when: type) -> None:
    async def script(world: World) -> None:
        world.start(0)
        world.start(1, serving=False)

        def updated() -> None:
            world.in_progress = True
            world.update()
            world.loop.call_later(3.0, setattr, world, "in_progress", False)

        world.at(when, updated)
        content, reason = await world.bring(1)
        assert reason is None and content == world.changes.content
        assert world.weights[1] == world.weights[0] == content
        assert world.counted == ["changed", "done"]
        # While the update was open, no group was asked for its outcome.
        assert [kind for _, kind in world.sent_to] == [ServeWeightsReq, FetchWeightsReq] * 2

    play(script)


def test_transfer_times_out_under_continuous_updates() -> None:
    async def script(world: World) -> None:
        world.start(0)
        world.start(1, serving=False)
        world.at(FetchWeightsReq, world.update, times=1000)
        began = world.loop.time()
        content, reason = await world.bring(1)
        assert content == "" and "being changed" in str(reason)
        assert TIMEOUT <= world.loop.time() - began <= TIMEOUT + 2 * WORK
        assert set(world.counted) == {"changed"}

    play(script)


async def train(world: World, delays: list[float]) -> None:
    """Update the weights three times as often as a copy takes, and record how long each update was delayed."""
    while True:
        await asyncio.sleep(WORK / 3)
        began = world.loop.time()
        await world.transfers.wait_for_overtaken()
        if world.loop.time() > began:
            delays.append(world.loop.time() - began)
        world.update()


def test_a_group_catches_up_with_a_trainer_that_updates_more_often_than_a_copy_takes() -> None:
    async def script(world: World) -> None:
        world.start(0)
        world.start(1, serving=False)
        trainer = asyncio.ensure_future(train(world, delays := []))
        assert await world.bring(1) == (world.weights[0], None)
        await asyncio.sleep(WORK)  # the other updates are replayed to it
        assert world.weights[1] == world.changes.content
        world.channels[1].lifecycle.join()
        await asyncio.sleep(10 * WORK)
        trainer.cancel()
        assert world.counted[-1] == "done" and len(world.counted) <= 3
        assert len(delays) == 1 and delays[0] <= 3 * WORK + POLL_INTERVAL_S

    play(script)


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_copy_that_hangs_delays_one_update_for_a_bounded_time(is_lost: bool) -> None:
    async def script(world: World) -> None:
        world.start(0)
        world.start(1, serving=False)
        trainer = asyncio.ensure_future(train(world, delays := []))
        world.loop.call_later(1.1 * WORK, world.silent.add, 1)
        if is_lost:
            world.loop.call_later(5 * WORK, world.lose, 1)
        assert (await world.bring(1))[1] is not None
        await asyncio.sleep(10 * WORK)
        trainer.cancel()
        assert delays == [pytest.approx(4 * WORK if is_lost else TIMEOUT / 2, abs=WORK / 2)]

    play(script)


@pytest.mark.parametrize("who", [0, 1])
def test_wait_for_a_silent_group_is_bounded(who: int) -> None:
    async def script(world: World) -> None:
        world.start(0)
        world.start(1, serving=False)
        world.silent.add(who)
        began = world.loop.time()
        content, reason = await world.bring(1)
        assert content == "" and f"worker group {who} did not reply" in str(reason)
        assert world.loop.time() - began <= TIMEOUT + REPLY_GRACE_S + WORK

    play(script)


def test_target_gets_the_remaining_timeout() -> None:
    async def script(world: World) -> None:
        world.start(0)
        world.start(1, serving=False)
        limits: list[float] = []

        def hook(group: int, request: Any) -> None:
            if isinstance(request, FetchWeightsReq):
                limits.append(request.timeout)
            else:
                # The ranks of a donor may take a while to agree.
                world.silent.add(0)
                world.loop.call_later(20, answer, request.ticket)

        def answer(ticket: str) -> None:
            world.silent.clear()
            world._offers[ticket] = 0, world.weights[0]
            world._answer(world.channels[0], ServeWeightsReqOutput(ticket=ticket, success=True, endpoints=["there"]))

        world.hook = hook
        assert (await world.bring(1))[1] is None
        assert limits == [pytest.approx(TIMEOUT - 20)]

    play(script)


def test_reply_of_another_transfer_is_ignored() -> None:
    async def script(world: World) -> None:
        world.start(0)
        world.start(1, serving=False)
        stale = FetchWeightsReqOutput(ticket="of another one", success=True, bytes=1)
        world.at(FetchWeightsReq, lambda: world.transfers.answer((1, 1), stale))
        began = world.loop.time()
        assert (await world.bring(1))[1] is None
        assert world.loop.time() - began >= WORK
        assert world.transfers.answer((0, 1), stale) and world.transfers.answer((7, 1), stale)
        assert not world.transfers.answer((0, 1), object())

    play(script)


def test_transfer_stops_once_the_weights_are_on_disk() -> None:
    async def script(world: World) -> None:
        world.start(0)
        world.start(1, serving=False)

        def from_disk() -> None:
            world.lose(0)
            world.changes.record(UpdateWeightFromDiskReqInput(model_path="there"))

        world.at(FetchWeightsReq, from_disk)
        assert await world.bring(1) == ("", None)

    play(script)
