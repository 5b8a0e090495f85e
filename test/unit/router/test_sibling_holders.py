"""Where the requests of a pod with siblings go, once it has stopped serving. Each pod's holder is the next one."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

import pytest

from kevlar_testing.fakes.actor_world import World, play
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.placement import Cause, Demand
from sglang_kevlar.core.prefix_index import BLOCK
from sglang_kevlar.pod_protocol.sibling_report import SiblingReport
from sglang_kevlar.router.workers import sibling_holders
from sglang_kevlar.router.workers.sibling_holders import SiblingHolders

pytestmark = pytest.mark.gate

POOL_TOKENS, CONTEXT_TOKENS = 200_000, 4096
LOST, HOLDER = 1, 2


def turn(conversation: int, number: int = 0) -> Demand:
    blocks = [(conversation + 1) * 1_000_003 + block for block in range(CONTEXT_TOKENS // BLOCK + number)]
    return Demand(Cause.ARRIVAL, BLOCK * len(blocks), 100, blocks)


class Fleet(World):
    async def begin(self, places: int) -> None:
        self.router = self.actor.groups.router
        self.actor.hooks[:] = [SiblingHolders(self.actor.groups)]
        await self.ready(*range(len(self.known)), capacity=POOL_TOKENS, places=places)
        for pod in range(len(self.known)):
            self.report(pod, (pod + 1) % len(self.known))
        await self.settle()

    def report(self, pod: int, holder: int) -> None:
        server, held_by = (f"pod {each}, launch {self.known[each].epoch}" for each in (pod, holder))
        self.known[pod].lifecycle.sibling = SiblingReport(server, held_by, promotion_token_s=1e-6)

    async def settle(self) -> None:
        self.actor.route()
        await asyncio.sleep(0.3)

    def share_with_another_router(self) -> None:
        self.router.traffic.foreign_requests.value = self.router.traffic.own_requests.value
        self.router.sample_requests = lambda: None

    def choose(self, demand: Demand) -> int:
        return self.router.choose(demand, self.router.groups.values())

    def serve(self, demand: Demand, pod: int | None = None) -> int:
        """A request that ends before the next one comes."""
        pod = self.choose(demand) if pod is None else pod
        self.router.started(pod, demand, self.actor.groups.shadow_holder(pod))
        self.router.finished(pod, self.known[pod].epoch, demand.tokens)
        return pod

    def occupy(self, pod: int, requests: int) -> None:
        for _ in range(requests):
            self.router.load_of(pod).add(CONTEXT_TOKENS, None)

    async def stop_serving(self, pod: int, how: str = "killed") -> None:
        if how == "frozen":
            self.suspect(pod)
        if how in ("drained", "removed"):
            self.drain(pod)
            await self.settle()
        if how in ("killed", "removed"):
            self.lose(pod)
        await self.settle()

    async def lose_a_shared_conversation(self) -> Demand:
        """Returns its next turn, which the routers' hash would send to another pod than the holder."""
        self.share_with_another_router()
        conversation = next(each for each in range(100) if self.choose(turn(each)) == 3)
        self.serve(turn(conversation), LOST)
        await self.stop_serving(LOST)
        return turn(conversation, 1)


def in_fleet(script: Callable[[Fleet], Awaitable[None]], pods: int = 4, places: int = 0, **flags: float) -> None:
    async def run(fleet: Fleet) -> None:
        await fleet.begin(places)
        await script(fleet)

    play(run, KevlarArgs(worker_groups=pods, **flags), Fleet)


@pytest.mark.parametrize("pods", [4, 30])
@pytest.mark.parametrize("how", ["killed", "frozen", "drained", "removed"])
@pytest.mark.parametrize("routers", [1, 2])
def test_next_turns_go_to_the_holder_although_it_is_busier(pods, how, routers):
    async def script(fleet: Fleet) -> None:
        for conversation in range(10):
            fleet.serve(turn(conversation), LOST)
        if routers == 2:
            fleet.share_with_another_router()
        await fleet.stop_serving(LOST, how)
        fleet.occupy(HOLDER, 6)
        for number in (1, 2):
            assert {fleet.serve(turn(conversation, number)) for conversation in range(10)} == {HOLDER}

    in_fleet(script, pods)


