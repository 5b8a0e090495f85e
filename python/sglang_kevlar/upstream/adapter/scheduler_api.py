"""The base class of our scheduler, and what it needs of the model worker."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from sglang.srt.distributed.communication_op import attn_cp_tp_broadcast_pyobj
from sglang.srt.managers import scheduler
from sglang.srt.managers.scheduler_components.prefill_admission import AddReqResult
from sglang.srt.runtime_context import get_parallel, get_schedule, max_speculative_num_draft_tokens

from sglang_kevlar.upstream import contract
from sglang_kevlar.upstream.adapter import is_1_0_1

if TYPE_CHECKING:
    import torch


#: Faster than `super()` in each step. The module's attribute may be replaced by a subclass later.
_Upstream = scheduler.Scheduler
_IS_1_0_1 = is_1_0_1()

#: what the ``PrefillAdder`` returns for a request that has to wait for the next batch
END_OF_BATCH: Any = AddReqResult.OTHER
#: whether the request receiver pulls a pair of messages and header, and not only the messages
PULLS_HEADER = not _IS_1_0_1
#: the attributes in which our request receivers differ from SGLang's
RECEIVER_OPTIONS: dict[str, Any] = {}

if not _IS_1_0_1:
    from sglang.srt.managers.scheduler_components.prefill_admission import PrefillOutcome
    from sglang.srt.managers.scheduler_components.request_frame import broadcast_req_frame, req_broadcast_groups

    END_OF_BATCH = PrefillOutcome(admitted=False, scan_verdict=AddReqResult.OTHER)
    # For a multimodal model, SGLang would use MessagePack between ranks, which cannot carry the ranks' own messages.
    RECEIVER_OPTIONS = {"use_multimodal_ipc": False, "batch_wire": pickle}


class Scheduler(_Upstream):  # type: ignore[misc, valid-type]
    """SGLang's scheduler, whose sampling depends on nothing but the tokens of a request."""

    #: how many tokens of each request a decode step computes at most
    step_tokens = 1
    #: the messages that arrived in this step of a pipeline, and whether the next stage has them already
    _received: list[Any]
    _relayed = False
    #: whether the overlap schedule should process the pending result before it launches the next batch
    wants_result_early = False

    def should_process_last_batch_early(self, last_batch: Any) -> bool:
        if self.wants_result_early and last_batch is not None and len(self.inflight_steps):
            return True
        return bool(_Upstream.should_process_last_batch_early(self, last_batch))

    def maybe_init_spec_worker(self) -> None:
        self._prepare_speculation()
        super().maybe_init_spec_worker()

    if _IS_1_0_1:

        def maybe_init_draft_worker(self) -> None:
            self._prepare_speculation()
            super().maybe_init_draft_worker()

        @property
        def active_worker(self) -> Any:
            return self.model_worker

    def _prepare_speculation(self) -> None:
        if not self.spec_algorithm.is_none():
            self.step_tokens = max_speculative_num_draft_tokens() or 1
            if contract.holds("exact-speculation"):
                from sglang_kevlar.upstream.adapter import verification

                verification.install()

    # --- pipeline parallelism

    def relay_messages_now(self, messages: list[Any]) -> None:
        """Send this step's messages to the next stage before they are dispatched, instead of afterwards.

        ``messages`` are about to be dispatched. They differ from those that arrived while a pause is held back.
        """
        self._pp_commit_comm_work(self.send_req_work)  # type: ignore[has-type]
        self.send_req_work = self._pp_send_reqs_to_next_stage(self._received)
        self._relayed = True

    def init_pp_loop_state(self) -> None:
        super().init_pp_loop_state()
        pause, flush = self.pause_state, self.flush_wrapper

        def take_inputs(received: list[Any], **options: Any) -> list[Any]:
            self._received = received
            return type(pause).take_inputs(pause, received, **options)

        def prepare_pp_probe(vote: Any) -> bool:
            # The probe for a flush travels with a step's messages. If those have left, it waits for the next step.
            return not self._relayed and type(flush).prepare_pp_probe(flush, vote)

        pause.take_inputs, flush.prepare_pp_probe = take_inputs, prepare_pp_probe

    def _pp_send_reqs_to_next_stage(self, recv_reqs: list[Any]) -> list[Any]:
        if self._relayed:
            self._relayed = False
            return []
        return super()._pp_send_reqs_to_next_stage(recv_reqs)


def overlaps(running: Any) -> bool:
    """Whether the scheduler launches a batch before it has processed the result of the last one."""
    return bool(get_schedule().launches_before_result)


def is_paused(running: Any) -> bool:
    return bool(running.pause_state.paused)


