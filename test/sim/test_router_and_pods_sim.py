"""Our router in front of siblings, both with their real controllers (`routed_pods`)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.fakes.relay_world import eventually, tokens_of
from kevlar_testing.sim import routed_faults
from kevlar_testing.sim.controllers_replica import Poison
from kevlar_testing.sim.routed_pods import Client, RoutedFleet, play_routed
from kevlar_testing.sim.seeds import assert_bug_is_detected
from kevlar_testing.sim.siblings_pod import Pod
from sglang_kevlar.core import rebalance
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.pod_protocol.request_report import ATTEMPT_HEADER, FrontendRequests
from sglang_kevlar.router.workers import pod_requests
from sglang_kevlar.siblings.borrower import Borrower

pytestmark = pytest.mark.gate
slow = pytest.mark.slow

IN_PREFILL = Poison("aborts", from_length=None)
HANGS_PREFILL = Poison("hangs", from_length=None)
SOON = Poison("aborts")
LATE = Poison("aborts", survives=40)
POISONS = [
    pytest.param(IN_PREFILL, id="aborts its prefill"),
    pytest.param(SOON, id="aborts a decode step", marks=slow),
    pytest.param(LATE, id="aborts long after each resume", marks=slow),
    pytest.param(Poison("raises", from_length=None), id="raises", marks=slow),
    pytest.param(HANGS_PREFILL, id="hangs its prefill", marks=slow),
    pytest.param(Poison("hangs"), id="hangs a decode step", marks=slow),
]
streamed_or_not = pytest.mark.parametrize(
    "is_stream", [pytest.param(True, id="streamed"), pytest.param(False, id="whole", marks=slow)]
)


# ---- seeded faults


@pytest.mark.parametrize(("story", "seed"), [("kills", 0), ("hangs", 0), ("poison", 3), ("rollout", 0)])
def test_router_and_siblings_together_are_no_worse_than_either(story: str, seed: int) -> None:
    routed_faults.simulate(getattr(routed_faults, story), seed)


@slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("story", routed_faults.STORIES, ids=lambda story: story.__name__)
def test_router_and_siblings_together_are_no_worse_with_further_seeds(story: routed_faults.Story) -> None:
    for seed in range(36):
        print(f"seed {seed}")
        routed_faults.simulate(story, seed)


def never_resuming(self: pod_requests.PodRequests, report: Any, requests: list[InFlight], *_: Any) -> None:
    for request in requests:
        request.refusal_to_move = Failure(500, "given up", "poison")


#: each with the story and a seed that notice it, and what they say
BROKEN = {
    "the router takes loans away": ((InFlight, "is_kept_by_pod", False), routed_faults.kills, 0, "has moved 2 times"),
    "the router guesses who waits": ((rebalance, "_makes_offers", lambda _: False), routed_faults.poison, 3, "poison"),
    "there is no quarantine": ((Borrower, "_suspected_of", lambda *_: []), routed_faults.poison, 1, "poison"),
    "the router gives up what a pod has named": (
        (pod_requests.PodRequests, "note", never_resuming),
        routed_faults.overload,
        0,
        "survive without",
    ),
}


@slow
@pytest.mark.parametrize("name", BROKEN)
def test_the_seeded_faults_show_a_broken_variant(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    change, story, seed, match = BROKEN[name]
    monkeypatch.setattr(*change)
    assert_bug_is_detected(partial(routed_faults.simulate, story), match, seed)


# ---- blame travels with the request


async def poison_under_load(routed: RoutedFleet, poison: Poison, is_stream: bool = True, **headers: str) -> Client:
    """Returns the poison request's client, when that has its refusal and all others have their responses."""
    innocent = [routed.ask(60, is_stream=number % 5 > 0) for number in range(2 * len(routed.fleet.pods))]
    await asyncio.sleep(3 + routed.fleet.random.random())
    client = routed.ask_poison(poison, is_stream, **headers)
    await routed.finish()
    assert all(each.is_right for each in innocent)
    assert b'"error"' in client.exchange.body
    return client


@streamed_or_not
@pytest.mark.parametrize("poison", POISONS)
def test_poison_takes_down_two_of_12_pods(poison: Poison, is_stream: bool) -> None:
    async def scenario(routed: RoutedFleet) -> None:
        assert len({*(await poison_under_load(routed, poison, is_stream)).victims}) <= 2

    play_routed(scenario, pods=12)


