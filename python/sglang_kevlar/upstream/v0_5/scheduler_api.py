"""See `v1_0.scheduler_api`."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from sglang.srt.distributed.communication_op import attn_cp_tp_broadcast_pyobj
from sglang.srt.managers import scheduler
from sglang.srt.managers.schedule_policy import AddReqResult, PrefillAdder
from sglang.srt.managers.scheduler_components.output_sender import SenderWrapper
from sglang.srt.managers.scheduler_components.output_streamer import SchedulerOutputStreamer
from sglang.utils import TypeBasedDispatcher

from sglang_kevlar.upstream.v0_5.flags_api import IS_0_5_21
from sglang_kevlar.upstream.v0_5.penalties import count_inputs
from sglang_kevlar.upstream.v0_5.sessions import guard_sessions

if TYPE_CHECKING:
    import torch

__all__ = [
    "END_OF_BATCH",
    "PULLS_HEADER",
    "RECEIVER_OPTIONS",
    "REPLICA_COUNT",
    "AddReqResult",
    "OutputStreamer",
    "Scheduler",
    "ToDetokenizer",
    "TypeBasedDispatcher",
    "add_full_chunk",
    "admission_cap",
    "before_queue_is_sorted",
    "before_tokens_are_counted",
    "broadcast_in_dp_rank",
    "find_leak",
    "forget_all_requests",
    "guard_sessions",
    "input_sockets",
    "is_paused",
    "keeps_result_local",
    "new_token_ratio",
    "overlaps",
    "prefill_adder",
    "set_queue",
    "when_sampled",
]

REPLICA_COUNT = "dp_size" if IS_0_5_21 else "num_dp_ranks"
END_OF_BATCH = AddReqResult.OTHER
PULLS_HEADER = False
RECEIVER_OPTIONS: dict[str, Any] = {}


class ToDetokenizer(SenderWrapper):  # type: ignore[misc]
    """Drops empty per-request timings, which cost the receiving processes more time than the tokens do."""

    def send_output(self, output: Any, recv_obj: object = None) -> None:
        timings = getattr(output, "time_stats", None)
        if isinstance(timings, list):
            for each in timings:  # `any` would resume a generator for each request of each step
                if each.enable_metrics or each.has_timing_data:
                    break
            else:
                output.time_stats = None
        super().send_output(output, recv_obj)


class OutputStreamer(SchedulerOutputStreamer):  # type: ignore[misc]
    def stream_output(self, reqs: list[Any], return_logprob: bool, skip_req: Any = None) -> None:
        for req in reqs:
            if req.finished_len is not None:
                # SGLang also counts accepted drafts past the end of the response.
                req.reasoning_tokens = min(req.reasoning_tokens, req.finished_len)
        super().stream_output(reqs, return_logprob, skip_req)


class Scheduler(scheduler.Scheduler):  # type: ignore[misc]
    step_tokens = 1
    #: counts accepted drafts for penalties; None without speculative decoding
    _count_accepted: Callable[[Any], None] | None = None
    #: messages of this step that the next stage has already
    _relayed: list[Any] | None = None
    wants_result_early = False

    @property
    def active_worker(self) -> Any:
        return self.model_worker

    def is_disable_overlap_for_batch(self, batch: Any, *args: Any, **kwargs: Any) -> bool:
        if self.wants_result_early and len(self.result_queue):
            return True
        return bool(super().is_disable_overlap_for_batch(batch, *args, **kwargs))

    # --- penalties under the overlap schedule, and of drafts

    def maybe_init_draft_worker(self) -> None:
        if not self.spec_algorithm.is_none():
            from sglang_kevlar.upstream.v0_5 import verification  # 0.5.21 lacks what this imports

            verification.install()
            self._count_accepted = verification.count_accepted
            self.step_tokens = verification.drafts_of_a_step()
        super().maybe_init_draft_worker()

    @contextmanager
    def _forward_isolation(self, batch: Any, *, overlap: bool) -> Iterator[None]:
        if self._count_accepted is not None:
            self._count_accepted(batch)
        elif overlap:
            count_inputs(batch)
        with super()._forward_isolation(batch, overlap=overlap):
            yield

    # --- sessions

    def _reject_sampling_mask_request(self, req: Any, error_msg: str) -> None:
        super()._reject_sampling_mask_request(req, error_msg)
        if req.session is not None and req.session.streaming:
            req.session.abort_req()  # or the session would wait for this request

    # --- pipeline parallelism

    def relay_messages_now(self, messages: list[Any]) -> None:
        self._pp_commit_comm_work(self.send_req_work)  # type: ignore[has-type]
        self.send_req_work = self._pp_send_pyobj_to_next_stage(messages, async_send=True)
        self._relayed = messages

    def _pp_send_pyobj_to_next_stage(self, data: Any, async_send: bool = False) -> Any:
        if data is self._relayed:
            self._relayed = None
            return []
        return super()._pp_send_pyobj_to_next_stage(data, async_send)


def overlaps(running: Any) -> bool:
    return bool(running.enable_overlap)


def is_paused(running: Any) -> bool:
    return bool(running._engine_paused)


def input_sockets(running: Any) -> list[Any]:
    return [running.ipc_channels.recv_from_tokenizer, running.ipc_channels.recv_from_rpc]


def broadcast_in_dp_rank(receiver: Any, messages: list[Any], header: Any = None) -> Any:
    return attn_cp_tp_broadcast_pyobj(messages)


def keeps_result_local(running: Any, slot: int) -> bool:
    return False


def new_token_ratio(running: Any) -> float:
    return float(running.new_token_ratio_tracker.current)


def set_queue(queue: Any, reqs: Iterable[Any]) -> None:
    queue[:] = list(reqs)


def before_queue_is_sorted(running: Any, action: Callable[[], None]) -> None:
    sort = running.policy.calc_priority

    def calc_priority(*args: Any, **options: Any) -> None:
        action()
        sort(*args, **options)

    running.policy.calc_priority = calc_priority


def find_leak(running: Any) -> str:
    if running.enable_hisparse:  # SGLang does not check its pools either
        return ""
    has_leak, accounts = running.invariant_checker._check_all_pools(running.pool_stats_observer.get_pool_stats())
    return "; ".join(filter(None, accounts)) if has_leak else ""


def forget_all_requests(running: Any) -> None:
    running.chunked_req = None
    running.result_queue = deque()
    running.waiting_queue = []
    running.grammar_manager.grammar_queue.clear()


def when_sampled(result: Any, action: Callable[[Any], None]) -> None:
    # With a grammar, the overlap schedule samples only after it has processed the batch before.
    if (delayed := result.delay_sample_func) is None:
        action(result)
        return

    def sample() -> Any:
        sampled = delayed()
        action(sampled)
        return sampled

    result.delay_sample_func = sample


@contextmanager
def before_tokens_are_counted(model_worker: Any, action: Callable[[torch.Tensor], None]) -> Iterator[None]:
    """Penalties count the input tokens of the next pass (`penalties.count_inputs`)."""
    yield


def admission_cap(running: Any) -> int:
    return int(running.max_running_requests)


def add_full_chunk(adder: Any, add: Callable[..., Any], req: Any, *args: Any, **options: Any) -> Any:
    adder.chunked_req_limit = None
    return add(req, *args, **options)


@contextmanager
def prefill_adder(running: Any, subclass: Callable[[type], type]) -> Iterator[None]:
    scheduler.PrefillAdder = subclass(PrefillAdder)  # 0.5.21 has no method that returns the class
    try:
        yield
    finally:
        scheduler.PrefillAdder = PrefillAdder