def broadcast_in_dp_rank(receiver: Any, messages: list[Any], header: Any = None) -> Any:
    """Give all ranks of a DP rank the ``messages`` of its first rank, and the clock by which they sort their queues."""
    if _IS_1_0_1:
        return attn_cp_tp_broadcast_pyobj(messages)
    groups = req_broadcast_groups(get_parallel())
    messages, receiver.last_header = broadcast_req_frame(messages, header, groups=groups, codec=receiver.batch_wire)
    return messages


def keeps_result_local(running: Any, slot: int) -> bool:
    """Whether the last stage of a prefill worker sends no tokens for the microbatch in flight in ``slot``."""
    return not _IS_1_0_1 and bool(running.mb_metadata[slot].pd_local_result)


def new_token_ratio(running: Any) -> float:
    """The share of a running request's remaining output that admission reserves KV for."""
    if _IS_1_0_1:
        return float(running.new_token_ratio_tracker.current)
    return float(running.decode_token_estimator.new_token_ratio)


def set_queue(queue: Any, reqs: Iterable[Any]) -> None:
    """Let one of the scheduler's queues hold these requests, in this order. None of them may be in another queue."""
    reqs = list(reqs)
    kept = set(reqs)
    queue._leave([req for req in queue if req not in kept])
    queue._join([req for req in reqs if req not in queue])
    queue.reorder(reqs)


def before_queue_is_sorted(running: Any, action: Callable[[], None]) -> None:
    """Call ``action`` whenever the scheduler is about to choose a prefill batch. It may change the waiting queue."""
    sort = running.schedule_planner.calc_priority

    def calc_priority(*args: Any, **options: Any) -> Any:
        action()
        return sort(*args, **options)

    running.schedule_planner.calc_priority = calc_priority


def find_leak(running: Any) -> str:
    """SGLang's account of its KV pools if that does not add up, and else "". No request may hold KV."""
    checker = running.invariant_checker
    if checker.get_skip_idle_pool_checks():
        return ""
    has_leak, accounts = checker._check_all_pools(running.pool_stats_observer.get_pool_stats())
    return "; ".join(filter(None, accounts)) if has_leak else ""


def forget_all_requests(running: Any) -> None:
    """Take all requests out of the scheduler's queues, and drop pending results, without freeing anything."""
    for queue in running.request_lists().values():
        queue._leave(list(queue))
    while len(running.inflight_steps):
        running.inflight_steps.popleft()
    if running.enable_unified_memory:
        _retire_forward_passes(running.token_to_kv_pool_allocator)


def _retire_forward_passes(allocator: Any) -> None:
    """A unified pool expects the result of each pass that was launched, in their order.

    The caller has to wait for the device before the pool hands out a page again.
    """
    from sglang.srt.mem_cache.kv.alloc.forward_steps import ForwardLaunch, forward_steps_of

    if (steps := forward_steps_of(allocator)) is None:
        return
    for number in [*steps._events]:
        steps.forward_processed(ForwardLaunch(number))
    steps.forward_processed(steps.forward_launched())  # in place of a launch that the exception has interrupted


@contextmanager
def before_tokens_are_counted(model_worker: Any, action: Callable[[torch.Tensor], None]) -> Iterator[None]:
    """Let ``action`` change sampled tokens before penalties and watermarks count them, if that happens in the pass."""
    sampler = getattr(model_worker, "target_worker", model_worker).model_runner.sampler

    def forward(*args: Any, **options: Any) -> torch.Tensor:
        tokens = type(sampler).forward(sampler, *args, **options)
        action(tokens)
        return tokens

    sampler.forward = forward
    try:
        yield
    finally:
        del sampler.forward


def add_full_chunk(adder: Any, add: Callable[..., Any], req: Any, *args: Any, **options: Any) -> Any:
    """Call ``add``, the adder's ``add_chunked_req``, without the share that the policy leaves to waiting requests."""
    if _IS_1_0_1:
        adder.chunked_req_limit = None
        return add(req, *args, **options)
    _planned_tokens, *alignment = args
    return add(req, adder.chunk_budget(req), *alignment)


@contextmanager
def prefill_adder(running: Any, subclass: Callable[[type], type]) -> Iterator[None]:
    """Let the scheduler fill prefill batches with the class that ``subclass`` makes of its ``PrefillAdder``."""
    if _IS_1_0_1:
        adder = subclass(running.get_prefill_adder_class())
        running.get_prefill_adder_class = lambda: adder
        try:
            yield
        finally:
            del running.get_prefill_adder_class
        return
    original = scheduler.PrefillAdder
    scheduler.PrefillAdder = subclass(original)
    try:
        yield
    finally:
        scheduler.PrefillAdder = original
