"""Refuses a message that raises an exception, where upstream's scheduler would end with all its requests.

Such an exception, raised while the scheduler takes a message in, has not affected other requests. And if the scheduler
ended, the frontend would send the same request to the next group, which would end, too.

Only a change of the model that fails in the middle ends the scheduler. It says why before.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

import torch
from sglang.srt.constants import GPU_MEMORY_ALL_TYPES
from sglang.srt.managers.io_struct import (
    AbortReq,
    BaseReq,
    LoadLoRAAdapterFromTensorsReqInput,
    LoadLoRAAdapterReqInput,
    ReleaseMemoryOccupationReqInput,
    ResumeMemoryOccupationReqInput,
    UnloadLoRAAdapterReqInput,
)

from sglang_kevlar.upstream.adapter import messages_api, scheduler_api
from sglang_kevlar.worker.messages import MEMORY_REQUESTS, REQUESTS, WEIGHT_UPDATES, RefusedReqOutput, tag_of
from sglang_kevlar.worker.poison_bisect import harmless

if TYPE_CHECKING:
    from sglang.srt.managers.io_struct import ProfileReq
    from sglang.srt.managers.scheduler import Scheduler


logger = logging.getLogger(__name__)

#: If one of these requests fails in the middle, the state of the model is unknown. So the scheduler has to end.
_CHANGES_OF_THE_MODEL = (
    *WEIGHT_UPDATES,
    *MEMORY_REQUESTS,
    LoadLoRAAdapterFromTensorsReqInput,
    LoadLoRAAdapterReqInput,
    UnloadLoRAAdapterReqInput,
)
#: These errors come from the message itself, so all ranks of a group raise the same one. With any other error, one rank
#: might refuse a request that another takes, and the ranks would compute different batches.
_CAUSED_BY_THE_MESSAGE = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    LookupError,
    NotImplementedError,
    TypeError,
    ValueError,
)
#: After so many refusals in a row, the scheduler itself may be broken. Then it has to end.
REFUSALS_IN_A_ROW = 100
#: the most characters of an error's cause that a client is told
_CAUSE_LENGTH = 300
#: The frontend restarts a group whose answer has these words (`server.control_requests`).
_HALF_DONE = "the model may be partially updated"
#: seconds that the frontend has to do that, before the scheduler ends by itself
TOLD = 1.0


class NotStartedError(ValueError):
    """A control request cannot be followed, and has changed nothing yet. The text says why."""


def guard_payloads(worker: Any, ranks: Any) -> None:
    """Let a payload of tensors that one rank cannot read fail in all ranks, before any of them has changed its model.

    One that read its own would otherwise load it, and then wait for the others. ``worker`` is upstream's worker of this
    rank, and ``ranks`` the process group of those that read a payload each.
    """
    read = type(worker).deserialize_own_rank  # the worker may have served another epoch, with another process group

    def read_together(payloads: Any) -> Any:
        tensors, reason = None, None
        try:
            tensors = read(worker, payloads)
        except Exception as error:
            reason = f"the tensors cannot be read: {type(error).__name__}: {error}"
        reasons = [reason]
        if torch.distributed.get_world_size(group=ranks) > 1:
            reasons *= torch.distributed.get_world_size(group=ranks)
            torch.distributed.all_gather_object(reasons, reason, group=ranks)
        if any(reasons):
            raise NotStartedError(next(filter(None, reasons)))
        return tensors

    worker.deserialize_own_rank = read_together


class GuardedIntake:
    """Stands in for upstream's dispatcher of arriving messages, and answers those that raise an exception."""

    def __init__(
        self, take_in: Callable[[Any], Any], scheduler: Scheduler, ranks: int, changes_model: tuple[type, ...] = ()
    ) -> None:
        """``ranks``: the size of the group. ``changes_model``: features' message types that write to the model."""
        self._changes_model = (*_CHANGES_OF_THE_MODEL, *changes_model)
        self._take_in = take_in
        self._scheduler = scheduler
        self._caught = Exception if ranks == 1 else _CAUSED_BY_THE_MESSAGE
        self._refused_in_a_row = 0

    def __call__(self, message: Any) -> Any:
        answer = self._answer(message)
        if isinstance(message, WEIGHT_UPDATES) and not messages_api.succeeded(answer):
            self._scheduler.on_weights_update_failed()
        return answer

    def _answer(self, message: Any) -> Any:
        try:
            self._check_memory(message)
            answer = self._take_in(message)
        except NotStartedError as reason:
            return RefusedReqOutput(request=tag_of(type(message)), message=str(reason)[:_CAUSE_LENGTH])
        except self._caught as error:
            self._refused_in_a_row += 1
            if isinstance(message, self._changes_model):
                self._tell(message, error)
                raise
            if self._refused_in_a_row >= REFUSALS_IN_A_ROW and isinstance(message, REQUESTS):
                self._take_in_harmless(message)
            return self._refusal(message, error)
        self._refused_in_a_row = 0
        return answer

    def _take_in_harmless(self, message: Any) -> None:
        """Raise an exception if the scheduler takes in no request any more, whatever is in it."""
        other = harmless(message)
        self._take_in(other)
        self._forget(other.rid)
        self._refused_in_a_row = 0

    def _check_memory(self, message: Any) -> None:
        """Raise NotStartedError where upstream's scheduler would end although it has changed nothing."""
        scheduler: Any = self._scheduler
        if isinstance(message, ReleaseMemoryOccupationReqInput):
            if not scheduler.is_fully_idle(ignore_waiting=scheduler_api.is_paused(scheduler)):
                raise NotStartedError("requests still run")
        elif isinstance(message, ResumeMemoryOccupationReqInput):
            released = scheduler.weight_updater.offload_tags
            if missing := set(message.tags or GPU_MEMORY_ALL_TYPES) - released:
                raise NotStartedError(f"{', '.join(sorted(missing))}: not released")

    def _tell(self, message: Any, error: Exception) -> None:
        """Answer a request that has changed a part of the model. Its sender cannot know otherwise why this ends."""
        kind = tag_of(type(message))
        logger.error("%s failed in the middle, so this group starts again", kind, exc_info=error)
        cause = f"{type(error).__name__}: {error}"[:_CAUSE_LENGTH]
        answer = RefusedReqOutput(request=kind, message=f"{cause} ({_HALF_DONE})")
        self._scheduler.ipc_channels.send_to_tokenizer.send_output(answer, message)
        time.sleep(TOLD)

    def _refusal(self, message: Any, error: Exception) -> AbortReq | RefusedReqOutput:
        kind = tag_of(type(message))
        rid = message.rid if isinstance(message, BaseReq) else ""
        logger.error("%s %r cannot be taken in, and is refused", kind, rid, exc_info=error)
        cause = f"{type(error).__name__}: {error}"[:_CAUSE_LENGTH]
        if not isinstance(message, REQUESTS):
            return RefusedReqOutput(request=kind, message=cause)
        self._forget(message.rid)
        said = f"Request {message.rid} cannot be taken in by the scheduler: {cause}"
        reason = {"type": "abort", "status_code": HTTPStatus.BAD_REQUEST, "message": said, "err_type": "invalid"}
        return AbortReq(rid=message.rid, finished_reason=reason)

    def _forget(self, rid: str | None) -> None:
        """Take the request out of the queues, in case the exception came after it was put there."""
        for queue in (self._scheduler.waiting_queue, self._scheduler.grammar_manager.grammar_queue):
            scheduler_api.set_queue(queue, [req for req in queue if req.rid != rid])


def guard_profiler(scheduler: Scheduler, make_profiler: Callable[[], None]) -> None:
    """Let ``make_profiler`` give the scheduler a profiler, now and after each profile that failed.

    Upstream's profiler runs before each batch. If it cannot do what a client asked for earlier, for example write into
    a folder, it raises an error there. Here, only the profile ends then.
    """
    make_profiler()
    take_in, before_batch = scheduler.profiler_manager._profile, scheduler.profiler_manager._profile_batch_predicate

    def checked(request: ProfileReq) -> Any:
        if request.profile_by_stage and not request.num_steps:
            raise ValueError("profile_by_stage needs num_steps")
        return take_in(request)

    def guarded(batch: Any) -> None:
        try:
            before_batch(batch)
        except Exception:
            logger.exception("The profile failed, and ends here")
            # The old profiler may be in the middle of a profile, so the next one starts with a new profiler.
            guard_profiler(scheduler, make_profiler)

    scheduler.profiler_manager._profile = checked
    scheduler.profiler_manager._profile_batch_predicate = guarded
