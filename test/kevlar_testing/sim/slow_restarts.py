"""Episodes of `controllers_world` in which a restart takes minutes, requests keep arriving, and clients retry.

The judges look at the clients and the replicas. No request is refused as poison for a crash from load, a kill or
another request, the crashes are bounded, and service returns.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial

from kevlar_testing.fakes.frontend_fakes import AbortReq, tokenized
from kevlar_testing.sim.controllers_replica import STEP_S, LoadFault, Poison
from kevlar_testing.sim.controllers_world import ControllersWorld, play_controllers
from sglang_kevlar.core.batch_limits import CLEAN_S, LOOP_CRASHES
from sglang_kevlar.core.batch_sizes import BatchSize
from sglang_kevlar.core.blame import SuspectState

#: what the server measures for such restarts
HOLD_TIMEOUT_S = 1500.0
#: the lengths of ordinary prompts; each poison request has an odd one of its own
PROMPTS = (32, 128, 128, 320)
MEAN_ARRIVAL_S = 6.0
#: how often a client sends its request at most
MAX_TRIES = 200


class Clients:
    """Each client gives up when it has had no token for ``patience_s``, and sends the same body again."""

    def __init__(self, w: ControllersWorld) -> None:
        self._w = w
        self.patience_s = w.random.choice([60.0, 100.0, 10_000.0])
        self._tasks: list[asyncio.Task[str]] = []
        #: the errors that ordinary requests have got
        self.errors: Counter[str] = Counter()
        self._bodies = 0
        #: by request id: resolved with the kind of its error, or with "" at its end
        self._ends: dict[str, asyncio.Future[str]] = {}
        w.actor.events.refused = self._on_refused(w.actor.events.refused)
        w.actor.events.gone = self._on_gone(w.actor.events.gone)

    def _on_refused(self, record: Callable[..., None]) -> Callable[..., None]:
        return lambda rid, kind, why: (self._ends.pop(rid).set_result(kind), record(rid, kind, why))

    def _on_gone(self, record: Callable[..., None]) -> Callable[..., None]:
        return lambda rid, *how: (record(rid, *how), rid in self._ends and self._ends.pop(rid).set_result(""))

    def start(self, tokens: int, prompt: int | None = None) -> None:
        self._tasks.append(asyncio.ensure_future(self._ask_ordinary(tokens, prompt or self._w.random.choice(PROMPTS))))

    async def _ask_ordinary(self, tokens: int, prompt: int) -> str:
        self._bodies += 1
        if error := await self.ask([self._bodies] * prompt, tokens):
            self.errors[error] += 1
        return error

    async def ask(self, prompt: list[int], tokens: int) -> str:
        """Returns the kind of the error; empty for a complete response."""
        w = self._w
        for _ in range(MAX_TRIES):
            w.submitted += 1
            rid = f"c{w.submitted}"
            end = self._ends[rid] = w.loop.create_future()
            w.actor.submit(tokenized(rid, prompt, tokens), None)
            was_held, had = rid in w.actor.dispatcher.waiting, None
            while not end.done() and had != w.text.get(rid, ""):
                had = w.text.get(rid, "")
                await asyncio.wait([end], timeout=self.patience_s)
            is_refused_on_arrival = w.max_queued is not None and not was_held and rid not in w.text
            if end.done() and not is_refused_on_arrival:
                return end.result() or ("" if w.text.get(rid) == "x" * tokens else "cut")
            w.actor.abort(AbortReq(rid=rid))
            await asyncio.sleep(w.random.uniform(0, 2))
        return "gave up"

    async def arrive(self) -> None:
        while True:
            await asyncio.sleep(self._w.random.expovariate(1 / MEAN_ARRIVAL_S))
            self.start(self._w.random.randint(1, 40))

    async def streams(self, count: int, tokens: int = 150) -> None:
        for _ in range(count):
            self.start(tokens, PROMPTS[0])
        await asyncio.sleep(5 * STEP_S)

    async def are_served(self) -> None:
        """Service returns: every client so far has its response, and all replicas serve."""
        tasks = [*self._tasks]
        await self._w.until(lambda: self.errors or all(task.done() for task in tasks), "service returns", 8000)
        assert not self.errors, f"innocent requests are refused: {dict(self.errors)}"
        await self._w.until(self._w.all_serve, "all replicas serve", 700)
        await asyncio.sleep(2)


@asynccontextmanager
async def traffic(w: ControllersWorld) -> AsyncIterator[Clients]:
    restart_s = w.random.uniform(120, 600)
    w.restart_s = lambda: restart_s + w.random.uniform(0, 10)
    clients = Clients(w)
    arrivals = asyncio.ensure_future(clients.arrive())
    try:
        yield clients
    finally:
        arrivals.cancel()
    await clients.are_served()
    w.check_features_are_on()


def kill(w: ControllersWorld, *groups: int) -> None:
    """With SIGKILL, which only the host of a group of ours can tell from a crash."""
    for group in groups or range(len(w.known)):
        w.end(group, "exit", is_from_outside=True)


async def served_within(w: ControllersWorld, clients: Clients, crashes: int) -> None:
    """The load's crashes end after so many, and the clients are served."""
    await asyncio.sleep(60)
    served = asyncio.ensure_future(clients.are_served())
    await w.until(lambda: served.done() or w.load_crashes > crashes, "service returns", 10_000)
    assert w.load_crashes <= crashes, f"load has cost {w.load_crashes} crashes"
    await served


