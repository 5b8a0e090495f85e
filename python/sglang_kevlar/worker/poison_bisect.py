"""Identifies the poison request that has crashed the scheduler, so that it cannot crash the next group too.

After an exception the scheduler's state cannot be trusted, so the group restarts and its requests resume on other
groups. If one of them is the cause, the next group would crash as well. So before its epoch ends, it replays the
suspects and bisects them; their outputs are discarded. A request is the poison if it raises an exception again when it
runs alone, and a harmless request passes afterwards. If memory has run out and every request passes in a smaller batch,
the cause is the load.

A faulty replica can give the same result, so the frontend of a fleet's server asks for further proof (`core.proof`).
"""

from __future__ import annotations

import copy
import logging
import time
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from http import HTTPStatus
from traceback import walk_tb
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from sglang.srt.managers.io_struct import AbortReq, TokenizedGenerateReqInput
from sglang.srt.managers.schedule_batch import Req, ScheduleBatch
from sglang.srt.runtime_context import get_parallel

from sglang_kevlar.core import clock
from sglang_kevlar.core.batch_sizes import BATCH_LIMIT, BatchSize
from sglang_kevlar.core.causes import is_out_of_memory
from sglang_kevlar.core.evidence import BlameVerdict
from sglang_kevlar.core.resume_state import POISON_ERR_TYPE, ResumeState
from sglang_kevlar.runtime.bootstrap import describe
from sglang_kevlar.upstream import contract
from sglang_kevlar.upstream.adapter import scheduler_api
from sglang_kevlar.worker.batch_limiter import batch_rules
from sglang_kevlar.worker.collectives import min_over_ranks
from sglang_kevlar.worker.messages import as_resumed
from sglang_kevlar.worker.synthetic import request_like
from sglang_kevlar.worker.trace import Trace

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler

logger = logging.getLogger(__name__)

#: The time limit of all trials together, because the group's other requests wait. A forward pass is never interrupted.
SEARCH_TIMEOUT_S = 3.0
#: A request is replayed without its last `_TOKENS_BACK` tokens, because the last token may be the cause, and passes
#: once it has generated `_TRIAL_TOKENS` tokens.
_TOKENS_BACK = 2
_TRIAL_TOKENS = 4
#: A request with a longer output is not replayed: recomputing it would take too long.
_MAX_OUTPUT_TOKENS = 1024
#: the time within which all ranks of a group raise an exception that a request has caused
_BARRIER_TIMEOUT_S = 0.2
_BARRIER_POLL_INTERVAL_S = 0.002
#: how long to wait for ZMQ's I/O thread to send the verdict before the process exits
_SEND_DELAY_S = 0.02


def suspects_of(error: BaseException) -> list[Req]:
    """The requests that the scheduler was working on when it raised ``error``: one, or those of a batch."""
    work = next(_work_at(error), None)
    if work is None:
        return []
    return [work] if isinstance(work, Req) else list(work.reqs)


def batch_at(error: BaseException) -> ScheduleBatch | None:
    """The batch that the scheduler was working on when it raised ``error``."""
    return next((work for work in _work_at(error) if isinstance(work, ScheduleBatch)), None)


def _work_at(error: BaseException) -> Iterator[Req | ScheduleBatch]:
    """The requests and batches in the traceback, the innermost first."""
    for frame, _ in reversed([*walk_tb(error.__traceback__)]):
        # Arguments only: after a loop over requests, a local variable still holds the last request.
        code = frame.f_code
        for name in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]:
            value = frame.f_locals.get(name)
            if isinstance(value, Req | ScheduleBatch):
                yield value


class TrialOverError(Exception):
    """Ends a trial: the request has passed, or there is no time left."""


class Trial:
    """Requests that run in isolation. The scheduler calls `step` in each loop iteration, instead of receiving."""

    def __init__(self, messages: Sequence[Any], deadline: float) -> None:
        self._messages = messages
        self._deadline = deadline
        self._count = len(messages)
        #: each request's output length when it was queued
        self._begun: dict[Req, int] = {}
        self.passed = False

    def begin(self, req: Req) -> None:
        """The scheduler is about to queue a request."""
        self._begun.setdefault(req, len(req.output_ids))

    def step(self) -> list[Any]:
        """The messages to dispatch in this iteration. Raises TrialOverError."""
        ended = sum(req.finished() or len(req.output_ids) >= had + _TRIAL_TOKENS for req, had in self._begun.items())
        # The ranks' clocks differ, and all ranks must leave their loops in the same iteration.
        states = np.array([clock.monotonic() <= self._deadline, ended == self._count], np.int64)
        in_time, self.passed = map(bool, min_over_ranks(states))
        if self.passed or not in_time:
            raise TrialOverError
        messages, self._messages = self._messages, ()
        return [_with_own_images(message) for message in messages]


