"""Pods of one replica behind somebody's router, with or without --siblings, and the invariants of borrowing.

A seed gives both kinds of fleet the same requests and the same faults. The checks look at the clients, the links and
the replicas, and not at what a frontend knows.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from statistics import fmean
from typing import Any, NamedTuple
from unittest.mock import patch

from kevlar_testing.event_loops import VirtualLoop, run_virtual
from kevlar_testing.sim.controllers_replica import LARGEST, Job, Poison
from kevlar_testing.sim.controllers_world import HANG_TIMEOUT_S
from kevlar_testing.sim.load_scheduler import Engine
from kevlar_testing.sim.siblings_network import Network
from kevlar_testing.sim.siblings_pod import DISCONNECTED, PASS_S, Pod, outlive_shutdowns
from sglang_kevlar.config.flag_table import NO_SLOW_DETECTION_ENVIRONMENT
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.server.first_start import HOLD_FACTOR
from sglang_kevlar.siblings.protocol import Request

#: how late the name follows the pods' readiness
NAME_DELAY_S = 4
#: A client with a timeout would give up after so long without a token.
STALL_S = 20.0
#: The lengths of ordinary prompts and responses. A poison request has an odd prompt length of its own.
PROMPTS, RESPONSES = (32, 128, 128, 320), range(10, 50)
#: how long a frontend may take to notice a change, and to tell its siblings
REACTION_S = 2.0
#: A request that is sent to siblings more often than this circles.
MAX_LOANS = 16


class Router(NamedTuple):
    #: how often it sends a request that gets status 500 or more before the response has begun
    tries: int
    #: how late it follows the pods' readiness
    delay_s: int


SMG = Router(tries=5, delay_s=30)
#: as a Kubernetes Service, or llm-d
NO_RETRIES = Router(tries=1, delay_s=15)


@dataclass(eq=False)
class ClientRequest:
    number: int
    prompt_tokens: int
    #: the length of its response, and its ``max_new_tokens``
    tokens: int
    limit: int | None
    is_stream: bool = True
    #: as with ``n``
    copies: int = 1
    lora_id: str | None = None
    has_token: bool = False
    #: when it last had a token, or was sent
    progressed_at: float = 0.0
    longest_wait_s: float = 0.0
    #: the kind of its error; empty if it is complete, and None until it has ended or if its client has left
    error: str | None = None
    #: how often it was sent to a sibling
    loans: int = 0
    #: the pods that it has taken down, and the borrower of the first one that was a lender
    victims: list[Pod] = field(default_factory=list)
    #: each job that has generated tokens for it, with its replica's pod
    runs: dict[Job, Pod] = field(default_factory=dict)
    home: Pod | None = None
    borrower: Pod | None = None
    #: whether it has been at a pod without a healthy replica, and at one that ran lent requests
    has_met_outage: bool = False
    has_met_loans: bool = False

    def on_progress(self, now: float) -> None:
        self.longest_wait_s = max(self.longest_wait_s, now - self.progressed_at)
        self.progressed_at = now


@dataclass
class Result:
    """The poison requests count only in ``poisoned_pods``."""

    requests: int
    #: by the kind of error
    errors: Counter[str]
    #: how many of the others have waited for longer than `STALL_S`
    stalled: int
    load_crashes: int
    #: how many pods each poison request has taken down
    poisoned_pods: list[int]
    coverage: Counter[str]
    #: in the order in which they were sent, which is the same with and without siblings
    clients: list[ClientRequest] = field(repr=False)

    @property
    def failed(self) -> int:
        return self.errors.total()


class Fleet:
    def __init__(self, loop: VirtualLoop, seed: int, router: Router, has_siblings: bool) -> None:
        self.loop = loop
        self.seed = seed
        #: for the faults, and for the requests
        self.random = random.Random(seed)
        self._arrivals = random.Random(f"arrivals {seed}")
        self.router = router
        #: Serves a request, at the given pod if it can, and returns the kind of its error. `routed_pods` replaces it.
        self.route: Callable[[ClientRequest, Pod | None], Awaitable[str]] = self._route
        self.has_siblings = has_siblings
        self.engine = Engine(places=8, pool_tokens=100_000)
        #: how long a replica takes to restart, and that of a new pod to start
        self.restart_s = 40.0
        self.start_s = 0.0
        #: whether a poison request ends all processes of a pod at once, as the OOM killer does under cgroup v2
        self.containers_die_whole = False
        #: --on-corruption of all pods
        self.on_corruption = "repair"
        self.network = Network(self)
        #: all that there have been
        self.pods: list[Pod] = []
        self.requests: list[ClientRequest] = []
        #: those that have reached a lender's replica, in order
        self.loans: list[ClientRequest] = []
        #: by the length of their prompts
        self.poisons: dict[int, Poison] = {}
        self.coverage: Counter[str] = Counter()
        #: when a pod has lost its replica, has stalled, or has been told to stop
        self.faults: list[tuple[float, Pod]] = []
        #: the addresses of the ready pods in each of the last seconds
        self._ready: deque[list[str]] = deque(maxlen=max(NAME_DELAY_S, router.delay_s))
        self._by_address: dict[str, Pod] = {}
        self._clients: dict[ClientRequest, asyncio.Task[None]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._violations: list[BaseException] = []
        loop.set_exception_handler(lambda _, context: self._violations.append(context["exception"]))

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self.loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda done: done.cancelled() or done.result())
        return task

    async def until(self, condition: Callable[[], object], what: str, timeout_s: float = 600) -> None:
        deadline = self.loop.now + timeout_s
        while not condition() and not self._violations:
            assert self.loop.now < deadline, f"never: {what}"
            await asyncio.sleep(0.25)
        self._raise_violation()

    def _raise_violation(self) -> None:
        if self._violations:
            raise self._violations[0]

    # ---- the platform

    def add_pod(self, flags: str = "", is_broken: bool = False) -> Pod:
        """It gets the lowest free address, which may have been another pod's."""
        addresses = (f"10.0.{self.seed % 256}.{number}:30000" for number in range(len(self.pods) + 1))
        address = next(address for address in addresses if self.at(address) is None)
        args = KevlarArgs(
            worker_groups=1,
            hang_timeout=HANG_TIMEOUT_S,
            hold_timeout=HOLD_FACTOR * self.restart_s,
            on_corruption=self.on_corruption,
        )
        pod = self._by_address[address] = Pod(self, args, address, flags, is_broken)
        self.pods.append(pod)
        return pod

    def at(self, address: str) -> Pod | None:
        pod = self._by_address.get(address)
        return None if pod is None or pod.is_gone else pod

    def alive(self) -> list[Pod]:
        return [pod for pod in self.pods if not pod.is_gone]

    async def start(self, pods: int) -> list[Pod]:
        """Returns when they are ready, and have found each other."""
        started = [self.add_pod() for _ in range(pods)]
        await self.until(lambda: all(pod.is_ready for pod in started), "the pods start")
        self.start_s = self.restart_s
        self.spawn(self._follow_readiness())
        await asyncio.sleep(3)
        return started

    async def _follow_readiness(self) -> None:
        while True:
            self._ready.appendleft([pod.address for pod in self.pods if pod.is_ready])
            listed = self._ready_before(NAME_DELAY_S)
            for pod in self.alive():
                if not pod.is_healthy:
                    pod.unhealthy_at = self.loop.now
                pod.mark_clients()
                if pod.siblings is not None:
                    pod.siblings.source.neighbours.on_lookup(listed, pod.address, self.loop.now)
            await asyncio.sleep(1)

    def _ready_before(self, seconds: int) -> list[str]:
        return self._ready[min(seconds, len(self._ready)) - 1]

    # ---- the clients and their router

    def new_request(self, tokens: int, prompt_tokens: int, **fields: Any) -> ClientRequest:
        """``fields``: those of `ClientRequest`."""
        fields = {"limit": tokens, "progressed_at": self.loop.now} | fields
        self.requests.append(ClientRequest(len(self.requests), prompt_tokens, tokens, **fields))
        return self.requests[-1]

    def send(self, request: ClientRequest, pod: Pod | None = None, leaves_after_s: float | None = None) -> None:
        """``pod``: the one that the router tries first."""
        self._clients[request] = self.spawn(self._ask(request, pod))
        if leaves_after_s is not None:
            self.loop.call_later(leaves_after_s, self.leave, request)

    def leave(self, request: ClientRequest) -> None:
        self._clients[request].cancel()

    def send_poison(self, poison: Poison, pod: Pod | None = None, **fields: Any) -> ClientRequest:
        self.poisons[length := 101 + 2 * len(self.poisons)] = poison
        self.send(request := self.new_request(1000, length, **fields), pod)
        return request

    async def arrive(self, load: float, seconds: float, prompts: tuple[int, ...] = PROMPTS) -> None:
        """``load``: the share of the fleet's capacity, if places are the limit."""
        passes = fmean(RESPONSES) / self.engine.places + max(1, fmean(prompts) / LARGEST.prefill_tokens)
        draw, ends_at = self._arrivals, self.loop.now + seconds
        rate = load * len(self.pods) / (passes * PASS_S)
        while self.loop.now < ends_at:
            await asyncio.sleep(draw.expovariate(rate))
            tokens, copies = draw.choice(RESPONSES), 3 if draw.random() < 0.02 else 1
            limit, is_stream = draw.choice([tokens, None]), draw.random() < 0.8
            request = self.new_request(tokens, draw.choice(prompts), limit=limit, is_stream=is_stream, copies=copies)
            self.send(request, leaves_after_s=draw.uniform(0, 8) if draw.random() < 0.03 else None)

    async def _ask(self, request: ClientRequest, pod: Pod | None) -> None:
        request.error = await self.route(request, pod)
        request.on_progress(self.loop.now)

    async def _route(self, request: ClientRequest, first: Pod | None) -> str:
        """Returns the kind of the error."""
        draw, tried, failure = random.Random(f"{self.seed} {request.number}"), set(), DISCONNECTED
        for _ in range(self.router.tries):
            addresses = [each for each in self._ready_before(self.router.delay_s) if each not in tried]
            if first is None and not addresses:
                break
            address = first.address if first is not None else self._choose(addresses, draw)
            first = None
            tried.add(address)
            if (pod := self.at(address)) is not None:
                request.home = pod
                request.has_met_outage |= not pod.is_healthy
                outcome = await pod.serve(request)
                if (failure := outcome.failure) is None:
                    return ""
                if outcome.delivered or failure.status < 500:
                    break
            await asyncio.sleep(0.1)
        return failure.kind

    def _choose(self, addresses: list[str], draw: random.Random) -> str:
        """The less busy of two."""
        two = draw.sample(addresses, min(2, len(addresses)))
        return min(two, key=lambda address: self._by_address[address].open_requests)

    # ---- invariants

    def check(self, holds: bool, violation: str) -> bool:
        """The product may catch an exception, so this only records it."""
        if not holds:
            self._violations.append(AssertionError(f"{violation} (seed {self.seed}, at {self.loop.now:.2f} s)"))
        return holds

    def on_lent(self, borrower: Pod, message: Request) -> None:
        self.coverage["lent"] += 1
        if not self.check(message.rid.startswith("r"), "a lent request has left its lender"):
            return
        request = self.requests[int(message.rid[1:].partition(".")[0])]
        request.loans += 1
        self.check(request.loans <= MAX_LOANS * request.copies, "a request circles")
        has_failed = not borrower.is_healthy or self.loop.now - borrower.unhealthy_at < REACTION_S
        needs_second_opinion = borrower in request.victims
        self.check(has_failed or needs_second_opinion, "a pod borrows while its replica is healthy")
        self.check(not borrower.manager.is_pause, "a paused pod borrows")

    def on_poisoned(self, pod: Pod, request: ClientRequest, was_lent: bool) -> None:
        """The request is about to take the pod's replica down."""
        self.check(request.borrower in (None, pod), "a poison request has gone on after it took a lender down")
        may_be_retried = self.containers_die_whole and not (request.is_stream and request.has_token)
        if was_lent and not may_be_retried:
            request.borrower = request.home
        request.victims.append(pod)
        self.on_fault(pod)

    def on_fault(self, pod: Pod) -> None:
        self.faults.append((self.loop.now, pod))

    async def finish(self) -> Result:
        await self.until(lambda: all(task.done() for task in self._clients.values()), "all requests end")
        await asyncio.sleep(self.pods[0].args.lease + REACTION_S)
        await self.until(lambda: not any(pod.replica and not pod.is_healthy for pod in self.alive()), "stalls end")
        await self.until(lambda: not any(pod.runs_canary for pod in self.alive() if pod.has_started), "canaries end")
        await asyncio.sleep(REACTION_S)
        for pod in self.alive():
            if pod.has_started:
                pod.check_is_idle()
        self._raise_violation()
        poisons = [each for each in self._clients if each.prompt_tokens in self.poisons]
        ordinary = [each for each in self._clients if each not in poisons]
        errors = Counter(each.error for each in ordinary if each.error)
        assert not errors["internal"], "handling an output has raised"
        stalled = sum(not each.error and each.longest_wait_s > STALL_S for each in ordinary)
        load_crashes = sum(pod.load_crashes for pod in self.pods)
        victims = [len({*each.victims}) for each in poisons]
        return Result(len(ordinary), errors, stalled, load_crashes, victims, self.coverage, ordinary)

    def close(self) -> None:
        for pod in self.pods:
            pod.exit()
        for task in self._tasks:
            task.cancel()


Scenario = Callable[[Fleet], Awaitable[None]]


def play_fleet(scenario: Scenario, seed: int = 0, router: Router = SMG, has_siblings: bool = True) -> Result:
    loop = VirtualLoop()

    async def main() -> Result:
        fleet = Fleet(loop, seed, router, has_siblings)
        try:
            await scenario(fleet)
            return await fleet.finish()
        finally:
            fleet.close()

    logging.disable(logging.ERROR)  # the lines do not say which pod has written them
    try:
        with outlive_shutdowns(), patch.dict(os.environ):
            os.environ.pop(NO_SLOW_DETECTION_ENVIRONMENT, None)
            return run_virtual(main(), loop)
    finally:
        logging.disable(logging.NOTSET)
