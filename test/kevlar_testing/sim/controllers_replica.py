"""A simulated replica for `controllers_world`: a scheduler with heartbeats, and the ways in which it fails."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from kevlar_testing.fakes.actor_world import LENGTH
from kevlar_testing.fakes.frontend_fakes import AbortReq, FakeChannel, TokenizedGenerateReqInput, str_batch
from sglang_kevlar.core.batch_sizes import BATCH_LIMIT, BatchRules, BatchSize, LastBatches
from sglang_kevlar.core.failure_detection import HEALTHY_POLL_INTERVAL_S
from sglang_kevlar.core.heartbeat import Heartbeat, Observation, Phase
from sglang_kevlar.core.resume_state import MIGRATED_SUFFIX, POISON_ERR_TYPE
from sglang_kevlar.core.step_times import StepCounters
from sglang_kevlar.worker.messages import StartedReqOutput, SwitchFeaturesReq, resume_of

if TYPE_CHECKING:
    from kevlar_testing.sim.controllers_world import ControllersWorld

STEP_S = 0.1
#: what an expensive request adds to each step
EXPENSIVE_S = 0.5
#: --chunked-prefill-size and --max-running-requests
LARGEST = BatchSize(1024, 512)
RULES = BatchRules(prefill_unit=64, min_prefill_tokens=192, launch_prefill_tokens=LARGEST.prefill_tokens)


@dataclass(frozen=True)
class Poison:
    """What a bad request does to the step in which it takes part."""

    #: "raises": an exception that bisection reproduces. "aborts": any other crash.
    how: Literal["raises", "aborts", "hangs", "is expensive"]
    #: the output length from which on it does that; None: in each prefill
    from_length: int | None = 0
    #: the decode steps that it survives after each resume
    survives: int = 0


@dataclass(frozen=True)
class LoadFault:
    """Each batch above this size fails, whichever requests it has."""

    most: BatchSize
    #: whether the bisection can run afterwards, and show that smaller batches pass
    is_out_of_memory: bool = False

    def strikes(self, batch: BatchSize) -> bool:
        return 0 < self.most.prefill_tokens < batch.prefill_tokens or 0 < self.most.requests < batch.requests


@dataclass(eq=False)
class Job:
    message: Any
    generated: int
    poison: Poison | None
    #: the tokens of its prompt that are not prefilled yet; the KV of its output is replicated
    uncomputed: int
    is_started: bool = False
    decode_steps: int = 0
    #: of its text, which a resumed request gets again from the start
    sent: int = 0

    def harms(self, is_prefill: bool) -> bool:
        if (poison := self.poison) is None or is_prefill != (poison.from_length is None):
            return False
        return is_prefill or (self.generated >= poison.from_length and self.decode_steps >= poison.survives)


class Replica:
    """One epoch of a group."""

    def __init__(self, world: ControllersWorld, channel: FakeChannel) -> None:
        self.world, self.channel, self.group = world, channel, channel.group
        self.queue: list[Job] = []
        self.running: list[Job] = []
        #: the pass that has no result yet, and the largest that had one
        self._launched = self._ran_well = BatchSize()
        self._is_too_large = self._is_hung = False
        self._has_work = asyncio.Event()
        self._totals = StepCounters(0, 0, 0, 0, 0)
        channel.reports_progress = not world.is_external
        channel.step_counters = lambda: self._totals._replace(context_tokens=100 * len(self.running))

    def receive(self, message: Any) -> None:
        if isinstance(message, AbortReq):
            for jobs in (self.queue, self.running):
                if any(job.message.rid == message.rid for job in jobs) and not self._is_hung:
                    jobs[:] = [job for job in jobs if job.message.rid != message.rid]
                    self.channel.put(AbortReq(rid=message.rid))
        elif isinstance(message, SwitchFeaturesReq):
            self.world.switches[self.group] |= message.switches
        elif isinstance(message, TokenizedGenerateReqInput):
            resume, poison = resume_of(message), self.world.poisons.get(len(message.input_ids))
            if self._is_queue_full_for(message):
                reason = {"type": "abort", "status_code": 503, "message": "full", "err_type": "queue_full"}
                self.channel.put(AbortReq(rid=message.rid, finished_reason=reason))
                return
            self.queue.append(Job(message, len(resume.output_ids) if resume else 0, poison, len(message.input_ids)))
            self.queue.sort(key=lambda job: (not job.is_started, not job.generated))
            # A router can only guess that a request has started, from the worker's next response to a poll.
            if self.world.is_external and not self.world.is_frozen(self.group):
                self.channel.put(StartedReqOutput(rid=message.rid, recomputed_tokens=0))
            self.wake()

    def _is_queue_full_for(self, message: Any) -> bool:
        if self.world.max_queued is None or message.rid.endswith(MIGRATED_SUFFIX):
            return False
        return sum(not job.message.rid.endswith(MIGRATED_SUFFIX) for job in self.queue) >= self.world.max_queued

    @property
    def limit(self) -> BatchSize:
        switch = self.world.switches[self.group].get(BATCH_LIMIT)
        return BatchSize() if switch is None else switch.limit_in_force

    @property
    def record(self) -> LastBatches | None:
        return None if self.world.is_external else LastBatches(self._launched, self._ran_well, self._is_too_large)

    def wake(self) -> None:
        self._has_work.set()

    @property
    def is_over(self) -> bool:
        return self.channel.closed or self.channel.lifecycle.is_over

    async def run(self) -> None:
        while not self.is_over:
            if self.world.is_frozen(self.group):
                await self._stand_still(lambda: self.world.is_frozen(self.group))
            elif self.queue or self.running:
                await self._step()
            else:
                self._has_work.clear()
                await self._has_work.wait()

    def _next_prefill(self) -> dict[Job, int]:
        """The requests of the next prefill, each with its tokens in it."""
        most, chunks = LARGEST.strictest(self.limit), {}
        budget = most.prefill_tokens
        for job in self.queue:
            if not budget or (len(self.running) + len(chunks) >= most.requests and not job.is_started):
                break
            chunks[job] = min(budget, job.uncomputed)
            budget -= chunks[job]
        return chunks

    async def _step(self) -> None:
        chunks = self._next_prefill()
        batch, is_prefill = [*(chunks or self.running)], bool(chunks)
        self._launched = BatchSize(sum(chunks.values())) if is_prefill else BatchSize(requests=len(batch))
        for job in chunks:
            if self.channel.reports_progress and not job.is_started:
                self._report_start(job)
            job.is_started = True
        harmful = next((job for job in batch if job.harms(is_prefill)), None)
        how = harmful and harmful.poison.how
        if how == "hangs":
            self.world.harm[harmful.poison] += 1
            self._is_hung = True
            await self._stand_still(lambda: True)
            return
        step_s = STEP_S * self.world.slowness[self.group] + EXPENSIVE_S * (how == "is expensive")
        await asyncio.sleep(step_s)
        fault = self.world.load_fault
        if self.is_over or self.world.is_frozen(self.group):
            return
        if how in ("raises", "aborts") and harmful in (*self.queue, *self.running):
            self._crash_on(harmful)
        elif fault is not None and fault.strikes(self._launched):
            self._is_too_large = fault.is_out_of_memory
            self.world.load_crashes += 1
            self.world.crash(self.group, is_out_of_memory=fault.is_out_of_memory)
        elif is_prefill or not self.world.feature_crashes(self):
            self._ran_well, self._launched = self._ran_well.largest(self._launched), BatchSize()
            self.world.ran_well = self.world.ran_well.largest(self._ran_well)
            self._finish_chunks(chunks)
            self._deliver(batch, is_prefill, step_s)

    def _report_start(self, job: Job) -> None:
        self.channel.put(StartedReqOutput(rid=job.message.rid, recomputed_tokens=0))

    def _finish_chunks(self, chunks: dict[Job, int]) -> None:
        for job in [job for job in self.queue if job in chunks]:
            job.uncomputed -= chunks[job]
            if not job.uncomputed:
                self.queue.remove(job)
                self.running.append(job)

    def _crash_on(self, job: Job) -> None:
        self.world.harm[job.poison] += 1
        if job.poison.how == "raises":
            reason = {"type": "abort", "status_code": 500, "message": "it raises", "err_type": POISON_ERR_TYPE}
            self.channel.put(AbortReq(rid=job.message.rid, finished_reason=reason))
        self.world.crash(self.group)

    def _deliver(self, batch: list[Job], is_prefill: bool, step_s: float) -> None:
        rows, alive = [], set(self.running)
        for job in (job for job in batch if job in alive):
            job.generated, job.decode_steps = job.generated + 1, job.decode_steps + (not is_prefill)
            text, job.sent = "x" * (job.generated - job.sent), job.generated
            if has_ended := job.generated == job.message.sampling_params.max_new_tokens:
                self.running.remove(job)
            rows.append((job.message.rid, [self._next_token(job)], text, LENGTH if has_ended else None))
        if rows:
            self.world.served_at[self.group] = self.world.loop.now
            self.channel.put(str_batch(*rows))
        if not is_prefill:
            steps, requests, seconds, *_ = self._totals
            self._totals = StepCounters(steps + 1, requests + len(batch), seconds + step_s, 0, 0)

    def _next_token(self, job: Job) -> int:
        return 1

    async def _stand_still(self, lasts: Any) -> None:
        """Show the real failure detection one heartbeat for as long as the fault ``lasts``."""
        beat = Heartbeat(Phase.FORWARD, 1, since_ns := int(self.world.loop.now * 1e9), since_ns, 1, STEP_S)
        while lasts() and not self.is_over:
            self.world.observe(self, Observation({"rank0": beat}))
            await asyncio.sleep(HEALTHY_POLL_INTERVAL_S)
        self.world.observe(self, Observation({}))