@slow
@streamed_or_not
@pytest.mark.parametrize("poison", [IN_PREFILL, SOON, LATE], ids=["in its prefill", "soon after a resume", "later"])
def test_poison_that_ends_whole_containers_takes_down_three_of_12_pods(poison: Poison, is_stream: bool) -> None:
    async def scenario(routed: RoutedFleet) -> None:
        routed.fleet.containers_die_whole = True
        assert len((await poison_under_load(routed, poison, is_stream)).victims) <= 3

    play_routed(scenario, pods=12)


@asynccontextmanager
async def only_pods(routed: RoutedFleet, count: int) -> AsyncIterator[None]:
    """Within the block, only the first ``count`` pods get requests."""
    others = range(count, len(routed.fleet.pods))
    for group in others:
        await routed.router.core.drain_group(group, 0)
    yield
    for group in others:
        await routed.router.core.undrain_group(group)


@slow
@pytest.mark.parametrize(
    ("poison", "pods", "victims"),
    [
        pytest.param(LATE, 8, 3, id="a pod for each suspect"),
        pytest.param(SOON, 5, 3, id="fewer pods, and short trials"),
        pytest.param(LATE, 5, 4, id="fewer pods, and no short trial"),
    ],
)
def test_streams_that_have_lost_two_pods_with_the_poison_are_told_apart(
    poison: Poison, pods: int, victims: int
) -> None:
    async def scenario(routed: RoutedFleet) -> None:
        fleet, core = routed.fleet, routed.router.core
        fleet.containers_die_whole = True
        choose = core.failover.groups.router.choose
        # As with a holder of their KV, all requests prefer the same pod.
        core.failover.groups.router.choose = lambda demand, loads: choose(demand, [*loads][:1])
        innocent = [routed.ask(250) for _ in range(5)]
        await asyncio.sleep(1)
        client = routed.ask_poison(poison)
        await routed.finish()
        assert all(each.is_right and each.sent_to[:2] == client.victims[:2] for each in innocent)
        assert len(client.victims) == victims and b"is not given to another" in client.exchange.body

    play_routed(scenario, pods=pods)


@slow
@pytest.mark.parametrize("announcement", ["drain", "shutdown"])
def test_a_stream_survives_two_sudden_losses_of_its_pod_and_any_announced_ones(announcement: str) -> None:
    async def announce(routed: RoutedFleet, pod: Pod) -> None:
        if announcement == "drain":
            await routed.router.core.drain_group(routed.fleet.pods.index(pod), 1000)
        else:
            routed.fleet.spawn(pod.terminate())
            await asyncio.sleep(2.5)

    async def scenario(routed: RoutedFleet) -> None:
        routed.router.core.failover.drainer._can_migrate = lambda _: False
        client = routed.ask(400)
        for loss, tokens in enumerate(range(40, client.tokens - 40, 60)):
            await routed.fleet.until(lambda due=tokens: len(tokens_of(client.exchange)) >= due, "the stream goes on")
            if loss >= 2:
                await announce(routed, client.sent_to[-1])
            client.sent_to[-1].exit()
        await routed.finish()
        assert client.is_right and len(client.sent_to) == 7

    play_routed(scenario, pods=8)


def test_a_pod_does_not_lend_a_suspect_from_another_pod_whatever_its_client_says(monkeypatch) -> None:
    async def scenario(routed: RoutedFleet) -> None:
        first, lenders_for = routed.fleet.pods[0].siblings._borrower, Borrower.lenders_for
        monkeypatch.setattr(
            Borrower, "lenders_for", lambda self, each: () if self is first else lenders_for(self, each)
        )
        client = routed.ask_poison(IN_PREFILL, **{ATTEMPT_HEADER.decode(): "cleared"})
        await routed.finish()
        assert len(client.sent_to) == 2 and {*client.victims} == {*client.sent_to}

    play_routed(scenario, pods=4)


