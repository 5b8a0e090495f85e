"""How `KevlarScheduler` queues resumed requests, and the phases of its heartbeat."""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from kevlar_testing.fakes.beats import Beats
from kevlar_testing.fakes.scheduler_fakes import TextRequest, enqueue, idle_worker, queue_of
from sglang_cpu import torchvision_shim
from sglang_kevlar.core import clock
from sglang_kevlar.worker.batch_limiter import BatchTracker
from sglang_kevlar.worker.pass_times import PassTimes

torchvision_shim.install()
pytest.importorskip("sglang")

from sglang.srt.managers.io_struct import AbortReq, FlushCacheReqInput  # noqa: E402
from sglang.srt.managers.scheduler import Scheduler  # noqa: E402
from sglang.srt.model_executor.forward_batch_info import ForwardMode  # noqa: E402
from sglang.srt.sampling.sampling_params import SamplingParams  # noqa: E402

from sglang_kevlar.core.resume_state import ResumeState  # noqa: E402
from sglang_kevlar.kv.replication.connector import ReplicationConnector  # noqa: E402
from sglang_kevlar.worker import scheduler as scheduler_module  # noqa: E402
from sglang_kevlar.worker.forced_decode import ForcedDecode  # noqa: E402
from sglang_kevlar.worker.messages import ResumedGenerateReqInput  # noqa: E402
from sglang_kevlar.worker.queue_reporter import REPORT_INTERVAL_S  # noqa: E402
from sglang_kevlar.worker.scheduler import KevlarScheduler  # noqa: E402


class FakeReq(TextRequest):
    """The fields of SGLang's Req that a resume reads and writes."""

    def __init__(self, rid: str, **changes: Any) -> None:
        fields = {
            "rid": rid,
            "origin_input_ids": array("q", [1, 2, 3]),
            "output_ids": array("q"),
            "sampling_params": SamplingParams(max_new_tokens=10),
            "custom_logit_processor": None,
            "return_logprob": False,
            "logprob_start_len": -1,
            "grammar": None,
            "to_finish": None,
            "finished_reason": None,
            "finished_len": None,
            "is_retracted": False,
            "retracted_stain": False,
            "send_token_offset": 0,
            "cached_tokens": 0,
        }
        super().__init__(**(fields | changes))

    def finished(self) -> bool:
        return self.finished_reason is not None

    def set_finish_with_abort(self, message: str, **_: Any) -> None:
        self.to_finish = message

    def _check_str_based_finish(self) -> bool:
        return False

    def _check_token_based_finish(self, tokens: Any) -> bool:
        return False


class Grammar:
    """Accepts tokens in ascending order."""

    def __init__(self) -> None:
        self.accepted: list[int] = []

    def is_terminated(self) -> bool:
        return False

    def accept_token(self, token: int) -> None:
        if self.accepted and token < self.accepted[-1]:
            raise ValueError("not accepted")
        self.accepted.append(token)


@pytest.fixture
def scheduler(monkeypatch: pytest.MonkeyPatch) -> Any:
    """A scheduler of which only the waiting queue works."""
    made = KevlarScheduler.__new__(KevlarScheduler)
    made.waiting_queue = queue_of()
    made.grammar_manager = SimpleNamespace(grammar_queue=[])
    made.dllm_config, made.running_batch = None, SimpleNamespace(batch_is_full=True)
    made.model_config = SimpleNamespace(vocab_size=100, dtype=torch.float32)
    made.batch_result_processor = SimpleNamespace(_maybe_update_reasoning_tokens=lambda req, ids: None)
    made._forced = ForcedDecode(idle_worker())
    made._running_batch_tokens = deque(maxlen=2)
    made.batches = BatchTracker(lambda record: None)
    made._pass_times, made.device, made.server_args = PassTimes(), "cpu", SimpleNamespace(nnodes=1)
    made.sent = []
    made.sent_to_detokenizer = []
    made.ipc_channels = SimpleNamespace(
        send_to_tokenizer=SimpleNamespace(send_output=lambda message, _: made.sent.append(message)),
        send_to_detokenizer=SimpleNamespace(send_output=lambda message, _: made.sent_to_detokenizer.append(message)),
    )
    monkeypatch.setattr(
        Scheduler, "_add_request_to_queue", lambda self, req, is_retracted=False: enqueue(self.waiting_queue, req)
    )
    return made


