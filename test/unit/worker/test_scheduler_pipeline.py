"""The heartbeat of a pipeline stage: its own work has a deadline, and waiting for the previous stage has none."""

from __future__ import annotations

from collections import deque
from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.fakes.beats import Beats
from kevlar_testing.fakes.scheduler_fakes import TextRequest, idle_worker
from kevlar_testing.release_lines import needs_1_0_2
from sglang_cpu import torchvision_shim
from sglang_kevlar.worker.batch_limiter import BatchTracker
from sglang_kevlar.worker.pass_times import PassTimes

torchvision_shim.install()
pytest.importorskip("sglang")

from sglang.srt.managers.scheduler import Scheduler  # noqa: E402

from sglang_kevlar.kv.messages import ShadowPlanReq  # noqa: E402
from sglang_kevlar.kv.persistent.connector import PersistentKVConnector  # noqa: E402
from sglang_kevlar.worker import scheduler  # noqa: E402
from sglang_kevlar.worker.forced_decode import ForcedDecode  # noqa: E402
from sglang_kevlar.worker.scheduler import KevlarScheduler  # noqa: E402


def decode(requests: int) -> Any:
    return SimpleNamespace(forward_mode=SimpleNamespace(is_extend=lambda: False), reqs=[TextRequest()] * requests)


@pytest.mark.parametrize(
    ("later", "seen"),
    [
        # With a microbatch in flight, the heartbeat reports work again after the wait for requests.
        (True, ["wait", "wait", 3, "wait", 3, "wait", "idle", "wait"]),
        (False, [3, "idle"]),
    ],
)
def test_only_a_later_stage_reports_a_wait_phase(monkeypatch: pytest.MonkeyPatch, later: bool, seen: list[Any]) -> None:
    for name in ("process_input_requests", "_pp_recv_proxy_tensors", "run_batch", "on_idle"):
        monkeypatch.setattr(Scheduler, name, lambda self, *_: None)
    monkeypatch.setattr(Scheduler, "ingest_requests", lambda self: self.process_input_requests([]) or [])
    stage: Any = KevlarScheduler.__new__(KevlarScheduler)
    beats = Beats()
    monkeypatch.setattr(KevlarScheduler, "heartbeat", beats)
    stage._later_stage, stage._running_batch_tokens = later, deque(maxlen=2)
    stage.batches = BatchTracker(lambda record: None)
    stage._forced, stage._pass_times = ForcedDecode(idle_worker()), PassTimes()

    stage.ingest_requests()
    stage._pp_recv_proxy_tensors()
    stage.run_batch(decode(3))
    stage.ingest_requests()
    stage._pp_recv_proxy_tensors()
    stage.on_idle()
    stage.ingest_requests()
    assert beats.seen == seen


def test_requests_that_follow_a_plan_are_received_in_the_same_step(monkeypatch: pytest.MonkeyPatch) -> None:
    plan = ShadowPlanReq(content="weights")
    come = [[plan, "first"], ["second"], ["later"]]
    monkeypatch.setattr(Scheduler, "ingest_requests", lambda self: come.pop(0))
    monkeypatch.setattr(scheduler, "get_parallel", lambda: SimpleNamespace(pp_size=1))
    rank: Any = KevlarScheduler.__new__(KevlarScheduler)
    rank._followed_by_requests = PersistentKVConnector.followed_by_requests
    assert rank.ingest_requests() == [plan, "first", "second"]
    assert rank.ingest_requests() == ["later"]


def test_messages_relayed_early_are_not_sent_to_the_next_stage_again(monkeypatch: pytest.MonkeyPatch) -> None:
    sent: list[Any] = []
    monkeypatch.setattr(Scheduler, "_pp_commit_comm_work", lambda self, work: None)
    monkeypatch.setattr(Scheduler, "_pp_send_reqs_to_next_stage", lambda self, data, *_: sent.append(data) or ["work"])
    monkeypatch.setattr(Scheduler, "_pp_send_output_to_next_stage", lambda self, *args: sent.append(args[-1]))
    stage: Any = KevlarScheduler.__new__(KevlarScheduler)
    stage.pp_group = SimpleNamespace(is_first_rank=False, is_last_rank=False)
    stage.send_req_work = stage.send_output_work = stage.mbs = stage.last_rank_comm_queue = None
    stage.pp_outputs = "tokens"
    first: list[Any] = []
    stage._received = first
    stage._release_next_stage(first)
    assert sent == [first, "tokens"] and stage.pp_outputs is None
    assert stage._pp_send_reqs_to_next_stage(first) == []
    assert stage._pp_send_reqs_to_next_stage([]) == ["work"]
    assert len(sent) == 3


@needs_1_0_2("earlier releases send the tokens of each last chunk to the first stage")
def test_the_first_stage_does_not_wait_for_tokens_that_the_last_stage_keeps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduler, "get_parallel", lambda: SimpleNamespace(pp_size=3))
    monkeypatch.setattr(scheduler, "_pp_can_skip_output_comm", lambda batch: False)
    monkeypatch.setattr(Scheduler, "_pp_recv_dict_from_prev_stage", lambda self: "tokens")
    stage: Any = KevlarScheduler.__new__(KevlarScheduler)
    stage.running_mbs = stage.mbs = [decode(1) for _ in range(3)]
    stage.running_batch = stage.mbs[0]
    stage.mb_metadata = [SimpleNamespace(pd_local_result=is_local) for is_local in (False, True, False)]
    stage._pp_tensor_dict_inbox = {"output": []}
    stage._release_last_stage()
    assert stage._pp_tensor_dict_inbox == {"output": ["tokens"]}