class _Finding(NamedTuple):
    #: the message of the request that makes the scheduler raise, and that exception
    poison: tuple[Any, Exception] | None = None
    #: whether every suspect has run without an exception
    have_all_passed: bool = False


class PoisonBisect:
    """One search, after a scheduler's loop has raised an exception."""

    def __init__(
        self,
        scheduler: Scheduler,
        loop: Callable[[], None],
        may_blame_request: Callable[[Trace], bool] = lambda trace: True,
    ) -> None:
        """``loop``: SGLang's event loop, which calls `KevlarScheduler.ingest_requests` in each iteration.
        ``may_blame_request``: see `RankPlugin.may_blame_request`.
        """
        self._scheduler = scheduler
        self._loop = loop
        self._may_blame_request = may_blame_request
        self._deadline = clock.monotonic() + SEARCH_TIMEOUT_S
        #: what the trials have raised
        self.traces: list[Trace] = []
        self.verdict = BlameVerdict.OPEN

    def run(self, error: Exception) -> Any:
        """The scheduler has raised ``error``. If a request is the cause, tell its frontend, and return its message."""
        # Shortest output first: the newest requests have not yet shown that they can be computed.
        suspects = sorted(suspects_of(error), key=lambda req: len(req.output_ids))
        messages = [message for req in suspects if (message := _replay_message(req)) is not None]
        if not messages or not _all_ranks_raised():
            return None
        with outputs_discarded(self._scheduler):
            finding = self._search(messages)
            may_be_load = is_out_of_memory(describe(error)) and contract.holds(BATCH_LIMIT)
            if may_be_load and self._fit_smaller_batches(finding):
                if len(messages) == len(suspects):
                    self._report_load()
                return None
            # Some faults appear only in a batch with requests of another type, and some only without them.
            found = finding.poison or self._search(messages, with_neighbor=True).poison
        if found is None:
            return None
        message, raised = found
        cause = " ".join(f"{type(raised).__name__}: {raised}".split())[:300]
        if not self._may_blame_request(Trace.of(raised)):
            logger.error("Request %r crashed the scheduler, but may run in new processes: %s", message.rid, cause)
            return message
        self.verdict = BlameVerdict.REQUEST
        took = SEARCH_TIMEOUT_S - self._deadline + clock.monotonic()
        logger.error("Request %r crashed the scheduler (identified in %.2f s): %s", message.rid, took, cause)
        text = f"Request {message.rid} crashes the scheduler that runs it: {cause}"
        status = HTTPStatus.INTERNAL_SERVER_ERROR
        reason = {"type": "abort", "status_code": status, "message": text, "err_type": POISON_ERR_TYPE}
        abort = AbortReq(rid=message.rid, finished_reason=reason)
        self._scheduler.ipc_channels.send_to_tokenizer.send_output(abort, message)
        time.sleep(_SEND_DELAY_S)
        return message

    def _search(self, suspects: list[Any], with_neighbor: bool = False) -> _Finding:
        #: the batches that have yet to run, the next one last
        untried = _halves(suspects)
        while untried:
            some = untried.pop()
            raised, passed = self._try([*some, harmless(some[0])] if with_neighbor else some)
            if passed and raised is None:
                if untried:  # the cause is in the other half, if it is a request
                    untried += _halves(untried.pop())
            elif raised is None:
                return _Finding()  # no time is left, or a rank is missing
            elif len(some) > 1:
                untried += _halves(some)
            else:
                # If a harmless request fails too, the scheduler itself is broken.
                _, is_healthy = self._try([harmless(some[0])])
                return _Finding((some[0], raised) if is_healthy else None)
        return _Finding(have_all_passed=True)

    def _fit_smaller_batches(self, finding: _Finding) -> bool:
        """Whether all requests pass in smaller batches. A prompt that is too much by itself is tried in chunks."""
        if finding.poison is None:
            return finding.have_all_passed
        scheduler, record = self._scheduler, self._scheduler.batches.record
        smallest = batch_rules(scheduler).smallest_prefill(record.ran_well.prefill_tokens)
        if smallest >= record.running.prefill_tokens:
            return False
        scheduler.batch_limit = BatchSize(prefill_tokens=smallest)
        culprit, _ = finding.poison
        raised, _ = self._try([culprit])
        return raised is None  # a long prompt may not finish in time, and is then tried under the frontend's limit

    def _report_load(self) -> None:
        batches = self._scheduler.batches
        logger.error("Memory ran out with %s, and its requests ran in smaller batches.", batches.record.running)
        batches.on_too_large()
        self.verdict = BlameVerdict.LOAD

    def _try(self, messages: Sequence[Any]) -> tuple[Exception | None, bool]:
        """Run these requests and no other. Returns the exception that the scheduler raises, and whether all passed."""
        scheduler = self._scheduler
        forget_requests(scheduler)
        trial = scheduler.trial = Trial(messages, self._deadline)
        raised: Exception | None = None
        try:
            scheduler.device_module.synchronize()  # an interrupted pass may still read the rows that are free now
            self._loop()
        except TrialOverError:
            pass
        except Exception as error:
            raised = error
            self.traces.append(Trace.of(error))
        finally:
            scheduler.trial = None
        return (raised, trial.passed) if _all_ranks_raised() else (None, False)


