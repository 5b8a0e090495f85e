"""Finds the request of which a scheduler ends, so that it ends no other group.

After an exception, nobody knows what the scheduler's state is worth. So the group ends, and its requests go on in
others. But if one of them is the cause, the next group would end of it, too. Before this process ends, it therefore
computes the requests again that may be the cause, and halves them until one is left. Nobody gets what comes of that.
The request for which the scheduler raises an exception again is the culprit, if a harmless one passes behind it.
"""

from __future__ import annotations

import copy
import logging
import time
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np
import torch
from sglang.srt.managers.io_struct import AbortReq, TokenizedGenerateReqInput
from sglang.srt.managers.schedule_batch import Req, ScheduleBatch
from sglang.srt.runtime_context import get_parallel
from sglang.srt.sampling.sampling_params import SamplingParams

from sglang_kevlar.core.resume_state import POISON_ERR_TYPE, ResumeState
from sglang_kevlar.upstream.adapter import scheduler_api
from sglang_kevlar.worker.collectives import min_over_ranks
from sglang_kevlar.worker.messages import as_resumed

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler

logger = logging.getLogger(__name__)

#: For how many seconds trials may last, because the other requests of the group wait. A forward pass is not cut.
LONGEST_SEARCH = 3.0
#: A request is computed again from two tokens before its last one on, because that one may be the cause, and for this
#: many tokens.
_TOKENS_BACK = 2
_TOKENS = 4
#: With so many tokens of output, a request is not tried: it would take too long to compute them again.
_LONGEST_OUTPUT = 1024
#: seconds within which all ranks of a group raise an exception that comes from a request
_MEET_WITHIN = 0.2
#: seconds for which the verdict is on its way at most: ZMQ sends it in a thread of its own
_SENT_WITHIN = 0.02


def suspects_of(error: BaseException) -> list[Req]:
    """The requests that the scheduler was working on when it raised ``error``: one, or those of a batch."""
    frames = []
    trace = error.__traceback__
    while trace is not None:
        frames.append(trace.tb_frame)
        trace = trace.tb_next
    for frame in reversed(frames):
        # Not all variables: behind a loop over requests, the last one is still there.
        code = frame.f_code
        for name in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]:
            value = frame.f_locals.get(name)
            if isinstance(value, Req):
                return [value]
            if isinstance(value, ScheduleBatch):
                return list(value.reqs)
    return []


class TrialOverError(Exception):
    """Ends a trial: the request has passed, or there is no time left."""


class Trial:
    """Requests that run alone. `step` is called in each turn of the scheduler's loop, in place of new messages."""

    def __init__(self, messages: Sequence[Any], deadline: float) -> None:
        self._messages = messages
        self._deadline = deadline
        self._count = len(messages)
        #: how many tokens each request has had at first, by what the scheduler has made of the message
        self._begun: dict[Req, int] = {}
        self.passed = False

    def begin(self, req: Req) -> None:
        """The scheduler is about to queue a request."""
        self._begun.setdefault(req, len(req.output_ids))

    def step(self) -> list[Any]:
        """Raises TrialOverError."""
        ended = sum(req.finished() or len(req.output_ids) >= had + _TOKENS for req, had in self._begun.items())
        # The clocks of the ranks differ, and all have to leave their loops in the same turn.
        states = np.array([time.monotonic() <= self._deadline, ended == self._count], np.int64)
        in_time, self.passed = map(bool, min_over_ranks(states))
        if self.passed or not in_time:
            raise TrialOverError
        messages, self._messages = self._messages, ()
        return [_with_own_images(message) for message in messages]


