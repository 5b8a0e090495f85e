"""Rejects a message whose handler raises an exception, instead of crashing the scheduler with all its requests.

An exception at that point has not affected other requests. And if the scheduler crashed, the frontend would send the
same request to the next group, which would crash too.

Only a change to the model that fails halfway still ends the scheduler, which first tells the frontend why.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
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
from sglang_kevlar.worker.blame import feature_of
from sglang_kevlar.worker.messages import MEMORY_REQUESTS, REQUESTS, WEIGHT_UPDATES, RefusedReqOutput
from sglang_kevlar.worker.poison_bisect import harmless

if TYPE_CHECKING:
    from sglang.srt.managers.io_struct import ProfileReq
    from sglang.srt.managers.scheduler import Scheduler


logger = logging.getLogger(__name__)

#: If one of these requests fails halfway, the state of the model is unknown, so the scheduler must exit.
_MODEL_CHANGES = (
    *WEIGHT_UPDATES,
    *MEMORY_REQUESTS,
    LoadLoRAAdapterFromTensorsReqInput,
    LoadLoRAAdapterReqInput,
    UnloadLoRAAdapterReqInput,
)
#: These errors are caused by the message itself, so all ranks of a group raise the same one. After any other error, one
#: rank might reject a request that another accepts, and the ranks would compute different batches.
_DETERMINISTIC_ERRORS = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    LookupError,
    NotImplementedError,
    TypeError,
    ValueError,
)
#: After this many rejections in a row, a harmless request tests whether the scheduler itself is broken.
MAX_REJECTIONS_IN_A_ROW = 100
#: how much of an error's text the client gets
_MAX_CAUSE_CHARS = 300
#: The frontend restarts a group whose reply contains these words (`server.control_requests`).
_PARTIALLY_UPDATED = "the model may be partially updated"
#: how long the frontend has to do that, before the scheduler exits by itself
EXIT_DELAY_S = 1.0


class NotStartedError(ValueError):
    """A control request was rejected before it changed anything. The text says why."""


def guard_payloads(worker: Any, ranks: Any) -> None:
    """If one rank cannot deserialize its tensors, fail the update on all ranks before any has changed its model.

    Otherwise the ranks that could read their payloads would load them, and then wait for the failed rank. ``worker`` is
    SGLang's TP worker of this rank, and ``ranks`` the process group whose members each read a payload.
    """
    read = type(worker).deserialize_own_rank  # the instance may hold a wrapper from an earlier epoch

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
    """Wraps SGLang's request dispatcher, and replies with an error to a message whose handler raises."""

    def __init__(
        self, dispatch: Callable[[Any], Any], scheduler: Scheduler, ranks: int, changes_model: tuple[type, ...] = ()
    ) -> None:
        """``ranks``: the size of the group. ``changes_model``: features' message types that write to the model."""
        self._changes_model = (*_MODEL_CHANGES, *changes_model)
        self._dispatch = dispatch
        self._scheduler = scheduler
        self._caught = Exception if ranks == 1 else _DETERMINISTIC_ERRORS
        self._rejected_in_a_row = 0

    def __call__(self, message: Any) -> Any:
        # SGLang may dispatch a message in a later step than it arrived in, and its handler may leave work pending.
        self._scheduler.is_quiet = False
        reply = self._handle(message)
        if isinstance(message, WEIGHT_UPDATES) and not messages_api.succeeded(reply):
            self._scheduler.on_weights_update_failed()
        return reply

    def _handle(self, message: Any) -> Any:
        try:
            self._check_memory(message)
            reply = self._dispatch(message)
        except NotStartedError as reason:
            return RefusedReqOutput(request=type(message).__name__, message=str(reason)[:_MAX_CAUSE_CHARS])
        except self._caught as error:
            if feature_of(error) not in (None, "sampling-guard"):  # here, the guard only validates parameters
                raise
            self._rejected_in_a_row += 1
            if isinstance(message, self._changes_model):
                self._report_partial_update(message, error)
                raise
            if self._rejected_in_a_row >= MAX_REJECTIONS_IN_A_ROW and isinstance(message, REQUESTS):
                self._probe_with_harmless(message)
            return self._rejection(message, error)
        self._rejected_in_a_row = 0
        return reply

    def _probe_with_harmless(self, message: Any) -> None:
        """Raises if the scheduler cannot queue even a harmless request."""
        other = harmless(message)
        self._dispatch(other)
        self._dequeue(other.rid)
        self._rejected_in_a_row = 0

    def _check_memory(self, message: Any) -> None:
        """Raise NotStartedError where SGLang's scheduler would crash although it has changed nothing."""
        scheduler: Any = self._scheduler
        if isinstance(message, ReleaseMemoryOccupationReqInput):
            if not scheduler.is_fully_idle(ignore_waiting=scheduler_api.is_paused(scheduler)):
                raise NotStartedError("requests are still running")
            torch.get_device_module().synchronize()  # a copy for KV cache replication may still read the pool
        elif isinstance(message, ResumeMemoryOccupationReqInput):
            released = scheduler.weight_updater.offload_tags
            if missing := set(message.tags or GPU_MEMORY_ALL_TYPES) - released:
                raise NotStartedError(f"{', '.join(sorted(missing))}: not released")

    def _report_partial_update(self, message: Any, error: Exception) -> None:
        """Tell the frontend that a request has changed only part of the model, which is why this group restarts."""
        kind = type(message).__name__
        logger.error(
            "%s failed halfway through changing the model; restarting this worker group.", kind, exc_info=error
        )
        cause = f"{type(error).__name__}: {error}"[:_MAX_CAUSE_CHARS]
        reply = RefusedReqOutput(request=kind, message=f"{cause} ({_PARTIALLY_UPDATED})")
        self._scheduler.ipc_channels.send_to_tokenizer.send_output(reply, message)
        time.sleep(EXIT_DELAY_S)

    def _rejection(self, message: Any, error: Exception) -> AbortReq | RefusedReqOutput:
        kind = type(message).__name__
        rid = message.rid if isinstance(message, BaseReq) else ""
        logger.error("Rejected %s %r: its handler raised an exception.", kind, rid, exc_info=error)
        cause = f"{type(error).__name__}: {error}"[:_MAX_CAUSE_CHARS]
        if not isinstance(message, REQUESTS):
            return RefusedReqOutput(request=kind, message=cause)
        self._dequeue(message.rid)
        text = f"Request {message.rid} was rejected by the scheduler: {cause}"
        reason = {"type": "abort", "status_code": HTTPStatus.BAD_REQUEST, "message": text, "err_type": "invalid"}
        return AbortReq(rid=message.rid, finished_reason=reason)

    def _dequeue(self, rid: str | None) -> None:
        """Remove the request from the queues, in case the exception came after it was queued."""
        for queue in (self._scheduler.waiting_queue, self._scheduler.grammar_manager.grammar_queue):
            scheduler_api.set_queue(queue, [req for req in queue if req.rid != rid])


