"""A replica of `weights_world`: that of `controllers_world`, with weights that SGLang's control requests change.

A checkpoint is a number, and weights are two buckets, each from some checkpoint.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from sglang.srt.managers import io_struct

from kevlar_testing.fakes.frontend_fakes import AbortReq, FakeChannel, TokenizedGenerateReqInput
from kevlar_testing.sim.controllers_replica import STEP_S, Job, Replica
from sglang_kevlar.core.version_spans import spans_of
from sglang_kevlar.core.weight_labels import DEFAULT_LABEL
from sglang_kevlar.weights.messages import (
    FetchWeightsReq,
    FetchWeightsReqOutput,
    ServeWeightsReq,
    ServeWeightsReqOutput,
)
from sglang_kevlar.worker.messages import StartedReqOutput, resume_of

if TYPE_CHECKING:
    from kevlar_testing.sim.weights_world import WeightsWorld

WEIGHTS_FILE = "model.bin"
LOAD_S, BUCKET_S, COPY_S = 1.0, 0.3, 0.5
_TOKEN_BASE = 1000


class Weights(NamedTuple):
    first: int
    second: int

    @classmethod
    def whole(cls, checkpoint: int) -> Weights:
        return cls(checkpoint, checkpoint)

    @classmethod
    def of_token(cls, token: int) -> Weights:
        return cls(*divmod(token, _TOKEN_BASE))

    @property
    def token(self) -> int:
        return self.first * _TOKEN_BASE + self.second


def read_checkpoint(folder: str | Path) -> int | None:
    file = Path(folder, WEIGHTS_FILE)
    return int(file.read_text()) if file.exists() else None


def fingerprint_of(checkpoint: int) -> str:
    return f"{checkpoint:08d}"


class Ranks:
    """The processes of one epoch. They outlive a frontend, and finish the control requests that it has sent."""

    def __init__(self, world: WeightsWorld, group: int, epoch: int, checkpoint: int) -> None:
        self.world = world
        self.group = group
        self.epoch = epoch
        self.weights = Weights.whole(checkpoint)
        #: every frontend is told this one, whatever they have loaded since
        self.first_fingerprint = fingerprint_of(checkpoint)
        #: the scheduler's weight version
        self.label = DEFAULT_LABEL
        self.is_alive = True
        self.is_paused = False
        self._has_open_update = False
        #: held during a step or a control request
        self.busy = asyncio.Lock()

    async def execute(self, request: Any, replica: WeightsReplica) -> None:
        async with self.busy:
            while self.is_alive and self.world.is_frozen(self.group):
                await asyncio.sleep(STEP_S)
            label = self.label
            reply = await self._reply_to(request)
            if self.label != label:
                replica.report_new_label()
        if isinstance(request, io_struct.FlushCacheReqInput):
            reply = io_struct.FlushCacheReqOutput(success=await replica.becomes_idle(request.timeout_s or 0))
        if reply is not None and self.is_alive and not replica.is_over:
            replica.channel.put(reply)

    async def _reply_to(self, request: Any) -> Any:
        match request:
            case io_struct.PauseGenerationReqInput() | io_struct.ContinueGenerationReqInput():
                self.is_paused = isinstance(request, io_struct.PauseGenerationReqInput)
            case io_struct.UpdateWeightVersionReqInput():
                self.label = request.new_version
                return io_struct.UpdateWeightVersionReqOutput()
            case io_struct.UpdateWeightFromDiskReqInput():
                return await self._load(request)
            case io_struct.BeginWeightUpdateReqInput():
                was_open, self._has_open_update = self._has_open_update, True
                return io_struct.BeginWeightUpdateReqOutput(success=not was_open, message="begin")
            case io_struct.EndWeightUpdateReqInput():
                was_open, self._has_open_update = self._has_open_update, False
                return io_struct.EndWeightUpdateReqOutput(success=was_open, message="end")
            case io_struct.UpdateWeightsFromTensorReqInput():
                return await self._write_bucket(request)
            case ServeWeightsReq():
                self.world.offers[request.ticket] = self, self.weights
                is_busy = self._has_open_update
                return ServeWeightsReqOutput(ticket=request.ticket, success=not is_busy, busy=is_busy)
            case FetchWeightsReq():
                return await self._fetch(request)
        return None

    async def _load(self, request: Any) -> Any:
        checkpoint = read_checkpoint(request.model_path)
        await asyncio.sleep(LOAD_S)
        if checkpoint != read_checkpoint(request.model_path):
            self.weights = self.weights._replace(first=self.world.newest_checkpoint)
            message = "the files have changed meanwhile, so the weights may be partially updated"
            return io_struct.UpdateWeightFromDiskReqOutput(success=False, message=message, num_paused_requests=0)
        if checkpoint is None or checkpoint in self.world.unloadable:
            return io_struct.UpdateWeightFromDiskReqOutput(success=False, message="unreadable", num_paused_requests=0)
        self.weights = Weights.whole(checkpoint)
        self.label = request.weight_version
        rid = fingerprint_of(checkpoint)
        return io_struct.UpdateWeightFromDiskReqOutput(rid=rid, success=True, message="", num_paused_requests=0)

    async def _write_bucket(self, request: Any) -> Any:
        await asyncio.sleep(BUCKET_S)
        if self._has_open_update:
            bucket, checkpoint = request.serialized_named_tensors[0].decode().split()
            self.weights = self.weights._replace(**{bucket: int(checkpoint)})
            self.label = request.weight_version
        return io_struct.UpdateWeightsFromTensorReqOutput(success=self._has_open_update, message="bucket")

    async def _fetch(self, request: FetchWeightsReq) -> FetchWeightsReqOutput:
        donor, offered = self.world.offers.pop(request.ticket)
        self.weights = self.weights._replace(first=offered.first)
        await asyncio.sleep(COPY_S)
        if is_complete := donor.is_alive and donor.weights == offered:
            self.weights = offered
        else:
            self.world.failed_to_copy.add(self.group)
        return FetchWeightsReqOutput(ticket=request.ticket, success=is_complete, message="copy")


class WeightsReplica(Replica):
    """The `Ranks` as one frontend sees them."""

    def __init__(self, world: WeightsWorld, channel: FakeChannel) -> None:
        super().__init__(world, channel)
        self.ranks = world.ranks[channel.group]
        #: by wire id: the version of each token, as the scheduler reports it at the end
        self.labels: dict[str, list[str]] = {}

    def receive(self, message: Any) -> None:
        super().receive(message)
        if isinstance(message, TokenizedGenerateReqInput):
            resume = resume_of(message)
            spans = spans_of(resume.versions, len(resume.output_ids)) if resume else []
            self.labels[message.rid] = [span.version for span in spans for _ in range(span.start, span.end)]
        elif not isinstance(message, AbortReq):
            self.world.beside(self.ranks.execute(message, self))

    def _report_start(self, job: Job, is_repeated: bool = False) -> None:
        version = {"weight_version": self.ranks.label, "first_token": job.generated, "is_repeated": is_repeated}
        self.channel.put(StartedReqOutput(rid=job.message.rid, recomputed_tokens=0, **version))

    def report_new_label(self) -> None:
        for job in (*self.queue, *self.running):
            if job.is_started and not self.is_over:
                self._report_start(job, is_repeated=True)

    async def becomes_idle(self, timeout_s: float) -> bool:
        deadline = self.world.loop.now + timeout_s
        while (self.queue or self.running) and not self.ranks.is_paused:
            if self.is_over or self.world.loop.now >= deadline:
                return False
            await asyncio.sleep(STEP_S)
        return True

    async def _step(self) -> None:
        async with self.ranks.busy:
            if not self.ranks.is_paused and (self.queue or self.running):
                return await super()._step()
        await asyncio.sleep(STEP_S)

    def _next_token(self, job: Job) -> int:
        self.labels[job.message.rid].append(self.ranks.label)
        return self.ranks.weights.token