LOAD_FAULTS = (
    LoadFault(BatchSize(prefill_tokens=768), is_out_of_memory=True),
    LoadFault(BatchSize(prefill_tokens=768)),
    LoadFault(BatchSize(prefill_tokens=300)),
    LoadFault(BatchSize(requests=8)),
    LoadFault(BatchSize(requests=8), is_out_of_memory=True),
)


async def load_episode(w: ControllersWorld, fault: LoadFault | None = None, returns: bool = False) -> None:
    """After a kill, the backlog is a batch that fails. Larger batches may have run well before the fault began."""
    fault = fault or w.random.choice(LOAD_FAULTS)
    async with traffic(w) as clients:
        has_run_large_batches = w.random.random() < 0.5
        if has_run_large_batches:
            for _ in range(12):
                clients.start(20, 128)
            await asyncio.sleep(10)
        w.load_fault = fault
        await clients.streams(3)
        kill(w)
        # Two crashes are evidence of load, or a loop of three if such batches have run well. A limit on requests may
        # then fail at 32, at 16, and at a size that ran well.
        bound = (LOOP_CRASHES if has_run_large_batches else 2) + (3 if fault.most.requests else 0) + len(w.known) - 1
        await served_within(w, clients, bound)
        for limit in (switch.limit for switch in w.limits()):
            for size, ran_well in zip(_sizes(limit), _sizes(w.ran_well), strict=True):
                assert not size or 4 * size >= ran_well, f"{limit} is below a quarter of {w.ran_well}"
        if returns:
            await _load_returns(w, clients)


def _sizes(batch: BatchSize) -> tuple[int, int]:
    return batch.prefill_tokens, batch.requests


async def _load_returns(w: ControllersWorld, clients: Clients) -> None:
    await w.until(lambda: not w.limits(), "the limit is lifted", CLEAN_S + 60)
    w.load_crashes = 0
    kill(w)
    await served_within(w, clients, len(w.known))
    await asyncio.sleep(CLEAN_S + 60)
    assert w.limits(), "the limit is lifted a second time"


async def failover_episode(w: ControllersWorld) -> None:
    """Memory runs out on one replica, and the others get its requests."""
    async with traffic(w) as clients:
        w.load_fault = LoadFault(BatchSize(prefill_tokens=768), is_out_of_memory=True)
        clients.start(5, 1000)
        await served_within(w, clients, 1)


async def long_prompt_episode(w: ControllersWorld) -> None:
    """A prompt fails until its chunks are smaller than the first limit makes them. It is no poison request."""
    w.load_fault = LoadFault(BatchSize(prefill_tokens=200))
    clients = Clients(w)
    clients.patience_s = 10_000.0
    clients.start(5, 1000)
    await served_within(w, clients, 2)


async def kills_episode(w: ControllersWorld) -> None:
    """The streams get a few tokens between one kill and the next. The queue has a limit."""
    w.max_queued = 4
    async with traffic(w) as clients:
        await clients.streams(1)
        for _ in range(5):
            await w.until(w.all_serve, "the replicas return")
            await asyncio.sleep(w.random.uniform(0, 10) * STEP_S)
            assert not w.limits(), "a kill has set a limit"
            kill(w, max(w.replicas, key=lambda group: len(w.replicas[group].running)))


async def sites_episode(w: ControllersWorld) -> None:
    """A rank and a detokenizer crash in turn, for reasons of their own."""
    async with traffic(w) as clients:
        await clients.streams(4)
        for site in ("detokenizer", "rank"):
            await w.until(w.all_serve, "the replica returns")
            await asyncio.sleep(1)
            w.end(0, "exit", site=site)
        await w.until(w.all_serve, "the replica returns")
        await asyncio.sleep(1)
        dispatcher = w.actor.dispatcher
        standings = set(map(dispatcher.detector.standing, dispatcher.in_flight.values()))
        # One crash is enough to pace the requests that it has met in their prefill.
        assert not w.limits() and standings <= {SuspectState.FREE, SuspectState.PACED}, (
            "unlike crashes have made a streak"
        )


