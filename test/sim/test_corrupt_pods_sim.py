"""Pods whose only replica fails its audits, among siblings and behind our router."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from kevlar_testing.sim.routed_pods import RoutedFleet, play_routed
from kevlar_testing.sim.siblings_fleet import Fleet, play_fleet
from kevlar_testing.sim.siblings_pod import Pod
from sglang_kevlar.integrity.wrong_answers import mark_group
from sglang_kevlar.siblings.borrower import Borrower

pytestmark = pytest.mark.gate

#: in which a pod finds a peer, and its router learns of a finding
REACTION_S = 3.0
#: `ControllersWorld.corrupt_for` of a fault that no restart cures
FOR_GOOD = 99


async def corrupt(pods: list[Pod], starts: int) -> None:
    """Returns when audits have found that."""
    await asyncio.gather(*(pod.controllers.auditor.audit_now() for pod in pods[0].fleet.pods))
    for pod in pods:
        pod.corrupt_for[0] = starts
    await asyncio.gather(*(pod.controllers.auditor.audit_now() for pod in pods))


def is_lending(pod: Pod) -> bool:
    return any(client.replica is not None for client in pod.siblings.lender.clients)


def restarts(fleet: Fleet) -> list[int]:
    return [len(pod.audit_restarts[0]) for pod in fleet.pods]


async def keep(seconds: int, holds: Callable[[], bool]) -> None:
    for _ in range(2 * seconds):
        assert holds()
        await asyncio.sleep(0.5)


def test_a_corrupt_pod_is_drained_and_restarted_beside_a_passing_sibling() -> None:
    async def scenario(fleet: Fleet) -> None:
        bad, *_ = await fleet.start(3)
        fleet.send(fleet.new_request(100, 32), bad)
        await corrupt([bad], starts=1)
        await asyncio.sleep(REACTION_S)
        assert restarts(fleet) == [1, 0, 0]
        await fleet.until(lambda: bad.is_ready and is_lending(bad), "it returns", 2 * fleet.restart_s)
        await asyncio.sleep(10)
        clients = (client for pod in fleet.pods for client in pod.siblings.lender.clients)
        assert not any(client.need.needs_peer for client in clients), "a peer stays reserved"

    result = play_fleet(scenario)
    assert not result.failed and result.coverage["lent"]


@pytest.mark.parametrize(("size", "failing", "out"), [(4, 2, 2), (5, 4, 1), (3, 3, 0)])
def test_each_pod_that_is_out_has_a_passing_sibling_of_its_own(size: int, failing: int, out: int) -> None:
    async def scenario(fleet: Fleet) -> None:
        fleet.restart_s = 10.0
        pods = await fleet.start(size)
        await corrupt(pods[:failing], FOR_GOOD)

        def count_out() -> int:
            return sum(not pod.is_ready for pod in pods)

        await keep(25, lambda: count_out() <= out and not any(map(is_lending, pods[:failing])))
        assert count_out() == sum(restarts(fleet)) == out
        for pod in pods:
            pod.exit()

    play_fleet(scenario)


@pytest.mark.parametrize("first", [0, 1])
def test_a_peer_that_returns_goes_to_the_pod_that_is_restarting(first: int) -> None:
    async def scenario(fleet: Fleet) -> None:
        fleet.restart_s = 60.0
        *failing, peer = await fleet.start(3)
        await corrupt([failing[first]], starts=1)
        await asyncio.sleep(2 * REACTION_S)
        waiting = failing[1 - first]
        waiting.corrupt_for[0] = 1
        await waiting.controllers.auditor.audit_now()
        await fleet.until(lambda: any(client.is_peer for client in peer.siblings.lender.clients), "a peer", 10)
        mark_group(peer.actor, 0, "it has failed one audit")
        await asyncio.sleep(2 * REACTION_S)
        mark_group(peer.actor, 0, "")
        await keep(10, lambda: waiting.is_ready and sum(restarts(fleet)) == 1)
        for pod in fleet.pods:
            pod.exit()

    play_fleet(scenario)


def test_a_sibling_with_the_same_fault_is_no_peer_although_it_has_not_noticed_yet() -> None:
    async def scenario(fleet: Fleet) -> None:
        first, second = await fleet.start(2)
        await corrupt([first], FOR_GOOD)
        second.corrupt_for[0] = FOR_GOOD
        await keep(15, lambda: first.is_ready and second.is_ready)
        assert "corruption" in second.known[0].marks

    play_fleet(scenario)


def test_a_corrupt_pod_serves_again_when_its_last_peer_has_gone() -> None:
    async def scenario(fleet: Fleet) -> None:
        fleet.restart_s = 5.0
        bad, peer = await fleet.start(2)
        await corrupt([bad], FOR_GOOD)
        await asyncio.sleep(15)
        assert not bad.is_ready
        peer.exit()
        await fleet.until(lambda: bad.is_ready, "it serves again", 10)

    play_fleet(scenario)


def test_a_request_that_leaves_a_corrupt_lender_is_marked() -> None:
    async def scenario(fleet: Fleet) -> None:
        borrower, lender = await fleet.start(2)
        await lender.controllers.auditor.audit_now()
        fleet.send(fleet.new_request(60, 32), borrower)
        await asyncio.sleep(2)
        borrower.kill_rank()
        await fleet.until(lambda: fleet.loans, "the loan")
        (request,) = borrower.actor.dispatcher.in_flight.values()
        lender.corrupt_for[0] = 1
        await lender.controllers.auditor.audit_now()
        await asyncio.sleep(1)
        assert request.entry.attempt is None and "corruption" in request.entry.marks

    assert not play_fleet(scenario).failed


def test_with_on_corruption_report_a_corrupt_pod_only_marks_its_responses() -> None:
    async def scenario(fleet: Fleet) -> None:
        fleet.on_corruption = "report"
        bad, _ = await fleet.start(2)
        await corrupt([bad], FOR_GOOD)
        await keep(15, lambda: bad.is_ready and is_lending(bad))
        assert "corruption" in bad.known[0].marks
        assert not bad.controllers.memory.load_reports()[0].keeps_failing, "a router would drain it"

    play_fleet(scenario)


# ---- behind our router


async def pods_in_use(routed: RoutedFleet) -> list[int]:
    """The positions of the pods to which the router sends requests."""
    clients = [routed.ask(2) for _ in range(2 * len(routed.fleet.pods))]
    await routed.finish()
    assert all(client.is_right for client in clients)
    return sorted({routed.fleet.pods.index(pod) for client in clients for pod in client.sent_to})


def test_the_router_avoids_a_corrupt_pod_that_has_no_peer_until_it_passes(monkeypatch) -> None:
    monkeypatch.setattr(Borrower, "ask_for_peer", lambda _: False)

    async def scenario(routed: RoutedFleet) -> None:
        bad = routed.fleet.pods[0]
        await corrupt([bad], FOR_GOOD)
        await asyncio.sleep(REACTION_S)
        assert bad.is_ready and await pods_in_use(routed) == [1]
        bad.corrupt_for[0] = 0
        await asyncio.sleep(40)
        assert await pods_in_use(routed) == [0, 1]

    play_routed(scenario, pods=2)


def test_the_router_prefers_other_pods_from_the_first_failed_audit_on() -> None:
    async def scenario(routed: RoutedFleet) -> None:
        doubtful = routed.fleet.pods[0]
        mark_group(doubtful.actor, 0, "it has failed one audit")
        await asyncio.sleep(REACTION_S)
        assert await pods_in_use(routed) == [1] and not routed.router.workers[0].drains
        mark_group(doubtful.actor, 0, "")
        await asyncio.sleep(REACTION_S)
        assert await pods_in_use(routed) == [0, 1]

    play_routed(scenario, pods=2)


def test_the_router_and_the_pods_together_take_out_no_more_pods_than_pass() -> None:
    async def scenario(routed: RoutedFleet) -> None:
        pods = routed.fleet.pods
        await corrupt(pods[:3], FOR_GOOD)
        await asyncio.sleep(15)
        in_use = await pods_in_use(routed)
        assert len(in_use) == 3 and 3 in in_use
        for pod in pods:
            pod.exit()

    play_routed(scenario, pods=4)


def test_a_fleet_without_faults_has_no_drain_restart_or_refusal() -> None:
    async def scenario(routed: RoutedFleet) -> None:
        pods = routed.fleet.pods
        for pod in pods:
            pod.rounding = 1e-5
        for _ in range(4):
            assert await pods_in_use(routed) == [0, 1, 2]
            await asyncio.gather(*(pod.controllers.auditor.audit_now() for pod in pods))
            await keep(5, lambda: all(pod.is_ready and is_lending(pod) for pod in pods))
        assert [pod.known[0].epoch for pod in pods] == [1, 1, 1]
        assert not routed.fleet.coverage["lent"]

    play_routed(scenario, pods=3)
