"""What happens to a fleet of any size (`siblings_fleet`), and how it compares with one without siblings."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import cycle
from statistics import fmean
from typing import NamedTuple

from kevlar_testing.sim.controllers_replica import LoadFault, Poison
from kevlar_testing.sim.faulty_pods import break_pod
from kevlar_testing.sim.load_scheduler import Engine
from kevlar_testing.sim.siblings_fleet import ClientRequest, Fleet, Result, Router, play_fleet
from kevlar_testing.sim.siblings_pod import Pod
from sglang_kevlar.core.batch_sizes import BatchSize

#: The faults begin after so much traffic, and come within the second time.
CALM_S, FAULTS_S = 10.0, 20.0


def _share(pods: list[Pod], share: float) -> int:
    return math.ceil(share * len(pods))


def _strike(fleet: Fleet, pods: list[Pod], share: float, fault: Callable[[Pod], object]) -> None:
    """At random times, ``fault`` happens to this share of the pods."""
    for pod in fleet.random.sample(pods, _share(pods, share)):
        fleet.loop.call_later(CALM_S + fleet.random.uniform(0, FAULTS_S), fault, pod)


async def calm(fleet: Fleet, size: int) -> None:
    """Some pods have queues, and none fails."""
    await fleet.start(size)
    dialled = fleet.coverage["dialled"]
    await fleet.arrive(0.9, CALM_S + FAULTS_S)
    assert fleet.coverage["dialled"] == dialled, "links change while nothing fails"
    assert all(pod.known[0].epoch == 1 and not pod.known[0].drains for pod in fleet.pods), "a pod leaves service"


async def crashes(fleet: Fleet, size: int, load: float = 0.6, prompts: tuple[int, ...] = (32, 128, 320)) -> None:
    pods = await fleet.start(size)
    _strike(fleet, pods, 0.1, Pod.kill_rank)
    _strike(fleet, pods, 0.1, lambda pod: pod.crash(0))
    await fleet.arrive(load, CALM_S + FAULTS_S + fleet.restart_s / 2, prompts)


async def crashes_near_capacity(fleet: Fleet, size: int) -> None:
    """Prompts are long, and both the places and the KV pools are nearly full."""
    fleet.engine = Engine(places=8, pool_tokens=24_000)
    await crashes(fleet, size, 0.9, (128, 1000, 2000))


async def crashes_from_load(fleet: Fleet, size: int) -> None:
    """Any pod crashes in a batch of a size that ordinary traffic hardly reaches, and some get a burst."""
    fleet.engine = Engine(places=24, pool_tokens=400_000)
    pods = await fleet.start(size)
    largest = BatchSize(requests=14) if fleet.seed % 2 else BatchSize(prefill_tokens=768)
    fault = LoadFault(largest, is_out_of_memory=fleet.seed % 4 < 2)
    for pod in pods:
        pod.load_fault = fault

    def burst(pod: Pod) -> None:
        for _ in range(12):
            fleet.send(fleet.new_request(40, 128 if largest.prefill_tokens else 32), pod)

    _strike(fleet, pods, 0.05, burst)
    await fleet.arrive(0.4, CALM_S + FAULTS_S + fleet.restart_s / 2, (32, 128, 128))


async def _crashes_and_then(fleet: Fleet, size: int, share: float, fault: Callable[[Pod], object]) -> None:
    """While a fifth of the pods restart, ``fault`` happens to this share of all pods."""
    pods = await fleet.start(size)
    _strike(fleet, pods, 0.2, lambda pod: pod.is_gone or pod.kill_rank())
    _strike(fleet, pods, share, lambda pod: fleet.loop.call_later(FAULTS_S / 2, fault, pod))
    await fleet.arrive(0.5, CALM_S + FAULTS_S + fleet.restart_s / 2)


async def pauses(fleet: Fleet, size: int) -> None:
    """Frontends stop for longer than --lease, so their links are closed."""
    await _crashes_and_then(fleet, size, 0.5, lambda pod: fleet.spawn(pod.freeze_frontend(5)))


async def lost_lenders(fleet: Fleet, size: int) -> None:
    """Whole pods are lost, some with their nodes."""
    await _crashes_and_then(fleet, size, 0.1, lambda pod: pod.exit(is_silent=fleet.random.random() < 0.3))


async def long_loans(fleet: Fleet, size: int) -> None:
    """The pods that crash are nearly full of streams that outlast the restart."""
    fleet.restart_s = 30.0
    pods = await fleet.start(size)

    def fill_and_kill(pod: Pod) -> None:
        for _ in range(fleet.engine.places - 1):
            fleet.send(fleet.new_request(200, 320), pod)
        fleet.loop.call_later(5, pod.kill_rank)

    _strike(fleet, pods, 0.2, fill_and_kill)
    await fleet.arrive(0.6, CALM_S + FAULTS_S + 1.5 * fleet.restart_s)


async def _roll_out(fleet: Fleet, old: list[Pod], flags: str, is_broken: bool = False) -> None:
    """As a Deployment that surges by a quarter."""
    surge = asyncio.Semaphore(_share(old, 0.25))

    async def replace(pod: Pod) -> None:
        async with surge:
            new = fleet.add_pod(flags, is_broken)
            await fleet.until(lambda: new.is_ready, "a new pod is ready", math.inf)
            await asyncio.sleep(fleet.router.delay_s)  # minReadySeconds
            fleet.spawn(pod.terminate())

    await asyncio.gather(*map(replace, old))


async def rollout(fleet: Fleet, size: int) -> None:
    """To other flags or to the same, while ranks of old and of new pods are killed."""
    fleet.restart_s = 20.0
    old = await fleet.start(size)
    seconds = 2 * (fleet.restart_s + fleet.router.delay_s) + CALM_S
    arrivals = fleet.spawn(fleet.arrive(0.6, seconds))
    fleet.spawn(_roll_out(fleet, old, flags="new" if fleet.seed % 2 else ""))
    kills = _share(old, 0.4)
    for _ in range(kills):
        await asyncio.sleep(seconds / (kills + 1))
        pods = fleet.pods[: size + _share(old, 0.25)]
        if not (pod := fleet.random.choice(pods)).is_gone:
            pod.kill_rank()
    await arrivals


POISONS = (
    Poison("aborts", None),
    Poison("aborts", 5),
    Poison("aborts", 1, survives=40),
    Poison("hangs", None),
    Poison("hangs", 5),
    Poison("raises", 5),
)


async def poison_requests(fleet: Fleet, size: int) -> None:
    pods = await fleet.start(size)

    def send(pod: Pod) -> None:
        turn, index = divmod(fleet.seed + len(fleet.poisons), len(POISONS))
        poison = fleet.send_poison(POISONS[index], pod, is_stream=turn % 3 != 1, copies=4 if turn % 3 == 2 else 1)
        # A conviction may take nine restarts, as in `siblings_rules.poison_uses_up_its_failovers`.
        fleet.loop.call_later(3 * fleet.restart_s, fleet.leave, poison)

    _strike(fleet, pods, 0.06, send)
    await fleet.arrive(0.5, CALM_S + FAULTS_S + fleet.restart_s)


async def faulty_pods(fleet: Fleet, size: int) -> None:
    """Some pods crash on each of the longer prompts from some time on, while others are killed and so borrow."""
    fleet.restart_s = 20.0
    pods = await fleet.start(size)
    faults = cycle([Poison("aborts", None), Poison("raises", 0), Poison("hangs", None), Poison("aborts", 0)])
    _strike(fleet, pods, 0.04, lambda pod: break_pod(pod, next(faults), from_tokens=100))
    _strike(fleet, pods, 0.1, Pod.kill_rank)
    await fleet.arrive(0.5, CALM_S + FAULTS_S + 1.5 * fleet.restart_s)


async def mixed_faults(fleet: Fleet, size: int) -> None:
    """Some ranks are killed, and one more thing happens to each pod."""
    pods, draw = await fleet.start(size), fleet.random
    faults: list[Callable[[Pod], object]] = [
        Pod.kill_rank,
        lambda pod: pod.crash(0),
        lambda pod: pod.stall(4),
        lambda pod: pod.stall(60),
        lambda pod: fleet.spawn(pod.drain(15)),
        lambda pod: fleet.spawn(pod.pause(5)),
        lambda pod: fleet.spawn(pod.abort_all()),
        lambda pod: fleet.spawn(pod.terminate()),
        lambda pod: (pod.exit(), fleet.add_pod()),
        lambda pod: (pod.exit(is_silent=True), fleet.add_pod()),
        fleet.network.cut_links_of,
    ]
    _strike(fleet, pods, 0.25, lambda pod: pod.is_gone or pod.kill_rank())
    _strike(fleet, pods, 1.0, lambda pod: draw.choice(faults)(pod))
    await fleet.arrive(0.4, CALM_S + FAULTS_S + 10)


Sized = Callable[[Fleet, int], Awaitable[None]]


class Waits(NamedTuple):
    """Of each request's longest wait for a token, in seconds."""

    mean_s: float
    p99_s: float
    max_s: float

    @classmethod
    def of(cls, requests: list[ClientRequest]) -> Waits:
        waits = sorted(each.longest_wait_s for each in requests) or [0.0]
        return cls(fmean(waits), waits[int(0.99 * len(waits))], waits[-1])

    def __str__(self) -> str:
        return f"mean {self.mean_s:.2f} s, p99 {self.p99_s:.1f} s, max {self.max_s:.1f} s"