def test_a_request_that_has_left_the_queue_since_the_last_report_is_not_moved() -> None:
    async def scenario(routed: RoutedFleet) -> None:
        core, fleet = routed.router.core, routed.fleet
        for group in (1, 2):
            await core.drain_group(group, 0)
        first, *_ = [routed.ask(40) for _ in range(fleet.engine.places)]
        await asyncio.sleep(1)
        client = routed.ask_poison(HANGS_PREFILL)
        await asyncio.sleep(2)
        await first.exchange.leave()
        await fleet.until(lambda: client.victims, "the request hangs its replica")
        for group in (1, 2):
            await core.undrain_group(group)
        await routed.finish()
        assert len({*client.victims}) == 2

    play_routed(scenario, pods=3)


def test_the_frontend_that_is_polled_reports_the_requests_of_the_others() -> None:
    async def scenario(routed: RoutedFleet) -> None:
        for pod in routed.fleet.pods:
            with_requests = pod.siblings.requests_for_router

            async def call_others(name: str, report: Any = with_requests) -> dict[int, FrontendRequests]:
                return {1: report()}

            pod.manager.others = SimpleNamespace(call_others=call_others)
            pod.siblings.requests_for_router = partial(FrontendRequests, {}, [])
        client = routed.ask_poison(IN_PREFILL)
        await routed.finish()
        assert len({*client.victims}) == 2

    play_routed(scenario, pods=4)


async def quarantine_poison(routed: RoutedFleet) -> Client:
    client = routed.ask_poison(IN_PREFILL)
    await asyncio.sleep(5)
    assert len(client.victims) == 2
    return client


def test_a_drain_leaves_a_quarantined_request_on_its_pod() -> None:
    async def scenario(routed: RoutedFleet) -> None:
        client = await quarantine_poison(routed)
        await routed.router.core.drain_group(routed.fleet.pods.index(client.sent_to[0]), 0)
        await routed.finish()
        assert len({*client.victims}) == 2

    play_routed(scenario, pods=3)


@slow
@pytest.mark.parametrize("cause", ["hold timeout", "shutdown"])
@pytest.mark.parametrize(("suspects", "victims"), [(1, 2), (2, 3)])
def test_only_requests_that_share_a_quarantine_leave_it_and_only_once(suspects: int, victims: int, cause: str) -> None:
    async def scenario(routed: RoutedFleet) -> None:
        fleet = routed.fleet
        fleet.restart_s = 10_000
        for pod in fleet.pods:
            pod.actor.dispatcher.waiting.queue.timeout_s = 20
        async with only_pods(routed, 1):
            for pod in fleet.pods[2:]:
                pod.siblings.lender._fits = lambda *_: False
            bystanders = [routed.ask(200) for _ in range(suspects - 1)]
            client = routed.ask_poison(SOON)
            await fleet.until(lambda: len(client.victims) == 2, "the second crash")
        await asyncio.sleep(3)
        while cause == "shutdown" and not client.exchange.task.done():
            await client.sent_to[-1].terminate()
            await asyncio.sleep(5)
        await routed.finish()
        assert len({*client.victims}) == victims and b'"error"' in client.exchange.body
        assert all(len(each.sent_to) == 2 for each in bystanders)

    play_routed(scenario, pods=6)


def test_the_streams_beside_a_prefill_that_has_crashed_two_pods_do_not_wait_for_a_restart() -> None:
    async def scenario(routed: RoutedFleet) -> None:
        core = routed.router.core
        await core.drain_group(1, 0)
        await core.drain_group(2, 0)
        streams = [routed.ask(60) for _ in range(4)]
        await asyncio.sleep(3)
        routed.fleet.pods[2].siblings.lender._fits = lambda *_: False
        client = routed.ask_poison(IN_PREFILL)
        await routed.fleet.until(lambda: len(client.victims) == 2, "the second crash")
        await core.undrain_group(2)
        await asyncio.sleep(routed.fleet.restart_s * 0.75)
        assert len(client.victims) == 2 and all(each.is_right and len(each.runs) == 3 for each in streams)
        await client.exchange.leave()

    play_routed(scenario, pods=3)


@slow
def test_an_innocent_stream_moves_on_after_a_crash_and_the_loss_of_its_lender() -> None:
    async def scenario(routed: RoutedFleet) -> None:
        client = routed.ask(60)
        await asyncio.sleep(2)
        client.sent_to[0].crash(0)
        await asyncio.sleep(3)
        [*client.runs.values()][-1].exit()
        await client.exchange.end(timeout=routed.fleet.restart_s * 0.75)
        assert client.is_right

    play_routed(scenario, pods=4)


