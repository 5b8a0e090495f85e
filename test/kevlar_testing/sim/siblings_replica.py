"""The replica of a pod in `siblings_fleet`: that of `controllers_world`, with limited places and a KV pool.

No KV is replicated, so a resumed request recomputes its whole context.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import takewhile
from typing import TYPE_CHECKING, Any

from kevlar_testing.fakes.frontend_fakes import AbortReq, FakeChannel, TokenizedGenerateReqInput, str_batch
from kevlar_testing.sim.controllers_replica import Job, Replica
from sglang_kevlar.core.batch_sizes import BatchSize
from sglang_kevlar.core.queue_report import MAX_RESERVED_TOKENS, RankReport
from sglang_kevlar.worker.messages import QueueReportOutput, resume_of

if TYPE_CHECKING:
    from kevlar_testing.sim.siblings_pod import Pod

#: the share of a running request's remaining output for which KV is reserved
NEW_TOKEN_RATIO = 0.5
_STOP = {"type": "stop", "matched": 2}


def response_of(number: int, tokens: int) -> list[int]:
    """The beginning of the response to the prompt that begins with ``number``."""
    return [_token_at(number, position) for position in range(tokens)]


def _token_at(number: int, position: int) -> int:
    return 31 * number + position


def is_lent(job: Job) -> bool:
    return job.message.rid.startswith("lent-")


class PodReplica(Replica):
    world: Pod

    def __init__(self, pod: Pod, channel: FakeChannel) -> None:
        super().__init__(pod, channel)
        #: since when each request has waited for its start
        self.queued_at: dict[Job, float] = {}
        self._reported: set[str] = set()

    def receive(self, message: Any) -> None:
        if isinstance(message, AbortReq) and message.abort_all:
            for job in (*self.queue, *self.running):
                super().receive(AbortReq(rid=job.message.rid))
            return
        super().receive(message)
        if not isinstance(message, TokenizedGenerateReqInput):
            return
        job = next(job for job in self.queue if job.message is message)
        job.uncomputed += job.generated
        self.queued_at[job] = self.world.loop.now
        if is_lent(job):
            self.world.fleet.loans.append(self.world.fleet.requests[message.input_ids[0]])
        if (resume := resume_of(message)) is not None:
            is_exact = list(resume.output_ids) == response_of(message.input_ids[0], job.generated)
            self.world.fleet.check(is_exact, "a request resumes from other tokens")

    def retract(self, job: Job) -> None:
        self.running.remove(job)
        self.queue.append(job)
        self.queued_at[job] = self.world.loop.now
        job.is_started, job.uncomputed = False, _used_tokens([job])

    @property
    def limit(self) -> BatchSize:
        return super().limit.strictest(BatchSize(requests=self.world.fleet.engine.places))

    @property
    def is_hung(self) -> bool:
        return self._is_hung

    def _next_prefill(self) -> dict[Job, int]:
        chunks, admitted = super()._next_prefill(), [*self.running]

        def admit(job: Job) -> bool:
            needed = _used_tokens([*admitted, job]) + NEW_TOKEN_RATIO * sum(map(_output_tokens, admitted))
            fits = job.is_started or not admitted or needed + _output_tokens(job) < self.world.fleet.engine.pool_tokens
            admitted.append(job)
            return fits

        chunks = {job: chunks[job] for job in takewhile(admit, chunks)}
        self.queued_at = {job: self.queued_at[job] for job in self.queue if not job.is_started and job not in chunks}
        self._report()
        return chunks

    async def _step(self) -> None:
        await self.world.is_unpaused.wait()
        await super()._step()
        if not self.queue and not self.running:
            self.queued_at.clear()
            self._report()

    def _report(self) -> None:
        started = [job for job in (*self.running, *self.queue) if job not in self.queued_at]
        before, self._reported = self._reported, {job.message.rid for job in self.queued_at}
        free_tokens = self.world.fleet.engine.pool_tokens - _used_tokens(started)
        rank = RankReport(len(started), len(self._reported), free_tokens, NEW_TOKEN_RATIO)
        added, removed = sorted(self._reported - before), sorted(before - self._reported)
        self.channel.put(QueueReportOutput(dp_rank=0, rank=rank, added=added, removed=removed))

    def _crash_on(self, job: Job) -> None:
        self.world.on_poisoned(job)
        super()._crash_on(job)

    async def _stand_still(self, lasts: Any) -> None:
        if self._is_hung:
            self.world.on_poisoned(next(job for job in (*self.running, *self.queue) if job.poison and job.is_started))
        await super()._stand_still(lasts)

    def _deliver(self, batch: list[Job], is_prefill: bool, step_s: float) -> None:
        rows = []
        for job in [job for job in batch if job in self.running]:
            number = job.message.input_ids[0]
            token = _token_at(number, job.generated)
            job.generated += 1
            job.decode_steps += not is_prefill
            text, job.sent = "x" * (job.generated - job.sent), job.generated
            ends = [job.message.sampling_params.max_new_tokens]
            if "canary" not in job.message.rid:
                request = self.world.fleet.requests[number]
                request.runs[job] = self.world
                ends.append(request.tokens)
            if has_ended := job.generated in ends:
                self.running.remove(job)
            rows.append((job.message.rid, [token], text, _STOP if has_ended else None))
        if rows:
            self.channel.put(str_batch(*rows))


def _used_tokens(jobs: Iterable[Job]) -> int:
    return sum(len(job.message.input_ids) + job.generated for job in jobs)


def _output_tokens(job: Job) -> int:
    limit = job.message.sampling_params.max_new_tokens
    return MAX_RESERVED_TOKENS if limit is None else min(MAX_RESERVED_TOKENS, limit - job.generated)