class Clients(NamedTuple):
    """The same requests with and without siblings. The waits are of those that are complete in both fleets."""

    count: int
    failed_ours: int
    failed_alone: int
    ours: Waits
    alone: Waits

    @classmethod
    def of(cls, pairs: list[tuple[ClientRequest, ClientRequest]]) -> Clients:
        complete = [(ours, alone) for ours, alone in pairs if ours.error == alone.error == ""]
        return cls(
            len(pairs),
            failed_ours=sum(bool(ours.error) for ours, _ in pairs),
            failed_alone=sum(bool(alone.error) for _, alone in pairs),
            ours=Waits.of([ours for ours, _ in complete]),
            alone=Waits.of([alone for _, alone in complete]),
        )

    def __str__(self) -> str:
        ours, alone = f"{self.failed_ours} failed, {self.ours}", f"{self.failed_alone} failed, {self.alone}"
        return f"{self.count} requests; with: {ours}; without: {alone}"


class Comparison(NamedTuple):
    ours: Result
    alone: Result
    #: the requests that have met an outage in either fleet, and those of the rest that have run beside loans
    borrowers: Clients
    lenders: Clients


def compare(scenario: Sized, size: int, seed: int, router: Router) -> Comparison:
    sized = partial(scenario, size=size)
    ours, alone = (play_fleet(sized, seed, router, has_siblings) for has_siblings in (True, False))
    print(f"{scenario.__name__}, {size} pods, seed {seed}, {router}\n  with    {ours}\n  without {alone}")
    borrowers, lenders = [], []
    for pair in zip(ours.clients, alone.clients, strict=True):
        if any(each.has_met_outage for each in pair):
            borrowers.append(pair)
        elif any(each.has_met_loans for each in pair):
            lenders.append(pair)
    comparison = Comparison(ours, alone, Clients.of(borrowers), Clients.of(lenders))
    print(f"  borrowers' clients: {comparison.borrowers}\n  lenders' clients: {comparison.lenders}")
    return comparison