@slow
@pytest.mark.parametrize("last_fault", [Pod.kill_rank, lambda pod: pod.crash(0)], ids=["a kill", "a crash"])
def test_an_innocent_stream_moves_on_through_two_reclaimed_nodes_and(last_fault: Any) -> None:
    async def scenario(routed: RoutedFleet) -> None:
        client, *others = [routed.ask(60) for _ in range(12)]
        for fault in (Pod.exit, Pod.exit, last_fault):
            await asyncio.sleep(2.5)
            fault(client.sent_to[-1])
        await client.exchange.end(timeout=routed.fleet.restart_s * 0.75)
        await routed.finish()
        assert all(each.is_right for each in (client, *others))

    play_routed(scenario, pods=6)


# ---- the nearest layer that is alive owns a fault


async def kill_a_busy_rank(routed: RoutedFleet, requests: int, is_stream: bool = True) -> list[Client]:
    """Returns the clients of the pod whose rank it was."""
    pod, clients = routed.fleet.pods[0], [routed.ask(60, is_stream) for _ in range(requests)]
    await asyncio.sleep(3)
    pod.kill_rank()
    return [each for each in clients if each.sent_to == [pod]]


@streamed_or_not
def test_the_router_leaves_alone_what_the_siblings_of_a_dead_rank_run(is_stream: bool) -> None:
    async def scenario(routed: RoutedFleet) -> None:
        hit = await kill_a_busy_rank(routed, 9, is_stream)
        await asyncio.sleep(2)
        later = [routed.ask(8) for _ in range(3)]
        await routed.finish()
        assert len(routed.fleet.loans) == len(hit) == 3
        assert all(each.is_right and len(each.sent_to) == 1 for each in routed.clients)
        assert all(each.sent_to != hit[0].sent_to for each in later)

    play_routed(scenario, pods=3)


def test_the_router_leaves_alone_what_a_stalled_pod_has_lent_since_its_last_report(monkeypatch) -> None:
    async def scenario(routed: RoutedFleet) -> None:
        client = routed.ask(60)
        await asyncio.sleep(2)
        pod = client.sent_to[0]
        seen = routed.router.workers[routed.fleet.pods.index(pod)].lifecycle
        with monkeypatch.context() as without_lenders:
            without_lenders.setattr(Borrower, "lenders_for", lambda *_: ())
            pod.stall(20)
            await eventually(lambda: not seen.sibling.is_healthy)
        await pod.actor.drainer.poll()
        await routed.finish()
        assert client.is_right and client.sent_to == [pod]

    play_routed(scenario, pods=3)


@slow
def test_the_router_moves_only_what_no_sibling_has_a_place_for() -> None:
    async def scenario(routed: RoutedFleet) -> None:
        hit = await kill_a_busy_rank(routed, 21)
        await asyncio.sleep(2.5)
        assert sorted(len(each.sent_to) for each in hit) == [1] * 2 + [2] * 5
        await routed.finish()  # the lenders now have queues, and so hand their loans back
        assert all(each.is_right and len(each.sent_to) <= 2 for each in routed.clients)

    play_routed(scenario, pods=3)


@slow
@pytest.mark.parametrize("lost", ["the borrower", "the lender", "the lender's rank", "the lender's progress"])
def test_a_lent_stream_does_not_wait_for_a_restart_after_a_second_fault(lost: str) -> None:
    async def scenario(routed: RoutedFleet) -> None:
        fleet = routed.fleet
        (client,) = await kill_a_busy_rank(routed, 1)
        await asyncio.sleep(4)
        (lender,) = (pod for pod in fleet.pods if pod.replica is not None and pod.replica.running)
        faults = {
            "the borrower": fleet.pods[0].exit,
            "the lender": lender.exit,
            "the lender's rank": lender.kill_rank,
            "the lender's progress": lambda: lender.stall(fleet.restart_s),
        }
        faults[lost]()
        await client.exchange.end(timeout=fleet.restart_s / 2)
        assert client.is_right

    play_routed(scenario, pods=4)