def _halves(messages: list[Any]) -> list[list[Any]]:
    """The second half and then the first; one message stays one batch."""
    middle = (len(messages) + 1) // 2
    return [half for half in (messages[middle:], messages[:middle]) if half]


@contextmanager
def outputs_discarded(scheduler: Scheduler) -> Iterator[None]:
    """Discard the scheduler's outputs in this context. KV that it computes, now or later, is never exposed."""
    scheduler.stop_exposing_kv()
    with nothing_sent(scheduler):
        yield


@contextmanager
def nothing_sent(scheduler: Scheduler) -> Iterator[None]:
    senders = [scheduler.ipc_channels.send_to_tokenizer, scheduler.ipc_channels.send_to_detokenizer]
    for sender in senders:
        sender.send_output = lambda *_, **__: None
    try:
        yield
    finally:
        for sender in senders:
            del sender.send_output


def forget_requests(scheduler: Scheduler) -> None:
    """Drop all requests from the scheduler, without freeing their KV."""
    scheduler.running_batch = ScheduleBatch(reqs=[], batch_is_full=False)
    scheduler.last_batch = None
    scheduler_api.forget_all_requests(scheduler)
    pool = scheduler.req_to_token_pool
    # Dropped requests never free their rows.
    pool.free_slots = list(range(1, pool.size + 1))


def _all_ranks_raised() -> bool:
    """Whether every rank of the group has raised an exception, and not only this one because another has crashed."""
    parallel = get_parallel()
    if parallel.pp_size > 1 or parallel.attn_dp_size > 1:
        return False  # the ranks work on different requests
    if parallel.tp_size == 1:
        return True
    try:
        return _all_arrive(torch.distributed.distributed_c10d._get_default_store(), parallel.tp_rank, parallel.tp_size)
    except RuntimeError:  # the first rank, which has the store, has crashed
        return False


def _all_arrive(store: Any, rank: int, ranks: int) -> bool:
    """A barrier with a timeout on every rank, and with the same result on all.

    Gloo's monitored barrier times out only on the first rank, and that timeout breaks its process group.
    """
    barrier = f"kevlar barrier {store.add(f'kevlar barriers of rank {rank}', 1)}"
    deadline = clock.monotonic() + _BARRIER_TIMEOUT_S
    arrived = store.add(barrier, 1)
    while arrived < ranks and clock.monotonic() < deadline:
        time.sleep(_BARRIER_POLL_INTERVAL_S)
        arrived = store.add(barrier, 0)
    first_result = store.compare_set(f"{barrier} result", "", "all" if arrived == ranks else "some")
    return bool(first_result == b"all")


def for_replay(message: Any) -> Any:
    """The copy of a message to attach to its `Req`. It lacks image features, which are large and which the `Req`
    has."""
    if message.mm_inputs is not None:
        message = copy.copy(message)
        message.mm_inputs = ()
    return message


def _replay_message(req: Req) -> Any:
    """The message that replays the last tokens of a request, or None if the request cannot be replayed."""
    message = req.__dict__.get("kevlar_message")
    if message is None or len(req.output_ids) > _MAX_OUTPUT_TOKENS:
        return None
    if message.mm_inputs is not None:  # `for_replay` has left the images to the `Req`
        images = req.multimodal_inputs
        if images is None or any(
            item.feature is None and item.precomputed_embeddings is None for item in images.mm_items
        ):
            return None  # SGLang has freed the features
        message = copy.copy(message)
        message.mm_inputs = images
    if not isinstance(message, TokenizedGenerateReqInput):
        return message
    if message.session_params is not None:
        return None
    output = array("q", req.output_ids[:-_TOKENS_BACK])
    return as_resumed(message, ResumeState(output_ids=output, input_logprobs_sent=True) if output else None)


def _with_own_images(message: Any) -> Any:
    """Copy the image items: the scheduler frees a finished request's features, and the next trial may need them."""
    if message.mm_inputs is None:
        return message
    message, images = copy.copy(message), copy.copy(message.mm_inputs)
    images.mm_items = [copy.copy(item) for item in images.mm_items]
    message.mm_inputs = images
    return message


def harmless(message: Any) -> Any:
    """A minimal request of the same type, which uses no special feature."""
    return request_like(message, f"harmless {message.rid}", array("q", [1, 1]))
