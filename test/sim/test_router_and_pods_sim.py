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
    pytest.param(Poison("hangs", from_length=None), 3, id="hangs its prefill", marks=slow),
    pytest.param(Poison("hangs"), 3, id="hangs a decode step", marks=slow),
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