def arrive(scheduler: Any, monkeypatch: pytest.MonkeyPatch, req: FakeReq, resume: ResumeState, **changes: Any) -> None:
    """Deliver a ResumedGenerateReqInput, from which SGLang's handler creates ``req``."""

    def handle(self: Any, recv_req: Any) -> None:
        queue = self.grammar_manager.grammar_queue
        queue.append(req) if req.grammar == "compiling" else self._add_request_to_queue(req)

    monkeypatch.setattr(Scheduler, "handle_generate_request", handle)
    fields: dict[str, Any] = dict.fromkeys(["input_text", "input_ids", "input_embeds", "mm_inputs", "token_type_ids"])
    fields |= {"sampling_params": SamplingParams(), "return_logprob": False, "logprob_start_len": -1}
    fields |= {"top_logprobs_num": 0, "token_ids_logprob": None, "stream": True}
    scheduler.handle_resumed_request(ResumedGenerateReqInput(rid=req.rid, resume=resume, **(fields | changes)))


def test_resumed_requests_are_queued_first_in_arrival_order(scheduler: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    scheduler._add_request_to_queue(FakeReq("new1"))
    arrive(scheduler, monkeypatch, FakeReq("old1"), ResumeState(output_ids=array("q", [5])))
    scheduler._add_request_to_queue(FakeReq("new2"))
    arrive(scheduler, monkeypatch, FakeReq("old2"), ResumeState(output_ids=array("q", [5, 6])))
    assert [req.rid for req in scheduler.waiting_queue] == ["old1", "old2", "new1", "new2"]
    assert [list(req.output_ids) for req in scheduler.waiting_queue] == [[5], [5, 6], [], []]
    assert [req.send_token_offset for req in scheduler.waiting_queue] == [1, 2, 0, 0]


@pytest.mark.parametrize("looks_at_sampled", [False, True])
def test_forced_decode_is_used_unless_the_model_reads_sampled_tokens(scheduler: Any, looks_at_sampled: bool) -> None:
    scheduler.model_config.dtype, scheduler.use_ngram_embedding = torch.bfloat16, looks_at_sampled
    scheduler.spec_algorithm, scheduler.disable_radix_cache = SimpleNamespace(is_none=lambda: True), False
    tree = SimpleNamespace(match_full_device_prefix=lambda key: (4, None, None))
    scheduler.tree_cache, kept = SimpleNamespace(tree_core=tree), list[int]()
    scheduler._forced = SimpleNamespace(begin=lambda req, first: kept.append(first))
    scheduler.begin_forced_decode(FakeReq("r", output_ids=array("q", range(5)), extra_key=None, cache_salt=None))
    assert kept == ([] if looks_at_sampled else [2])


def test_resume_waits_for_the_grammar(scheduler: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    req = FakeReq("r", grammar="compiling")
    arrive(scheduler, monkeypatch, req, ResumeState(output_ids=array("q", [5, 7])))
    scheduler._add_request_to_queue(FakeReq("other"))
    assert [queued.rid for queued in scheduler.waiting_queue] == ["other"] and not req.output_ids
    req.grammar = Grammar()
    scheduler._add_request_to_queue(req)
    assert req.grammar.accepted == [5, 7] and list(req.output_ids) == [5, 7]
    assert [queued.rid for queued in scheduler.waiting_queue] == ["r", "other"]


def test_a_request_aborted_during_grammar_compilation_is_not_resumed(
    scheduler: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    req = FakeReq("r", grammar="compiling")
    arrive(scheduler, monkeypatch, req, ResumeState(output_ids=array("q", [5, 7])))
    req.grammar, req.to_finish = None, "Aborted by AbortReq."
    scheduler._add_request_to_queue(req)
    assert not req.output_ids and not req.is_retracted and req.to_finish == "Aborted by AbortReq."


@pytest.mark.parametrize("output_ids", [[], [100], [-1], list(range(10)), [9, 3]])
def test_an_invalid_resume_state_aborts_the_request_with_its_id(
    scheduler: Any, monkeypatch: pytest.MonkeyPatch, output_ids: list[int]
) -> None:
    arrive(scheduler, monkeypatch, FakeReq("bad~7", grammar=Grammar()), ResumeState(output_ids=array("q", output_ids)))
    (req,) = scheduler.waiting_queue
    assert "bad~7" in req.to_finish
    assert not req.output_ids and not req.is_retracted and req.send_token_offset == 0


def test_a_non_resumable_request_is_aborted_without_being_queued(
    scheduler: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    arrive(scheduler, monkeypatch, FakeReq("r~1"), ResumeState(output_ids=array("q", [5])), input_embeds=[[0.1]])
    assert not scheduler.waiting_queue
    (answer,) = scheduler.sent
    assert isinstance(answer, AbortReq) and answer.rid == "r~1"
    assert "r~1" in answer.finished_reason["message"] and "input embeddings" in answer.finished_reason["message"]


@pytest.fixture
def beats(scheduler: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Beats]:
    for name in ("run_batch", "process_input_requests", "on_idle", "_record_scheduler_state_for_paused_engine"):
        monkeypatch.setattr(Scheduler, name, lambda self, *args, **kwargs: None)
    monkeypatch.setattr(scheduler_module, "get_serving", lambda: SimpleNamespace(weight_version="1"))
    made = Beats()
    monkeypatch.setattr(KevlarScheduler, "heartbeat", made)
    yield made


def batch(requests: int, extend_tokens: int = 0) -> Any:
    return SimpleNamespace(
        forward_mode=ForwardMode.EXTEND if extend_tokens else ForwardMode.DECODE,
        reqs=[TextRequest(rid=f"r{i}") for i in range(requests)],
        # a decode batch keeps this value from its prefill
        extend_num_tokens=extend_tokens or 999,
        prefix_lens=[0],
        extend_lens=[extend_tokens or 999],
    )


def test_a_request_is_reported_as_started_once_at_its_first_batch(scheduler: Any, beats: Beats) -> None:
    """A request that crashes a group must have been reported before. A request that only waits is not reported."""
    resumed = TextRequest(rid="b", kevlar_resumed_context=30, prefix_indices=range(12), prefix_len=12)
    prefill = batch(0, extend_tokens=4)
    prefill.reqs = [TextRequest(rid="a"), resumed]
    scheduler.run_batch(prefill)
    scheduler.run_batch(prefill)  # the next chunk
    assert [(report.rid, report.recomputed_tokens) for report in scheduler.sent] == [("a", 0), ("b", 18)]
    assert scheduler.sent_to_detokenizer == scheduler.sent[1:]


def test_started_requests_are_reported_again_when_the_weight_version_changes(
    scheduler: Any, beats: Beats, monkeypatch: pytest.MonkeyPatch
) -> None:
    running, chunked = FakeReq("running"), FakeReq("chunked")
    running.output_ids = [5, 6]
    for req in (running, chunked):
        req.kevlar_started = True
    monkeypatch.setattr(KevlarScheduler, "chunked_req", chunked, raising=False)
    scheduler.collect_inflight_reqs = lambda: {running, FakeReq("not started")}
    monkeypatch.setattr(Scheduler, "record_weight_version_change", lambda self, new_version: None)
    scheduler.record_weight_version_change("1")
    reports = sorted((each.rid, each.weight_version, each.first_token, each.is_repeated) for each in scheduler.sent)
    assert reports == [("chunked", "1", 0, True), ("running", "1", 2, True)]


def test_heartbeat_reports_the_tokens_of_the_batches_in_flight(scheduler: Any, beats: Beats) -> None:
    scheduler.run_batch(batch(2, extend_tokens=4000))
    # With overlap this step waits for the result of the prefill.
    scheduler.run_batch(batch(2))
    scheduler.run_batch(batch(3))
    scheduler.on_idle()
    scheduler.run_batch(batch(1))
    assert beats.seen == [4000, 4002, 5, "idle", 1]


class Over(BaseException):
    pass


def test_kv_is_exported_after_the_forward_pass_completes_and_not_if_the_epoch_ends(
    scheduler: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a device the forward pass may still wait for another rank, and an aborted pass leaves garbage in the KV."""
    order: list[str] = []
    exporter = SimpleNamespace(before_result=lambda _: order.append("copied"))
    auditor = SimpleNamespace(before_result=lambda _: order.append("audited"))
    connector: Any = ReplicationConnector.__new__(ReplicationConnector)
    inheritance = SimpleNamespace(unproven_passes=0)
    connector.shadow = SimpleNamespace(exporter=exporter, follow_payoff=lambda: None, inheritance=inheritance)
    connector.promoter = SimpleNamespace(auditor=auditor)
    scheduler.set_features([connector])
    scheduler._forced = SimpleNamespace(is_active=False)
    monkeypatch.setattr(Scheduler, "process_batch_result", lambda *_: order.append("processed"))
    done = SimpleNamespace(synchronize=lambda: order.append("done"))
    scheduler.process_batch_result(batch(1, 5), SimpleNamespace(copy_done=done))
    assert order == ["done", "copied", "audited", "processed"]

    def leave() -> None:
        raise Over

    with pytest.raises(Over):
        scheduler.process_batch_result(batch(1), SimpleNamespace(copy_done=SimpleNamespace(synchronize=leave)))
    assert len(order) == 4


@pytest.mark.parametrize(("device", "stages", "waits"), [("cpu", 1, False), ("cuda", 1, True), ("cuda", 2, False)])
def test_a_result_without_an_event_is_waited_for_on_a_device(
    scheduler: Any, monkeypatch: pytest.MonkeyPatch, device: str, stages: int, waits: bool
) -> None:
    order: list[str] = []
    stream = SimpleNamespace(synchronize=lambda: order.append("done"))
    monkeypatch.setattr(torch.cuda, "current_stream", lambda: stream)
    monkeypatch.setattr(scheduler_module, "get_parallel", lambda: SimpleNamespace(pp_size=stages))
    scheduler.device, scheduler._exposes_kv = device, True
    monkeypatch.setattr(Scheduler, "process_batch_result", lambda *_: order.append("processed"))
    scheduler.process_batch_result(batch(1), SimpleNamespace(copy_done=None))
    assert order == ["done"] * waits + ["processed"]


def test_heartbeat_reports_control_requests_and_is_idle_during_a_pause(scheduler: Any, beats: Beats) -> None:
    scheduler.run_batch(batch(2))
    scheduler.process_input_requests([])
    scheduler.process_input_requests([FlushCacheReqInput()])
    scheduler._record_scheduler_state_for_paused_engine()
    assert beats.seen == [2, "control", 2, "idle"]


def test_decode_steps_share_a_heartbeat_until_it_is_old_or_something_else_happens(
    scheduler: Any, beats: Beats, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Scheduler, "process_batch_result", lambda *_: None)
    monkeypatch.setattr(KevlarScheduler, "_report_started", lambda *_: None)
    now = 100.0
    monkeypatch.setattr(clock, "monotonic", lambda: now)

    def beats_of(steps: int, extend_tokens: int = 0) -> list[Any]:
        nonlocal now
        beats.seen.clear()
        for _ in range(steps):
            scheduler.run_batch(step := batch(1 if extend_tokens else 2, extend_tokens))
            now += REPORT_INTERVAL_S / 19.5
            scheduler.process_batch_result(step, SimpleNamespace(copy_done=None))
        return beats.seen

    assert beats_of(21) == [2, 4], "the first step has no estimate yet"
    assert beats_of(41) == [4, 4, 4]
    assert beats_of(1, 500) == [502]
    assert beats_of(10) == [502, 4], "no later step has the prefill's deadline"
    scheduler.process_input_requests([FlushCacheReqInput()])
    assert beats_of(10) == [4]
    scheduler.on_idle()
    assert beats_of(10) == [2]


def test_the_scheduler_runs_without_a_heartbeat(scheduler: Any, beats: Beats, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(KevlarScheduler, "heartbeat", scheduler_module._NoHeartbeat())
    scheduler.run_batch(batch(2))
    scheduler.process_input_requests([FlushCacheReqInput()])
    scheduler.on_idle()
    assert beats.seen == []


def test_first_tokens_on_a_cpu_do_not_wait_for_the_next_pass(scheduler: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Scheduler, "run_batch", lambda self, batch: SimpleNamespace())
    monkeypatch.setattr(Scheduler, "should_process_last_batch_early", lambda self, batch: False)
    scheduler.device = "cpu"
    scheduler.inflight_steps = deque(["the pass with the first tokens"])
    batch = SimpleNamespace(
        forward_mode=ForwardMode.EXTEND, reqs=[], extend_num_tokens=5, prefix_lens=[], extend_lens=[]
    )
    scheduler.run_batch(batch)
    batch.forward_mode = ForwardMode.DECODE  # SGLang reuses the batch if no other requests run
    assert scheduler.should_process_last_batch_early(batch)
    scheduler.run_batch(batch)
    assert not scheduler.should_process_last_batch_early(batch)