@pytest.mark.parametrize("pods", [4, 30])
def test_requests_go_to_the_holder_until_it_is_full(pods):
    async def script(fleet: Fleet) -> None:
        fleet.occupy(HOLDER, 5)
        for number in range(8):
            fleet.drain(*{*range(pods)} - {LOST})
            await fleet.settle()
            fleet.submit(str(number), CONTEXT_TOKENS + number)
        fleet.drain()
        await fleet.settle()
        await fleet.stop_serving(LOST)
        on_holder = [number for number in range(8) if fleet.attempt(str(number)).group == HOLDER]
        assert on_holder == [5, 6, 7]
        assert fleet.choose(turn(0)._replace(blocks=fleet.actor.dispatcher.in_flight["0"].blocks)) != HOLDER

    in_fleet(script, pods, places=8)


@pytest.mark.parametrize(("places", "half"), [(0, 24), (16, 8)], ids=["of its pool", "of its places"])
def test_one_of_two_routers_fills_half_of_the_holder(places, half):
    async def script(fleet: Fleet) -> None:
        stream = (await fleet.lose_a_shared_conversation())._replace(cause=Cause.FAILOVER, kv_holder=HOLDER)
        fleet.occupy(HOLDER, half - 1)
        assert fleet.choose(stream) == HOLDER
        fleet.occupy(HOLDER, 1)
        assert fleet.choose(stream) != HOLDER

    in_fleet(script, places=places)


def test_a_busy_holder_gives_a_shared_conversation_to_its_home_as_soon_as_with_one_router():
    turns_on_holder = []

    async def script(fleet: Fleet, routers: int) -> None:
        next_turn = await fleet.lose_a_shared_conversation()
        if routers == 1:
            fleet.router.traffic.foreign_requests.value = 0
        fleet.occupy(HOLDER, 6)
        turns = 0
        while turns < 200 and fleet.serve(next_turn) == HOLDER:
            turns += 1
            await asyncio.sleep(1)
        turns_on_holder.append(turns)

    for routers in (1, 2):
        in_fleet(partial(script, routers=routers))
    assert 0 < turns_on_holder[1] <= turns_on_holder[0] < 200


