"""A simulated replica for `controllers_world`: a scheduler with heartbeats, and the ways in which it fails."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from kevlar_testing.fakes.actor_world import LENGTH
from kevlar_testing.fakes.frontend_fakes import AbortReq, FakeChannel, TokenizedGenerateReqInput, str_batch
from sglang_kevlar.core.failure_detection import HEALTHY_POLL_INTERVAL_S
from sglang_kevlar.core.heartbeat import Heartbeat, Observation, Phase
from sglang_kevlar.core.resume_state import POISON_ERR_TYPE
from sglang_kevlar.core.step_times import StepCounters
from sglang_kevlar.worker.messages import StartedReqOutput, SwitchFeaturesReq, resume_of

if TYPE_CHECKING:
    from kevlar_testing.sim.controllers_world import ControllersWorld

STEP_S = 0.1
#: what an expensive request adds to each step
EXPENSIVE_S = 0.5


@dataclass(frozen=True)
class Poison:
    """What a bad request does to the step in which it takes part."""

    #: "raises": an exception that bisection reproduces. "aborts": any other crash.
    how: Literal["raises", "aborts", "hangs", "is expensive"]
    #: the output length from which on it does that; None: in each prefill
    from_length: int | None = 0
    #: the decode steps that it survives after each resume
    survives: int = 0


@dataclass(eq=False)
class Job:
    message: Any
    generated: int
    poison: Poison | None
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
        self._has_work = asyncio.Event()
        self._totals = StepCounters(0, 0, 0, 0, 0)
        channel.reports_progress = not world.is_external
        channel.step_counters = lambda: self._totals._replace(context_tokens=100 * len(self.running))

    def receive(self, message: Any) -> None:
        if isinstance(message, AbortReq):
            for jobs in (self.queue, self.running):
                jobs[:] = [job for job in jobs if job.message.rid != message.rid]
        elif isinstance(message, SwitchFeaturesReq):
            self.world.switches[self.group] |= message.switches
        elif isinstance(message, TokenizedGenerateReqInput):
            resume, poison = resume_of(message), self.world.poisons.get(len(message.input_ids))
            self.queue.append(Job(message, len(resume.output_ids) if resume else 0, poison))
            if self.world.is_external:  # a router can only guess that a request has started
                self.channel.put(StartedReqOutput(rid=message.rid, recomputed_tokens=0))
            self.wake()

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

    async def _step(self) -> None:
        batch, is_prefill = [*(self.queue or self.running)], bool(self.queue)
        if is_prefill:
            self.running, self.queue = self.running + batch, []
            for job in batch if self.channel.reports_progress else ():
                self.channel.put(StartedReqOutput(rid=job.message.rid, recomputed_tokens=0))
        harmful = next((job for job in batch if job.harms(is_prefill)), None)
        how = harmful and harmful.poison.how
        if how == "hangs":
            self.world.harm[harmful.poison] += 1
            await self._stand_still(lambda: True)
            return
        step_s = STEP_S * self.world.slowness[self.group] + EXPENSIVE_S * (how == "is expensive")
        await asyncio.sleep(step_s)
        if self.is_over or self.world.is_frozen(self.group):
            self._redo(batch if is_prefill else [])
        elif how in ("raises", "aborts") and harmful in self.running:
            self._crash_on(harmful)
        elif is_prefill or not self.world.feature_crashes(self):
            self._deliver(batch, is_prefill, step_s)

    def _redo(self, prefills: list[Job]) -> None:
        self.queue[:0] = [job for job in prefills if job in self.running]
        self.running = [job for job in self.running if job not in prefills]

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
            rows.append((job.message.rid, [1], text, LENGTH if has_ended else None))
        if rows:
            self.world.served_at[self.group] = self.world.loop.now
            self.channel.put(str_batch(*rows))
        if not is_prefill:
            steps, requests, seconds, *_ = self._totals
            self._totals = StepCounters(steps + 1, requests + len(batch), seconds + step_s, 0, 0)

    async def _stand_still(self, lasts: Any) -> None:
        """Show the real failure detection one heartbeat for as long as the fault ``lasts``."""
        beat = Heartbeat(Phase.FORWARD, 1, since_ns := int(self.world.loop.now * 1e9), since_ns, 1, STEP_S)
        while lasts() and not self.is_over:
            self.world.observe(self, Observation({"rank0": beat}))
            await asyncio.sleep(HEALTHY_POLL_INTERVAL_S)
        self.world.observe(self, Observation({}))