class PoisonBisect:
    """One for the end of a scheduler."""

    def __init__(self, scheduler: Scheduler, loop: Callable[[], None]) -> None:
        """``loop``: upstream's, which calls `KevlarScheduler.ingest_requests` in each turn."""
        self._scheduler = scheduler
        self._loop = loop
        self._deadline = time.monotonic() + LONGEST_SEARCH

    def run(self, error: Exception) -> None:
        """The scheduler has raised ``error``. If a request is the cause, tell its frontend."""
        # What came last has not shown yet that it can be computed.
        suspects = sorted(suspects_of(error), key=lambda req: len(req.output_ids))
        messages = [message for req in suspects if (message := _again(req)) is not None]
        if not messages or not _all_ranks_are_here():
            return
        with in_silence(self._scheduler):
            # Some faults show only in a batch with requests of another kind, and some only without.
            found = self._search(messages) or self._search(messages, in_company=True)
        if found is None:
            return
        message, raised = found
        cause = " ".join(f"{type(raised).__name__}: {raised}".split())[:300]
        took = LONGEST_SEARCH - self._deadline + time.monotonic()
        logger.error("the scheduler ends of request %r, as was found out in %.2f s: %s", message.rid, took, cause)
        said = f"Request {message.rid} ends the scheduler that computes it: {cause}"
        status = HTTPStatus.INTERNAL_SERVER_ERROR
        reason = {"type": "abort", "status_code": status, "message": said, "err_type": POISON_ERR_TYPE}
        abort = AbortReq(rid=message.rid, finished_reason=reason)
        self._scheduler.ipc_channels.send_to_tokenizer.send_output(abort, message)
        time.sleep(_SENT_WITHIN)

    def _search(self, suspects: list[Any], in_company: bool = False) -> tuple[Any, Exception] | None:
        """The request for which the scheduler raises an exception, and that exception."""
        while True:
            some = suspects[: (len(suspects) + 1) // 2]
            raised, passed = self._try([*some, harmless(some[0])] if in_company else some)
            if raised is None and not passed:
                return None  # no time is left, or a rank is missing
            if raised is None:
                suspects = suspects[len(some) :]
                if not suspects:
                    return None
            elif len(some) > 1:
                suspects = some
            else:
                # If this does not pass either, the scheduler computes nothing any more.
                return (some[0], raised) if self._try([harmless(some[0])])[1] else None

    def _try(self, messages: Sequence[Any]) -> tuple[Exception | None, bool]:
        """Run these requests and no other. Returns the exception that the scheduler raises, and whether all passed."""
        scheduler = self._scheduler
        forget_requests(scheduler)
        trial = scheduler.trial = Trial(messages, self._deadline)
        raised: Exception | None = None
        try:
            self._loop()
        except TrialOverError:
            pass
        except Exception as error:
            raised = error
        finally:
            scheduler.trial = None
        return (raised, trial.passed) if _all_ranks_are_here() else (None, False)


@contextmanager
def in_silence(scheduler: Scheduler) -> Iterator[None]:
    """Nobody gets what the scheduler sends, and what it writes into its KV pool gets no names, now and later."""
    scheduler.stop_exposing_kv()
    senders = [scheduler.ipc_channels.send_to_tokenizer, scheduler.ipc_channels.send_to_detokenizer]
    for sender in senders:
        sender.send_output = lambda *_, **__: None
    try:
        yield
    finally:
        for sender in senders:
            del sender.send_output


def forget_requests(scheduler: Scheduler) -> None:
    """Leave out all requests that the scheduler knows."""
    scheduler.running_batch = ScheduleBatch(reqs=[], batch_is_full=False)
    scheduler.last_batch = None
    scheduler_api.forget_all_requests(scheduler)
    pool = scheduler.req_to_token_pool
    # Requests that were left out never give back their rows.
    pool.free_slots = list(range(1, pool.size + 1))


def _all_ranks_are_here() -> bool:
    """Whether every rank of the group has raised an exception, and not only this one because another is dead."""
    parallel = get_parallel()
    if parallel.pp_size > 1 or parallel.attn_dp_size > 1:
        return False  # ranks are at different requests
    if parallel.tp_size == 1:
        return True
    try:
        torch.distributed.monitored_barrier(parallel.world_group.cpu_group, timedelta(seconds=_MEET_WITHIN))
    except RuntimeError:
        return False
    return True


def for_replay(message: Any) -> Any:
    """The copy of a message to attach to its `Req`. It lacks image features, which are large and which the `Req`
    has."""
    if message.mm_inputs is not None:
        message = copy.copy(message)
        message.mm_inputs = ()
    return message


def _again(req: Req) -> Any:
    """What makes the scheduler compute the last tokens of a request again. None if that cannot be done here."""
    message = req.__dict__.get("kevlar_message")
    if message is None or len(req.output_ids) > _LONGEST_OUTPUT:
        return None
    if message.mm_inputs is not None:  # `worker.resume` has left them to the request
        images = req.multimodal_inputs
        if images is None or any(
            item.feature is None and item.precomputed_embeddings is None for item in images.mm_items
        ):
            return None  # they were deleted
        message = copy.copy(message)
        message.mm_inputs = images
    if not isinstance(message, TokenizedGenerateReqInput):
        return message
    if message.session_params is not None:
        return None
    output = array("q", req.output_ids[:-_TOKENS_BACK])
    return as_resumed(message, ResumeState(output_ids=output, input_logprobs_sent=True) if output else None)


def _with_own_images(message: Any) -> Any:
    """The scheduler deletes the features of a request that has ended, and the next trial may need them."""
    if message.mm_inputs is None:
        return message
    message, images = copy.copy(message), copy.copy(message.mm_inputs)
    images.mm_items = [copy.copy(item) for item in images.mm_items]
    message.mm_inputs = images
    return message


def harmless(message: Any) -> Any:
    """A request of the same type, without anything in it that another client's request could not have."""
    made = made_up_request(type(message), f"harmless {message.rid}", array("q", [1, 1]))
    made.time_stats = message.time_stats
    if not isinstance(message, TokenizedGenerateReqInput):
        made.sampling_params = message.sampling_params
    return made


def made_up_request(kind: type[Any], rid: str, prompt: array[int]) -> Any:
    """``kind``: the type of the message, for generation or for an embedding."""
    fields: dict[str, Any] = {field.name: None for field in msgspec.structs.fields(kind) if field.required}
    fields |= {"rid": rid, "input_ids": prompt}
    if not issubclass(kind, TokenizedGenerateReqInput):
        return kind(**fields)
    sampling = SamplingParams(max_new_tokens=_TOKENS, top_p=0.9, ignore_eos=True)
    sampling.normalize(None)
    fields |= {"sampling_params": sampling, "stream": True}
    fields |= {"return_logprob": False, "logprob_start_len": -1, "top_logprobs_num": 0}
    return kind(**fields)