def guard_profiler(
    scheduler: Scheduler, make_profiler: Callable[[], None], outside_pass: Callable[[], AbstractContextManager[None]]
) -> None:
    """Call ``make_profiler`` to give the scheduler a profiler, now and after each failed profile.

    SGLang's profiler runs before each batch. If it cannot do what a client asked for earlier, for example write to a
    directory, it raises there and crashes the scheduler. With this guard, only the profile ends. It also writes its
    trace there, which can take minutes, so it runs in ``outside_pass``.
    """
    make_profiler()
    profiler = scheduler.profiler_manager
    dispatch, before_batch = profiler._profile, profiler._profile_batch_predicate

    def checked(request: ProfileReq) -> Any:
        if request.profile_by_stage and not request.num_steps:
            raise ValueError("profile_by_stage needs num_steps")
        profiler._profile_batch_predicate = guarded  # until now it had nothing to do
        return dispatch(request)

    def guarded(batch: Any) -> None:
        try:
            with outside_pass():
                before_batch(batch)
        except Exception:
            logger.exception("Profiling failed; the profile is stopped.")
            # The profiler may be in the middle of a profile, so it gets the state of a new one. The object stays,
            # because DP attention holds its methods.
            make_profiler()
            profiler.__dict__ = vars(scheduler.profiler_manager) | {"_profile": checked}
            scheduler.profiler_manager = profiler

    profiler._profile = checked
