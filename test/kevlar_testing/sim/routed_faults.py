"""Seeded traffic and faults for our router in front of siblings (`routed_pods`), and what must hold in each run."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from kevlar_testing.sim.routed_pods import Client, RoutedFleet, play_routed
from kevlar_testing.sim.siblings_fleet import Fleet, Result, play_fleet
from kevlar_testing.sim.siblings_pod import Pod
from kevlar_testing.sim.siblings_replica import is_lent
from kevlar_testing.sim.siblings_scenarios import POISONS
from sglang_kevlar.config.plan import KevlarArgs

PODS = 6
RESTART_S = 20.0
#: The faults begin after so much traffic, and come within the second time.
CALM_S, FAULTS_S = 5.0, 20.0
#: shares of the fleet's capacity; with the first, the survivors have room for everything
LOAD, OVERLOAD = 0.3, 1.1

Story = Callable[[Fleet], Awaitable[None]]


def _lose_pod(pod: Pod) -> None:
    pod.exit(is_silent=pod.fleet.random.random() < 0.5)
    pod.fleet.add_pod()


def _crash(pod: Pod) -> None:
    pod.crash(0)


def _hang(pod: Pod) -> None:
    pod.stall(pod.fleet.random.choice([4, RESTART_S]))


def _stop(pod: Pod) -> None:
    pod.fleet.spawn(pod.terminate())


def _strike(fleet: Fleet, count: int, *faults: Callable[[Pod], None]) -> None:
    """At random times, one of ``faults`` happens to each of ``count`` pods."""

    def happen(pod: Pod, fault: Callable[[Pod], None]) -> None:
        if not pod.is_gone:
            fleet.on_fault(pod)
            fault(pod)

    for pod in fleet.random.sample(fleet.pods, count):
        fleet.loop.call_later(CALM_S + fleet.random.uniform(0, FAULTS_S), happen, pod, fleet.random.choice(faults))


async def _traffic(fleet: Fleet, load: float = LOAD) -> None:
    await fleet.arrive(load, CALM_S + FAULTS_S + CALM_S)


def _send_poison(fleet: Fleet) -> None:
    def send() -> None:
        turn, index = divmod(fleet.seed, len(POISONS))
        request = fleet.send_poison(POISONS[index], is_stream=turn % 3 != 1)
        fleet.loop.call_later(3 * RESTART_S, fleet.leave, request)

    fleet.loop.call_later(CALM_S + fleet.random.uniform(0, FAULTS_S / 2), send)


async def kills(fleet: Fleet) -> None:
    _strike(fleet, 2, Pod.kill_rank, _crash, _lose_pod)
    await _traffic(fleet)


async def hangs(fleet: Fleet) -> None:
    _strike(fleet, 2, _hang)
    await _traffic(fleet)


async def poison(fleet: Fleet) -> None:
    _send_poison(fleet)
    await _traffic(fleet, fleet.random.choice([LOAD, 0.6]))


async def rollout(fleet: Fleet) -> None:
    """Half of the pods are replaced, and one rank is killed."""
    _strike(fleet, 1, Pod.kill_rank)
    _strike(fleet, PODS // 2, _stop)
    fleet.start_s = CALM_S
    for _ in range(PODS // 2):
        fleet.loop.call_later(1, fleet.add_pod)
    await _traffic(fleet)


async def overload(fleet: Fleet) -> None:
    _strike(fleet, 2, Pod.kill_rank, _crash, _lose_pod, _hang, _stop)
    await _traffic(fleet, OVERLOAD)


async def everything(fleet: Fleet) -> None:
    _send_poison(fleet)
    _strike(fleet, 3, Pod.kill_rank, _crash, _lose_pod, _hang, _stop)
    await _traffic(fleet, fleet.random.uniform(LOAD, OVERLOAD))


STORIES = kills, hangs, poison, rollout, overload, everything


def _faults_met(fleet: Fleet, client: Client) -> int:
    pods = {*client.sent_to, *client.runs.values()}
    later = sum(pod in pods and client.sent_at <= at <= client.progressed_at for at, pod in fleet.faults)
    return client.faulty_pods + later


def _count_moves(client: Client) -> int:
    """Without returns to the replica that has had this attempt: from a lender with a queue, or after a trial."""
    places = {job if is_lent(job) else job.message.rid.partition("~")[0] for job in client.runs}
    return len(places) - 1


def _check_moves(routed: RoutedFleet, moves_per_fault: int) -> None:
    for number, client in enumerate(routed.clients):
        if client.is_stream and not client.victims:
            moves = _count_moves(client)
            faults = _faults_met(routed.fleet, client)
            assert moves <= moves_per_fault * faults, f"stream {number} has moved {moves} times for {faults} faults"


def _check_poison(routed: RoutedFleet) -> None:
    for client in routed.clients:
        # A second fault of one of its pods may end its quarantine, or hide its first failure.
        own_faults = len(client.victims)
        has_second_fault = sum(pod in (*client.victims, *client.sent_to) for _, pod in routed.fleet.faults) > own_faults
        victims = len({*client.victims})
        assert victims <= (3 if has_second_fault else 2), f"poison has taken down {victims} pods"


def _failed(result: Result) -> dict[int, str]:
    return {number: each.error for number, each in enumerate(result.clients) if each.error}


def simulate(story: Story, seed: int) -> None:
    async def tell(fleet: Fleet) -> None:
        fleet.restart_s = fleet.start_s = RESTART_S
        await story(fleet)

    async def with_router(routed: RoutedFleet) -> None:
        await tell(routed.fleet)
        await routed.finish()
        if routed.fleet.has_siblings:
            _check_poison(routed)
            # A lender that has a queue of its own hands its loans back.
            _check_moves(routed, moves_per_fault=1 if story in (kills, hangs, rollout) else 2)

    async def without_router(fleet: Fleet) -> None:
        await fleet.start(PODS)
        await tell(fleet)

    policy = KevlarArgs().policy
    if not (failed := _failed(play_routed(with_router, PODS, seed, policy=policy))):
        return
    alone = {
        "the router": play_fleet(without_router, seed),
        "siblings": play_routed(with_router, PODS, seed, has_siblings=False, policy=policy),
    }
    for layer, result in alone.items():
        survivors = {number: failed[number] for number in failed.keys() - _failed(result)}
        assert not survivors, f"requests fail that survive without {layer}: {survivors}"
