"""The frontend's actor before full schedulers, which queue, retract, crash, restart and slow down.

The invariants look at the schedulers and the clients, and not at what the actor knows.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import Counter
from collections.abc import Callable, Coroutine, Hashable, Iterator
from typing import Any, Literal

from kevlar_testing.event_loops import VirtualLoop
from kevlar_testing.fakes.actor_world import World, play
from kevlar_testing.fakes.frontend_fakes import FakeChannel, tokenized
from kevlar_testing.fakes.lifecycles import begin
from kevlar_testing.sim.load_scheduler import PACE, PREEMPTION_THRESHOLD, PREFIX_TOKENS, Engine, Job, Scheduler
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.blame import SuspectState
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.membership import GroupReady
from sglang_kevlar.core.prefill_time import DEFAULT_TOKENS_PER_S
from sglang_kevlar.core.rebalance import MIN_WAIT_S

PLACES = Engine().places
#: KV is the limit. A response of a thousand tokens takes seven seconds.
KV_ENGINES = [Engine(256, pool_tokens, 12_000, 16) for pool_tokens in (28_000, 14_000, 20_000)]
#: the frontend's poll interval, and a step
REACTION_S = 0.4
#: the promise: no request waits longer while a replica could run it
MAX_WAIT_S = 1.0
#: A router learns of a worker's queue and KV with its next poll, and of a retraction with the one after that.
DETECTION_S = 2.0

FREE = SuspectState.FREE

Limit = Literal["places", "kv"]


class LoadWorld(World):
    def __init__(self, loop: VirtualLoop, args: KevlarArgs) -> None:
        super().__init__(loop, args)
        self.random, self.is_external, self.preempts = random.Random(0), False, False
        self.engines = [Engine()] * args.worker_groups
        self.schedulers: dict[int, Scheduler] = {}
        #: multiplies each group's step time
        self.factors = [1.0] * args.worker_groups
        #: the length of each request's response
        self.wanted: dict[str, int] = {}
        self.coverage: Counter[str] = Counter()
        #: since when each condition of `check_waits` has held
        self._since: dict[Hashable, float] = {}
        #: when each request was moved to a group that should start it at once
        self._moved_at: dict[str, float] = {}
        self.actor.events.moved = self._on_move

    def opened(self, channel: FakeChannel) -> None:
        scheduler = self.schedulers[channel.group] = Scheduler(self, channel, self.engines[channel.group])
        self.actor.spawn(scheduler.run())
        if self.is_external:
            self.actor.spawn(scheduler.be_polled())

    def sent(self, channel: FakeChannel, message: Any) -> None:
        self.schedulers[channel.group].receive(message)

    def start(self, group: int, hardware: str = "A10") -> None:
        engine, rules = self.engines[group], [1, 0, None, PREEMPTION_THRESHOLD if self.preempts else None]
        info = {"max_total_num_tokens": engine.pool_tokens, "max_req_input_len": engine.context_tokens}
        info |= {"request_places": engine.places, "queue_rules": rules, "hardware": hardware}
        self.actor.on_event(GroupReady(begin(self.known[group], self.known[group].epoch + 1), InitInfo.read(info)))

    def ask(self, tokens: int, prompt: int | list[int] = 100, priority: int = 0, limit: int | None = 0) -> str:
        """``limit``: the request's ``max_new_tokens``; by default the length of its response."""
        self.wanted[rid := f"r{len(self.wanted)}"] = tokens
        input_ids = [1] * prompt if isinstance(prompt, int) else prompt
        self.actor.submit(tokenized(rid, input_ids, tokens if limit == 0 else limit, priority=priority), None)
        return rid

    def in_service(self) -> list[Scheduler]:
        return [each for each in self.schedulers.values() if each.channel.lifecycle.serves]

    # ---- invariants

    def _max_wait_s(self, name: str) -> float:
        """With the documented wait for KV that only the request's group has."""
        request = self.actor.dispatcher.in_flight.get(name)
        cached_tokens = 0 if request is None else request.cached_tokens_on_group
        return MAX_WAIT_S + DETECTION_S * self.is_external + cached_tokens / DEFAULT_TOKENS_PER_S

    def _waiting(self) -> Iterator[tuple[Job, Scheduler | None]]:
        """Without the suspects of a crash, which must not be tried on just any replica."""
        schedulers, dispatcher = self.in_service(), self.actor.dispatcher
        waiting: list[tuple[Job, Scheduler | None]] = [(job, each) for each in schedulers for job in each.queue]
        for held in dispatcher.waiting if schedulers else ():
            request = dispatcher.in_flight[held.rid]
            waiting.append((schedulers[0].job_for(request.message, request.delivered_tokens), None))
        for job, source in waiting:
            if (
                job.name in dispatcher.in_flight
                and dispatcher.detector.standing(dispatcher.in_flight[job.name]) is FREE
            ):
                yield job, source

    def check_waits(self) -> None:
        """No request waits while a group could run it, unless that group is due to a request of higher priority."""
        before, now, conditions, due_to = self._since, self.loop.now, set(), {}
        for job, source in sorted(self._waiting(), key=lambda each: -each[0].priority):
            for other in (each for each in self.in_service() if each is not source):
                conditions |= {(job.name, other)} if other.has_kv_for(job) else set()
                if other.would_start(job) and due_to.setdefault(other, job.priority) == job.priority:
                    conditions.add((job.name, "could run"))
        self._since = {condition: before.get(condition, now) for condition in conditions}
        for (name, what), since in self._since.items():
            assert what != "could run" or now - since <= self._max_wait_s(name), f"{name} waits beside a free place"

    def check_start(self, scheduler: Scheduler, job: Job) -> None:
        waited_s = self.loop.now - job.queued_at
        self.coverage["stream waited"] += bool(job.generated) and waited_s > 1
        if (moved_at := self._moved_at.pop(job.name, None)) is not None:
            self.coverage["started after a move"] += self.loop.now - moved_at < REACTION_S
        if not job.generated:
            self._check_streams_first(scheduler, job)
            self._check_priorities(scheduler, job)

    def _check_streams_first(self, scheduler: Scheduler, job: Job) -> None:
        """A migrated stream goes first: in its own queue, and on a group that has just come back."""
        is_kv_bound = scheduler.engine in KV_ENGINES
        limit_s = MIN_WAIT_S + REACTION_S + DETECTION_S * (self.is_external and is_kv_bound)
        for other in [scheduler] if scheduler.has_started_any or is_kv_bound else self.in_service():
            for stream in other.queue[0 if is_kv_bound else PLACES - len(other.running) :]:
                if stream.generated and not stream.retracted_stain and self.loop.now - stream.queued_at > limit_s:
                    assert job.priority > stream.priority, f"{job.rid} starts before a stream that has begun"
                    self.coverage["priority won"] += 1

    def _check_priorities(self, scheduler: Scheduler, job: Job) -> None:
        """No request starts while one of higher priority waits elsewhere, for which this scheduler has KV."""
        now = self.loop.now
        for other, source in self._waiting():
            # A router cannot tell a request that it has just sent from one that runs.
            queued_s = math.inf if source is None else now - other.queued_at
            is_starting = queued_s < DETECTION_S * self.is_external or (
                queued_s < REACTION_S and source.has_kv_for(other)
            )
            waited_s = now - self._since.get((other.name, scheduler), now)
            if source is not scheduler and not is_starting and waited_s > self._max_wait_s(other.name):
                assert job.priority >= other.priority, f"{job.rid} starts before {other.rid} of higher priority"
                self.coverage["priority kept"] += job.priority > 0

    def _on_move(self, rid: str, *, from_group: int, group: int, epoch: int) -> None:
        """A migrated stream may also move to a shorter queue, where it does not start at once."""
        request = self.actor.dispatcher.in_flight[rid]
        self.coverage["retracted and moved"] += request.entry.had_token
        if request.entry.had_token or not request.delivered_tokens:
            self.coverage["moved"] += 1
            self.coverage["moved again"] += rid in self._moved_at
            self._moved_at[rid] = self.loop.now
            return
        # The stream rightly goes before the unstarted requests that have just moved there, so they cannot show
        # whether the group had capacity for them.
        for other in self.actor.dispatcher.requests_on(group, epoch):
            has_just_moved = self.loop.now - self._moved_at.get(other.entry.rid, 0.0) < REACTION_S
            if has_just_moved and not other.delivered_tokens:
                del self._moved_at[other.entry.rid]
                self.coverage["moved"] -= 1

    async def finish(self) -> None:
        """Every response is complete in the end."""
        async with asyncio.timeout(600):
            while self.actor.dispatcher.in_flight:
                await asyncio.sleep(1)
        assert not self.aborted and self.text == {rid: "x" * tokens for rid, tokens in self.wanted.items()}