async def outages_episode(w: ControllersWorld) -> None:
    """All replicas fail together again and again, and nothing tells that the network is the cause."""
    kind = w.random.choice(["exit", "hang"])
    clients = Clients(w)
    clients.patience_s = 10_000.0
    await clients.streams(4, 400)
    for _ in range(12):
        await w.until(w.all_serve, "the replicas return")
        await asyncio.sleep(10 * STEP_S)
        w.outages = [(w.loop.now, w.loop.now + 0.1)] * len(w.known)
        for group in w.random.sample(range(len(w.known)), len(w.known)):
            w.end(group, kind)
            await asyncio.sleep(0.001)
    await clients.are_served()


def _plant(w: ControllersWorld, poison: Poison) -> list[int]:
    """A prompt with this poison. It is long enough to pass for load."""
    length = w.random.choice([5, 901]) + 2 * len(w.poisons)
    w.poisons[length] = poison
    return [1] * length


def _draw_poison(w: ControllersWorld) -> tuple[Poison, int]:
    """With the number of replicas that it may cost. Another request without a token adds one to the usual number."""
    how = w.random.choice(["aborts", "hangs"])
    return w.random.choice([(Poison(how, None), 4), (Poison(how, w.random.choice([1, 30])), 5)])


async def _refuse(w: ControllersWorld, clients: Clients, poison: Poison, bound: int) -> list[int]:
    prompt = _plant(w, poison)
    asked = asyncio.ensure_future(clients.ask(prompt, 100))
    await w.until(lambda: asked.done() or w.harm[poison] > bound, "the poison request ends", 8000)
    harm = w.harm.pop(poison)
    assert harm <= bound, f"{poison} has cost {harm} replicas"
    assert asked.result() == "poison", asked.result()
    return prompt


async def retrying_poison_episode(w: ControllersWorld) -> None:
    """The client of a poison request gives up during each restart, and tries once more when the service is back."""
    async with traffic(w) as clients:
        clients.patience_s = 60.0
        await clients.streams(4)
        poison, bound = _draw_poison(w)
        prompt = await _refuse(w, clients, poison, bound)
        await w.until(lambda: any(known.lifecycle.serves for known in w.known), "a replica returns")
        late = asyncio.ensure_future(clients.ask(prompt, 100))
        await asyncio.sleep(10)
        assert late.done() and not w.harm[poison], "a convicted request has crashed another replica"
        await clients.are_served()
        assert not w.limits(), "a poison request has left a limit"


async def poison_series_episode(w: ControllersWorld) -> None:
    """Poison requests follow each other. The first two clients leave for good, so their crashes stay unexplained."""
    async with traffic(w) as clients:
        await clients.streams(4, 400)
        for _ in range(2):
            await w.until(w.all_serve, "the replicas return")
            await asyncio.sleep(1)
            w.poisons[length := 7 + 2 * len(w.poisons)] = Poison("aborts", 1)
            w.submit(rid := f"left {length}", length, max_new_tokens=100)
            await w.until(lambda: not w.all_serve(), "a crash")
            w.actor.abort(AbortReq(rid=rid))
        w.poisons.clear()
        w.harm.clear()
        await w.until(w.all_serve, "the replicas return")
        await asyncio.sleep(1)
        # Two unexplained crashes in batches of a new size are evidence of load, which no later conviction refutes.
        has_passed_for_load = bool(w.limits())
        for _ in range(2):
            await w.until(w.all_serve, "the replicas return")
            await asyncio.sleep(1)
            await _refuse(w, clients, *_draw_poison(w))
        await clients.are_served()
        if has_passed_for_load and w.limits():
            await asyncio.sleep(CLEAN_S)
        assert not w.limits(), "a poison request has left a limit"


Episode = Callable[[ControllersWorld], Awaitable[None]]
#: each with the numbers of replicas that it runs with, and whether it runs behind a router too
EPISODES: dict[Episode, tuple[tuple[int, ...], bool]] = {
    load_episode: ((1, 1, 2), False),
    partial(load_episode, returns=True): ((1, 2), False),
    failover_episode: ((1, 2, 3), False),
    kills_episode: ((1, 2), False),
    sites_episode: ((1,), False),
    outages_episode: ((2, 3), True),
    retrying_poison_episode: ((1, 1, 2), True),
    poison_series_episode: ((1, 2), True),
}


def play_restarts(episode: Episode, groups: int, seed: int = 0, behind_router: bool = False) -> None:
    # `play_controllers` puts every fourth seed behind a router.
    play_controllers(episode, groups, 4 * seed + (3 if behind_router else 0), HOLD_TIMEOUT_S)


def simulate(seed: int) -> None:
    turn, index = divmod(seed, len(EPISODES))
    episode, (groups, runs_behind_router) = [*EPISODES.items()][index]
    print(episode)
    play_restarts(episode, groups[turn % len(groups)], seed, runs_behind_router and turn % 5 == 4)
