"""A scheduler that admits, retracts and preempts requests by SGLang's rules. It shares no code with `core.capacity`."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from kevlar_testing.fakes.actor_world import LENGTH
from kevlar_testing.fakes.frontend_fakes import AbortReq, FakeChannel, TokenizedGenerateReqInput, str_batch
from sglang_cpu.pacing import Pace
from sglang_kevlar.core.resume_state import MIGRATED_SUFFIX
from sglang_kevlar.core.step_times import StepCounters
from sglang_kevlar.router.workers.monitor import FULL_KV_SHARE, POLL_INTERVAL_S
from sglang_kevlar.router.workers.queue_signs import QueueSigns, Watch
from sglang_kevlar.router.workers.silence import RankLoad
from sglang_kevlar.worker.messages import StartedReqOutput, resume_of
from sglang_kevlar.worker.queue_reporter import QueueReporter

if TYPE_CHECKING:
    from kevlar_testing.sim.load_world import LoadWorld

PACE = Pace(slowdown=3)
#: Prompts with the same first token share so many tokens.
PREFIX_TOKENS = 256
#: SGLang's defaults
CLIP_TOKENS, INIT_RATIO, MIN_RATIO, RATIO_DECAY, RETRACT_STEPS = 4096, 0.7, 0.098, 0.602 / 600, 20
PREEMPTION_THRESHOLD, LOAD_REPORT_STEPS = 10, 15


@dataclass(frozen=True)
class Engine:
    places: int = 8
    pool_tokens: int = 10**7
    context_tokens: int = 10**6
    #: A simulated step stands for so many decode steps, so that long responses are cheap to simulate.
    tokens_per_step: int = 1


@dataclass(eq=False)
class Job:
    """An attempt in a scheduler."""

    message: Any
    #: the length of the whole response, which the scheduler does not know, and the limit that it knows
    length: int
    limit: int
    generated: int
    queued_at: float
    #: of its text, which a resumed request gets again from the start
    sent: int = 0
    #: whether it has run here
    retracted_stain: bool = False

    @property
    def rid(self) -> str:
        return self.message.rid

    @property
    def name(self) -> str:
        return self.rid.split("~")[0]

    @property
    def priority(self) -> int:
        return self.message.priority

    @property
    def context(self) -> int:
        return len(self.message.input_ids) + self.generated

    @property
    def reserve(self) -> int:
        return min(self.limit - self.generated, CLIP_TOKENS)


def used_tokens(jobs: Iterable[Job]) -> int:
    prefixes, own = set(), 0
    for job in jobs:
        if is_shared := len(job.message.input_ids) >= PREFIX_TOKENS:
            prefixes.add(job.message.input_ids[0])
        own += job.context - PREFIX_TOKENS * is_shared
    return own + PREFIX_TOKENS * len(prefixes)


class Scheduler:
    """One epoch of a group. Its steps take the time of the paced engine."""

    def __init__(self, world: LoadWorld, channel: FakeChannel, engine: Engine) -> None:
        self.world, self.channel, self.engine = world, channel, engine
        self.queue: list[Job] = []
        self.running: list[Job] = []
        self.has_started_any = False
        self._ratio = INIT_RATIO
        #: set when a request has not fit, until one leaves the batch
        self._is_full = False
        self._totals = StepCounters(0, 0, 0, 0, 0)
        self._reporter = QueueReporter()
        self._load, self._unreported_steps = RankLoad(), 0
        self._watches: dict[Job, Watch] = {}
        channel.reports_progress = not world.is_external
        # SGLang counts a shared prefix once, and the long prompts here begin alike.
        channel.step_counters = lambda: self._totals._replace(
            context_tokens=max((job.context for job in self.running), default=0)
        )

    def job_for(self, message: Any, generated: int) -> Job:
        limit = self.engine.context_tokens - len(message.input_ids)
        limit = min(limit, message.sampling_params.max_new_tokens or limit)
        return Job(message, self.world.wanted[message.rid.split("~")[0]], limit, generated, self.world.loop.now)

    def receive(self, message: Any) -> None:
        if isinstance(message, AbortReq):
            running = len(self.running)
            for jobs in (self.queue, self.running):
                jobs[:] = [job for job in jobs if job.rid != message.rid]
            self._is_full &= self.world.is_external and running == len(self.running)
        elif isinstance(message, TokenizedGenerateReqInput):
            resume = resume_of(message)
            self._enqueue(self.job_for(message, len(resume.output_ids) if resume else 0))
            self._is_full &= self.world.is_external or not message.rid.endswith(MIGRATED_SUFFIX)

    # ---- admission

    def order(self, job: Job, is_new: bool = False) -> tuple[int, bool]:
        """An external worker cannot tell a resumed stream from a new request."""
        is_resuming = job.generated and (is_new or not job.retracted_stain) and not self.world.is_external
        return -job.priority, not is_resuming

    def has_kv_for(self, job: Job, admitted: Iterable[Job] = (), preempted: Iterable[Job] = ()) -> bool:
        """``admitted``: those of the running jobs that are in the same prefill batch."""
        reserved = sum(each.reserve * (1 if each in admitted else self._ratio) for each in self.running)
        reserved -= sum(each.reserve * self._ratio for each in preempted)
        return used_tokens([*self.running, job]) + job.reserve + reserved <= self.engine.pool_tokens

    def _victims(self, job: Job, admitted: Iterable[Job] = ()) -> list[Job] | None:
        """The jobs that have to leave the batch so that this one starts; None if it cannot start."""
        if len(self.running) < self.engine.places:
            return [] if self.has_kv_for(job, admitted) else None
        lower = [each for each in self.running if job.priority - each.priority > PREEMPTION_THRESHOLD]
        lower = sorted((each for each in lower if each not in admitted), key=lambda each: each.priority)
        prefixes = (lower[:count] for count in range(1, len(lower) + 1) if self.world.preempts)
        return next((victims for victims in prefixes if self.has_kv_for(job, admitted, victims)), None)

    def would_start(self, job: Job) -> bool:
        """Whether this scheduler would start another one's job with its next batch."""
        is_closed = self._is_full and self.world.is_external and not self.world.preempts
        is_first = all(self.order(job, is_new=True) < self.order(each) for each in self.queue)
        return is_first and not is_closed and self._victims(job) is not None

    def _admit(self) -> list[Job]:
        admitted: list[Job] = []
        self._is_full &= bool(self.running) and not self.world.preempts
        self.queue.sort(key=self.order)
        while self.queue and not self._is_full:
            if (victims := self._victims(job := self.queue[0], admitted)) is None:
                self._is_full = True
                break
            self.world.check_start(self, job)
            for victim in victims:
                self._retract(victim, "preempted")
            self.running.append(self.queue.pop(0))
            admitted.append(job)
        if admitted and self.queue and self.queue[0].rid.endswith(MIGRATED_SUFFIX) and not self.world.is_external:
            self._is_full = False  # our scheduler tries a migrated request again
        return admitted

    def _retract_until_all_fit(self) -> None:
        count = len(self.running)
        while used_tokens(self.running) + len(self.running) * self.engine.tokens_per_step > self.engine.pool_tokens:
            self._retract(min(self.running, key=lambda job: (job.generated, -job.context)), "retracted")
        if len(self.running) < count:
            decoded = sum(job.generated + RETRACT_STEPS for job in self.running)
            self._ratio = min(1.0, decoded / (sum(job.limit for job in self.running) + 1))
            self._is_full = False
        else:
            self._ratio = max(MIN_RATIO, self._ratio - RATIO_DECAY * self.engine.tokens_per_step)

    def _retract(self, job: Job, why: str) -> None:
        self.world.coverage[why] += 1
        self.running.remove(job)
        job.queued_at = self.world.loop.now
        self._enqueue(job)

    def _enqueue(self, job: Job) -> None:
        self.queue.append(job)
        self._reporter.on_queued(SimpleNamespace(rid=job.rid, retracted_stain=bool(job.generated)))

    # ---- the loop

    async def run(self) -> None:
        while not self.channel.closed:
            admitted = self._admit()
            self._retract_until_all_fit()
            self._report(admitted)
            for job in admitted:
                if not job.retracted_stain:
                    self.channel.put(StartedReqOutput(rid=job.rid, recomputed_tokens=0))
                job.retracted_stain = True
            self.has_started_any |= bool(self.running)
            step_s = PACE.pass_s((job.context, 1) for job in self.running) * self.world.random.uniform(0.9, 1.1)
            await asyncio.sleep(step_s := step_s * self.world.factors[self.channel.group])
            if self.running:
                steps, requests, seconds, *_ = self._totals
                self._totals = StepCounters(steps + 1, requests + len(self.running), seconds + step_s, 0, 0)
                self.channel.put(str_batch(*map(self._decode, [*self.running])))
            else:
                self._ratio = INIT_RATIO

    def _decode(self, job: Job) -> tuple:
        job.generated += (new := min(self.engine.tokens_per_step, job.length - job.generated))
        text, job.sent = "x" * (job.generated - job.sent), job.generated
        if has_ended := job.generated == job.length:
            self.running.remove(job)
            self._is_full = False
        return job.rid, [1] * new, text, LENGTH if has_ended else None

    # ---- reports

    def _report(self, admitted: list[Job]) -> None:
        if self.world.is_external:
            self._unreported_steps += self.engine.tokens_per_step
            if admitted or not self.running or self._unreported_steps >= LOAD_REPORT_STEPS:
                used, steps = used_tokens(self.running), self._totals.decode_steps * self.engine.tokens_per_step
                self._unreported_steps = 0
                self._load = RankLoad(
                    self.world.loop.now, 0, len(self.running), len(self.queue), None, used, decode_moments=[steps]
                )
            return
        pool = SimpleNamespace(get_kv_token_stats=lambda: (used_tokens(self.running), 0.0))
        scheduler = SimpleNamespace(
            waiting_queue=self.queue,
            running_batch=SimpleNamespace(reqs=self.running),
            chunked_req=None,
            max_total_num_tokens=self.engine.pool_tokens,
            pool_stats_observer=SimpleNamespace(get_pool_stats=lambda: pool),
            new_token_ratio_tracker=SimpleNamespace(current=self._ratio),
            decode_token_estimator=SimpleNamespace(new_token_ratio=self._ratio),
            send_to_frontend=self.channel.put,
        )
        self._reporter.on_prefill(SimpleNamespace(reqs=admitted))
        if not self.running:
            self._reporter.on_idle(scheduler, self.world.loop.now)
        elif self.world.loop.now >= self._reporter.due_at:
            self._reporter.report(scheduler, self.world.loop.now)

    async def be_polled(self) -> None:
        """What the router's source and channel do for an external worker."""
        signs, lifecycle = QueueSigns(self.engine.pool_tokens), self.channel.lifecycle
        self.channel.queued = lambda: signs.retracted().items()
        while not self.channel.closed:
            await asyncio.sleep(POLL_INTERVAL_S)
            before, now = self._watches, self.world.loop.now
            self._watches = {
                job: before.get(job) or Watch(job.rid, lambda job=job: job.sent, True, None)
                for job in (*self.running, *self.queue)
            }
            lifecycle.foreign_requests = signs.count_foreign([self._load], len(self._watches))
            lifecycle.is_kv_full = self._load.num_used_tokens > FULL_KV_SHARE * self.engine.pool_tokens
            lifecycle.report_queues(signs.update([self._load], self._watches.values(), now), now)
            lifecycle.passed_over = signs.passed_over