def play_load(script: Callable[[LoadWorld], Coroutine[Any, Any, None]], groups: int = 2) -> None:
    play(script, KevlarArgs(worker_groups=groups, hold_timeout=5.0), LoadWorld)


def _ask_short(w: LoadWorld, priority: int) -> None:
    w.ask(w.random.randint(20, 140), w.random.choice([10, 1000]), priority)


def _ask_long(w: LoadWorld, priority: int) -> None:
    """Most requests have a large limit or none. Prompts share one of four prefixes."""
    prompt = [w.random.randint(1, 4)] * PREFIX_TOKENS + [10 + len(w.wanted)] * w.random.choice([50, 300, 2000])
    tokens = w.random.randint(100, 600) if w.random.random() < 0.6 else w.random.randint(2000, 6000)
    w.ask(tokens, prompt, priority, w.random.choice([0, 8000, 8000, None, None]))


async def _outages(w: LoadWorld, scale: float) -> None:
    for _ in range(3):
        await asyncio.sleep(scale * w.random.uniform(8, 12))
        group, is_crash = w.random.randrange(len(w.known)), w.random.random() < 0.7
        w.lose(group, w.known[group].epoch) if is_crash else w.drain(group, migrates_at=0)
        w.actor.route()
        await asyncio.sleep(w.random.choice([0.2, 2, 3, 10]))
        w.start(group) if is_crash else w.drain()
        w.actor.route()
    await asyncio.sleep(scale * 5)


