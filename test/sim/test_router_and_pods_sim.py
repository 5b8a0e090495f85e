"""Our router in front of siblings, both with their real controllers (`routed_pods`)."""

from __future__ import annotations

import asyncio

import pytest

from kevlar_testing.sim.controllers_replica import Poison
from kevlar_testing.sim.routed_pods import Client, RoutedFleet, play_routed
from sglang_kevlar.pod_protocol.request_report import ATTEMPT_HEADER
from sglang_kevlar.siblings.borrower import Borrower

pytestmark = pytest.mark.gate
slow = pytest.mark.slow

IN_PREFILL = Poison("aborts", from_length=None)
#: each with the number of pods that it may take down
POISONS = [
    pytest.param(IN_PREFILL, 2, id="aborts its prefill"),
    pytest.param(Poison("aborts"), 2, id="aborts a decode step", marks=slow),
    pytest.param(Poison("aborts", survives=40), 2, id="aborts long after each resume", marks=slow),
    pytest.param(Poison("raises", from_length=None), 2, id="raises", marks=slow),
    # Before any report, the router may take it for a request in a queue, and move it.
    pytest.param(Poison("hangs", from_length=None), 3, id="hangs its prefill", marks=slow),
    pytest.param(Poison("hangs"), 2, id="hangs a decode step", marks=slow),
]
streamed_or_not = pytest.mark.parametrize(
    "is_stream", [pytest.param(True, id="streamed"), pytest.param(False, id="whole", marks=slow)]
)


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
@pytest.mark.parametrize(("poison", "most_pods"), POISONS)
def test_poison_keeps_its_bound_among_12_pods(poison: Poison, most_pods: int, is_stream: bool) -> None:
    async def scenario(routed: RoutedFleet) -> None:
        assert len({*(await poison_under_load(routed, poison, is_stream)).victims}) <= most_pods

    play_routed(scenario, pods=12)


@slow
@streamed_or_not
def test_poison_that_ends_whole_containers_takes_down_three_pods(is_stream: bool) -> None:
    async def scenario(routed: RoutedFleet) -> None:
        routed.fleet.containers_die_whole = True
        assert len({*(await poison_under_load(routed, IN_PREFILL, is_stream)).victims}) <= 3

    play_routed(scenario, pods=12)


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


@slow
def test_an_innocent_stream_moves_on_through_two_reclaimed_nodes_and_a_killed_rank() -> None:
    async def scenario(routed: RoutedFleet) -> None:
        client, *others = [routed.ask(60) for _ in range(12)]
        for end in ("exit", "exit", "kill_rank"):
            await asyncio.sleep(2.5)
            getattr(client.sent_to[-1], end)()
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
