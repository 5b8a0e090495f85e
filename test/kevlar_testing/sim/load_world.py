"""The frontend's actor before full schedulers, which queue, crash, restart and slow down.

The invariants look at the schedulers and the clients, and not at what the actor knows.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from kevlar_testing.event_loops import VirtualLoop
from kevlar_testing.fakes.actor_world import LENGTH, World, play
from kevlar_testing.fakes.frontend_fakes import AbortReq, FakeChannel, TokenizedGenerateReqInput, str_batch
from kevlar_testing.fakes.lifecycles import begin
from sglang_cpu.pacing import Pace
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.group_messages import HARDWARE, QUEUE_RULES, REQUEST_PLACES
from sglang_kevlar.core.membership import GroupReady
from sglang_kevlar.core.rebalance import MIN_WAIT_S
from sglang_kevlar.core.step_times import StepCounters
from sglang_kevlar.worker.messages import StartedReqOutput, resume_of

PLACES = 8
PACE = Pace(slowdown=3)
#: the frontend's poll interval, and a step
REACTION_S = 0.4


@dataclass(eq=False)
class Job:
    """An attempt in a scheduler."""

    message: Any
    generated: int
    queued_at: float
    #: of its text, which a resumed request gets again from the start
    sent: int = 0

    @property
    def priority(self) -> int:
        return self.message.priority

    @property
    def context(self) -> int:
        return len(self.message.input_ids) + self.generated


class Scheduler:
    """One epoch of a group. Its steps take the time of the paced engine."""

    def __init__(self, world: LoadWorld, channel: FakeChannel) -> None:
        self.world, self.channel = world, channel
        self.queue: list[Job] = []
        self.running: list[Job] = []
        self.has_started_any = False
        self._totals = StepCounters(0, 0, 0, 0, 0)
        channel.reports_progress = not world.is_external
        # SGLang counts a shared prefix once, and all prompts here begin alike.
        channel.step_counters = lambda: self._totals._replace(
            context_tokens=max((job.context for job in self.running), default=0)
        )

    def receive(self, message: Any) -> None:
        if isinstance(message, AbortReq):
            for jobs in (self.queue, self.running):
                jobs[:] = [job for job in jobs if job.message.rid != message.rid]
        elif isinstance(message, TokenizedGenerateReqInput):
            resume = resume_of(message)
            self.queue.append(Job(message, len(resume.output_ids) if resume else 0, self.world.loop.now))

    async def run(self) -> None:
        while not self.channel.closed:
            # An external worker cannot tell a resumed stream from a new request.
            self.queue.sort(key=lambda job: (-job.priority, not (job.generated and self.channel.reports_progress)))
            while self.queue and len(self.running) < PLACES:
                self.running.append(job := self.queue.pop(0))
                self.world.check_start(self, job)
                self.channel.put(StartedReqOutput(rid=job.message.rid, recomputed_tokens=0))
            self.has_started_any |= bool(self.running)
            step_s = PACE.pass_s((job.context, 1) for job in self.running) * self.world.random.uniform(0.9, 1.1)
            await asyncio.sleep(step_s := step_s * self.world.factors[self.channel.group])
            if self.running:
                steps, requests, seconds, *_ = self._totals
                self._totals = StepCounters(steps + 1, requests + len(self.running), seconds + step_s, 0, 0)
                self.channel.put(str_batch(*map(self._decode, [*self.running])))

    def _decode(self, job: Job) -> tuple:
        job.generated += 1
        text, job.sent = "x" * (job.generated - job.sent), job.generated
        if has_ended := job.generated == job.message.sampling_params.max_new_tokens:
            self.running.remove(job)
        return job.message.rid, [1], text, LENGTH if has_ended else None


class LoadWorld(World):
    def __init__(self, loop: VirtualLoop, args: KevlarArgs) -> None:
        super().__init__(loop, args)
        self.random, self.is_external = random.Random(0), False
        self.schedulers: dict[int, Scheduler] = {}
        #: multiplies each group's step time
        self.factors = [1.0] * args.worker_groups
        #: the length of each request's response
        self.wanted: dict[str, int] = {}
        self.coverage: Counter[str] = Counter()
        #: since when each request is waiting while a group could run it
        self._passed_over: dict[str, float] = {}

    def opened(self, channel: FakeChannel) -> None:
        self.schedulers[channel.group] = Scheduler(self, channel)
        self.actor.spawn(self.schedulers[channel.group].run())

    def sent(self, channel: FakeChannel, message: Any) -> None:
        self.schedulers[channel.group].receive(message)

    def start(self, group: int, hardware: str = "A10") -> None:
        info = {"max_total_num_tokens": 10**7, REQUEST_PLACES: PLACES, QUEUE_RULES: [1, 0, None], HARDWARE: hardware}
        self.actor.on_event(GroupReady(begin(self.known[group], self.known[group].epoch + 1), info))

    def ask(self, tokens: int, prompt: int = 100, priority: int = 0) -> str:
        self.wanted[rid := f"r{len(self.wanted)}"] = tokens
        self.submit(rid, prompt, max_new_tokens=tokens, priority=priority)
        return rid

    def in_service(self) -> list[Scheduler]:
        return [each for each in self.schedulers.values() if each.channel.lifecycle.serves]

    # ---- invariants

    def check_start(self, scheduler: Scheduler, job: Job) -> None:
        """A stream that has begun goes first: in its own queue, and on a group that has just come back."""
        self.coverage["stream waited"] += bool(job.generated) and self.loop.now - job.queued_at > 1
        if job.generated:
            return
        for other in [scheduler] if scheduler.has_started_any else self.in_service():
            for stream in other.queue[PLACES - len(other.running) :]:
                if stream.generated and self.loop.now - stream.queued_at > MIN_WAIT_S + REACTION_S:
                    assert job.priority > stream.priority, f"{job.message.rid} starts before a stream that has begun"
                    self.coverage["priority won"] += 1

    def check_free_places(self) -> None:
        """No request waits while a group could run it."""
        before, self._passed_over = self._passed_over, {}
        if not any(len(each.running) + len(each.queue) < PLACES for each in self.in_service()):
            return
        queued = [job for each in self.in_service() for job in each.queue[PLACES - len(each.running) :]]
        waiting = [self.actor.journal.running(job.message.rid) for job in queued]
        waiting += [self.actor.journal.get(held.rid) for held in self.actor.dispatcher.hold]
        for entry in waiting:
            since = self._passed_over[entry.rid] = before.get(entry.rid, self.loop.now)
            limit_s = 1.0 if entry.delivered else 1.5
            assert self.loop.now - since <= limit_s, f"{entry.rid} waits beside a free place"

    async def finish(self) -> None:
        """Every response is complete in the end."""
        async with asyncio.timeout(600):
            while self.actor.dispatcher.in_flight:
                await asyncio.sleep(1)
        assert not self.aborted and self.text == {rid: "x" * tokens for rid, tokens in self.wanted.items()}


def play_load(script: Callable[[LoadWorld], Coroutine[Any, Any, None]], groups: int = 2) -> None:
    play(script, KevlarArgs(worker_groups=groups, hold_timeout=5.0), LoadWorld)


def simulate(seed: int, is_external: bool) -> Counter[str]:
    """Two or three groups at 50 to 110 % of their capacity; one is out at a time. Returns the coverage."""
    coverage: Counter[str] = Counter()

    async def outages(w: LoadWorld) -> None:
        for _ in range(3):
            await asyncio.sleep(w.random.uniform(8, 12))
            group, is_crash = w.random.randrange(len(w.known)), w.random.random() < 0.7
            w.lose(group, w.known[group].epoch) if is_crash else w.drain(group, migrates_at=0)
            w.actor.route()
            await asyncio.sleep(w.random.choice([0.2, 2, 3, 10]))
            w.start(group) if is_crash else w.drain()
            w.actor.route()
        await asyncio.sleep(5)

    async def script(w: LoadWorld) -> None:
        w.random, w.is_external, w.coverage = random.Random(seed), is_external, coverage
        for group in range(len(w.known)):
            w.start(group)
        rate = (0.9, 1.1, 0.5)[seed % 3] * len(w.known) * PLACES / (80 * PACE.pass_s([]))
        faults = asyncio.ensure_future(outages(w))
        while not faults.done():
            await asyncio.sleep(0.1)
            if w.random.random() < 0.1 * rate:
                w.ask(w.random.randint(20, 140), w.random.choice([10, 1000]), w.random.choice([0, 0, 0, 0, 1, -1]))
            w.check_free_places()
            coverage["held"] += bool(len(w.actor.dispatcher.hold) and w.in_service())
        faults.result()
        await w.finish()

    play_load(script, groups=2 + seed % 2)
    return coverage