def simulate(seed: int, is_external: bool, limit: Limit = "places") -> Counter[str]:
    """Two or three groups at 50 to 110 % of their capacity; one is out at a time. Returns the coverage."""
    coverage: Counter[str] = Counter()

    async def script(w: LoadWorld) -> None:
        w.random, w.is_external, w.coverage, w.preempts = random.Random(seed), is_external, coverage, seed % 4 >= 2
        if limit == "kv":
            w.engines = KV_ENGINES[: len(w.known)]
            ask, full_rate = _ask_long, sum(each.pool_tokens for each in w.engines) / 70_000
        else:
            ask, full_rate = _ask_short, len(w.known) * PLACES / (80 * PACE.pass_s([]))
        for group in range(len(w.known)):
            w.start(group)
        faults = asyncio.ensure_future(_outages(w, scale=3 if limit == "kv" else 1))
        while not faults.done():
            await asyncio.sleep(0.1)
            if w.random.random() < 0.1 * (0.9, 1.1, 0.5)[seed % 3] * full_rate:
                ask(w, w.random.choice([0, 0, 0, 0, 0, 1, -1, 20]) * (seed % 5 < 4))
            w.check_waits()
            coverage["held"] += bool(len(w.actor.dispatcher.waiting) and w.in_service())
        faults.result()
        await w.finish()

    play_load(script, groups=2 + seed % 2)
    return coverage
