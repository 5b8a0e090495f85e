"""An exception in a message's handler rejects the message, and does not crash the scheduler."""

from __future__ import annotations

import pickle
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from kevlar_testing.fakes.frontend_fakes import tokenized
from kevlar_testing.fakes.scheduler_fakes import TextRequest, enqueue, queue_of
from sglang_kevlar.server.control_requests import spoiled
from sglang_kevlar.worker import intake
from sglang_kevlar.worker.intake import MAX_REJECTIONS_IN_A_ROW, GuardedIntake, guard_payloads

# isort: split
from sglang.srt.managers.io_struct import (
    LoadLoRAAdapterReqInput,
    ProfileReq,
    ReleaseMemoryOccupationReqInput,
    ResumeMemoryOccupationReqInput,
    UpdateWeightsFromTensorReqInput,
)


class FakeScheduler:
    def __init__(self, error: Exception | None, ranks: int = 1) -> None:
        self.error = error
        self.waiting_queue = queue_of(TextRequest(rid="before"))
        self.pause_state = SimpleNamespace(paused=False)
        self.grammar_manager = SimpleNamespace(grammar_queue=queue_of())
        self.answers: list[Any] = []
        tokenizer = SimpleNamespace(send_output=lambda answer, _: self.answers.append(answer))
        self.ipc_channels = SimpleNamespace(send_to_tokenizer=tokenizer)
        self.idle, self._engine_paused = True, False
        self.failed_updates = 0
        self.weight_updater = SimpleNamespace(offload_tags={"weights"})
        self.take = GuardedIntake(self._take_in, self, ranks)  # type: ignore[arg-type]

    def on_weights_update_failed(self) -> None:
        self.failed_updates += 1

    def is_fully_idle(self, ignore_waiting: bool) -> bool:
        return self.idle

    def _take_in(self, message: Any) -> str:
        enqueue(self.waiting_queue, TextRequest(rid=message.rid))
        if self.error is not None:
            raise self.error
        return "taken"


def test_a_request_that_raises_is_rejected_with_the_cause_and_dequeued() -> None:
    scheduler = FakeScheduler(OverflowError("too large"), ranks=2)
    answer = scheduler.take(tokenized("bad", [1]))
    assert answer.rid == "bad" and answer.finished_reason["status_code"] == 400
    assert "OverflowError: too large" in answer.finished_reason["message"]
    assert [req.rid for req in scheduler.waiting_queue] == ["before"]
    scheduler.error = None
    assert scheduler.take(tokenized("good", [1])) == "taken"


def test_a_control_request_that_raises_gets_a_reply_with_its_type() -> None:
    answer = FakeScheduler(RuntimeError("no such device")).take(ProfileReq())
    assert (answer.request, answer.success) == ("ProfileReq", False) and "no such device" in answer.message


def test_a_failed_model_change_is_reported_and_crashes_the_scheduler(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(intake, "EXIT_DELAY_S", 0)
    scheduler = FakeScheduler(KeyError("r"))
    with pytest.raises(KeyError):
        scheduler.take(LoadLoRAAdapterReqInput(lora_name="a", lora_path="/p"))
    (answer,) = scheduler.answers
    assert (answer.request, answer.success) == ("LoadLoRAAdapterReqInput", False) and "KeyError" in answer.message
    assert spoiled(answer.message), "the frontend lets the group go on"


def test_memory_release_with_running_requests_and_resume_without_release_are_refused() -> None:
    """SGLang's scheduler crashes in both cases, although it has changed nothing."""
    scheduler = FakeScheduler(None)
    assert scheduler.take(ReleaseMemoryOccupationReqInput()) == "taken"
    scheduler.idle = False
    assert "still run" in scheduler.take(ReleaseMemoryOccupationReqInput()).message
    assert scheduler.take(ResumeMemoryOccupationReqInput(tags=["weights"])) == "taken"
    assert "kv_cache" in scheduler.take(ResumeMemoryOccupationReqInput()).message


def test_unreadable_tensors_are_refused_repeatedly_without_a_crash() -> None:
    class Worker:
        def deserialize_own_rank(self, serialized_named_tensors: list[bytes]) -> Any:
            return pickle.loads(serialized_named_tensors[0])

    worker = Worker()
    scheduler = FakeScheduler(None)
    ranks = torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    try:
        for _ in range(2):  # as in a worker that serves a second epoch
            guard_payloads(worker, ranks)
        assert worker.deserialize_own_rank([pickle.dumps(5)]) == 5
        scheduler.take = GuardedIntake(lambda m: worker.deserialize_own_rank(m.serialized_named_tensors), scheduler, 1)  # type: ignore[arg-type]
        for _ in range(MAX_REJECTIONS_IN_A_ROW + 1):
            answer = scheduler.take(UpdateWeightsFromTensorReqInput(serialized_named_tensors=[b"no pickle"]))
            assert "the tensors cannot be read: UnpicklingError" in answer.message and not spoiled(answer.message)
        # Other groups may have applied this update, so this group must not continue with its weights.
        assert scheduler.failed_updates == MAX_REJECTIONS_IN_A_ROW + 1
    finally:
        torch.distributed.destroy_process_group()


def test_with_several_ranks_only_deterministic_errors_are_caught() -> None:
    with pytest.raises(MemoryError):
        FakeScheduler(MemoryError(), ranks=2).take(tokenized("any", [1]))
    assert FakeScheduler(MemoryError(), ranks=1).take(tokenized("any", [1])).rid == "any"


def test_many_bad_requests_in_a_row_do_not_crash_the_scheduler() -> None:
    """For example, the prompts of one batch request may all have the same mistake."""
    scheduler = FakeScheduler(None)
    take_in = scheduler._take_in

    def refuse_bad(message: Any) -> str:
        scheduler.error = ValueError("no embeddings") if message.rid.startswith("bad") else None
        return take_in(message)

    scheduler.take = GuardedIntake(refuse_bad, scheduler, 1)  # type: ignore[arg-type]
    for number in range(2 * MAX_REJECTIONS_IN_A_ROW + 1):
        assert scheduler.take(tokenized(f"bad{number}", [1])).finished_reason["status_code"] == 400
    assert [req.rid for req in scheduler.waiting_queue] == ["before"]


def test_a_scheduler_that_rejects_even_a_harmless_request_crashes() -> None:
    scheduler = FakeScheduler(ValueError("broken"))
    for number in range(MAX_REJECTIONS_IN_A_ROW - 1):
        scheduler.take(tokenized(f"r{number}", [1]))
    with pytest.raises(ValueError):
        scheduler.take(tokenized("last", [1]))