def test_an_idle_holder_has_room_for_a_context_of_most_of_its_pool():
    async def script(fleet: Fleet) -> None:
        next_turn = await fleet.lose_a_shared_conversation()
        assert fleet.choose(next_turn._replace(context_tokens=POOL_TOKENS * 3 // 4)) == HOLDER

    in_fleet(script)


@pytest.mark.parametrize("is_kv_full", [False, True])
def test_a_queue_at_the_holder_sends_a_turn_elsewhere_only_if_its_pool_is_full(is_kv_full):
    async def script(fleet: Fleet) -> None:
        next_turn = await fleet.lose_a_shared_conversation()
        holder = fleet.known[HOLDER].lifecycle
        holder.queue_length, holder.is_kv_full = 1, is_kv_full
        assert (fleet.choose(next_turn) != HOLDER) == is_kv_full

    in_fleet(script)


def test_next_turns_go_to_the_holder_under_the_thresholds_of_sglang_router():
    async def script(fleet: Fleet) -> None:
        fleet.serve(turn(0), LOST)
        await fleet.stop_serving(LOST)
        fleet.occupy(HOLDER, 6)
        assert fleet.choose(turn(0, 1)) == HOLDER

    in_fleet(script, cache_threshold=0.3)


def test_after_two_losses_an_unseen_conversation_goes_to_the_holder_of_its_first_home():
    async def script(fleet: Fleet) -> None:
        fleet.share_with_another_router()
        homes = [fleet.choose(turn(conversation)) for conversation in range(100)]
        holders = {0: 1, 2: 3}
        for pod in holders:
            await fleet.stop_serving(pod)
        expected = [holders.get(home, home) for home in homes]
        assert [fleet.choose(turn(conversation, 1)) for conversation in range(100)] == expected

    in_fleet(script)


def test_a_conversation_that_only_another_router_has_seen_goes_to_the_holder_of_its_home():
    async def script(fleet: Fleet) -> None:
        fleet.share_with_another_router()
        homes = [fleet.choose(turn(conversation)) for conversation in range(100)]
        assert min(Counter(homes).values()) > 10
        await fleet.stop_serving(LOST)
        expected = [HOLDER if home == LOST else home for home in homes]
        assert [fleet.choose(turn(conversation, 1)) for conversation in range(100)] == expected
        await fleet.ready(LOST, epoch=2, capacity=POOL_TOKENS)
        assert [fleet.choose(turn(conversation, 1)) for conversation in range(100)] == homes

    in_fleet(script)


@pytest.mark.parametrize("has_recovered", [False, True])
def test_no_conversation_drifts_to_the_holder_of_a_pod_that_serves(has_recovered):
    async def script(fleet: Fleet) -> None:
        fleet.serve(turn(0), LOST)
        if has_recovered:
            await fleet.stop_serving(LOST, "frozen")
            fleet.trust(LOST)
            await fleet.settle()
        fleet.occupy(LOST, 2)
        assert fleet.serve(turn(0, 1)) == LOST

    in_fleet(script)


def test_a_new_holder_has_the_conversations_from_before_the_change():
    async def script(fleet: Fleet) -> None:
        fleet.serve(turn(0), LOST)
        fleet.report(LOST, holder=3)
        fleet.occupy(3, 2)
        await fleet.stop_serving(LOST)
        assert fleet.choose(turn(0, 1)) == 3

    in_fleet(script)


@pytest.mark.parametrize("routers", [1, 2])
def test_conversations_follow_their_kv_through_two_losses_and_the_closed_ring(routers):
    async def script(fleet: Fleet) -> None:
        fleet.serve(turn(0), 0)
        fleet.serve(turn(1), LOST)
        if routers == 2:
            fleet.share_with_another_router()
        await fleet.stop_serving(LOST)
        fleet.report(0, HOLDER)
        assert fleet.serve(turn(1, 1)) == HOLDER
        fleet.occupy(3, 2)
        await fleet.stop_serving(HOLDER)
        assert fleet.serve(turn(1, 2)) == 3
        fleet.report(0, 3)
        await fleet.stop_serving(0)
        assert fleet.serve(turn(0, 1)) == 3

    in_fleet(script, pods=30)


def test_another_server_at_the_holders_address_is_no_holder():
    async def script(fleet: Fleet) -> None:
        fleet.serve(turn(0), LOST)
        await fleet.stop_serving(HOLDER)
        await fleet.ready(HOLDER, epoch=2, capacity=POOL_TOKENS)
        fleet.report(HOLDER, 3)
        fleet.occupy(HOLDER, 2)
        await fleet.stop_serving(LOST, "frozen")
        assert fleet.actor.groups.shadow_holder(LOST) is None
        assert fleet.choose(turn(0, 1)) != HOLDER

    in_fleet(script)


def test_orphaned_kv_is_forgotten_when_new_prompts_have_filled_the_store():
    async def script(fleet: Fleet) -> None:
        fleet.serve(turn(0), LOST)
        await fleet.stop_serving(LOST)
        fleet.occupy(HOLDER, 2)
        per_pool = POOL_TOKENS // CONTEXT_TOKENS
        for first, is_remembered in ((1, True), (1000, False)):
            for conversation in range(first, first + 2 * per_pool):
                fleet.serve(turn(conversation))
            await fleet.settle()
            assert (fleet.choose(turn(0, 1)) == HOLDER) == is_remembered

    in_fleet(script)


def test_only_the_latest_lost_pods_are_remembered(monkeypatch):
    monkeypatch.setattr(sibling_holders, "MAX_ORPHANS", 2)

    async def script(fleet: Fleet) -> None:
        for pod in range(3):
            fleet.report(pod, holder=3)
            await fleet.stop_serving(pod)
        assert len(fleet.router.load_of(3).orphans) == 2

    in_fleet(script)
