"""When a serving rank records its canary, and how that gives way. The scheduler is the test's."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.managers.io_struct import (  # noqa: E402
    AbortReq,
    FlushCacheReqInput,
    UnloadLoRAAdapterReqInput,
    UpdateWeightFromDiskReqInput,
)
from sglang.srt.managers.scheduler_components.pause_state import PauseState  # noqa: E402

from sglang_kevlar.rank_reuse.canary import Canary  # noqa: E402
from sglang_kevlar.rank_reuse.canary_recorder import MAX_DEFERRED_STEPS, MAX_FAILURES, CanaryRecorder  # noqa: E402
from sglang_kevlar.worker.messages import CANARY_RID_PREFIX, HEALTH_PROBE_PREFIX, WEIGHT_WRITERS  # noqa: E402
from sglang_kevlar.worker.self_check import greedy  # noqa: E402

UPDATE = UpdateWeightFromDiskReqInput(model_path="/w")


def request(adapter: str | None = None, rid: str = "a client's") -> Any:
    made = greedy([1, 2], 1)
    made.rid, made.lora_id = rid, adapter
    return made


class FakeCanary:
    lacks = Canary.lacks

    def __init__(self) -> None:
        self.references: dict[str | None, str] = {None: "of the self-check"}
        self.gives_results = True

    def requests(self, adapter: str | None) -> list[Any]:
        return [request(adapter)]

    def add_reference(self, adapter: str | None, reqs: list[Any]) -> bool:
        if self.gives_results:
            self.references[adapter] = "recorded"
        return self.gives_results


class Scheduler:
    forward_ct = 0
    running_batch = last_batch = None

    def __init__(self) -> None:
        self.queue: list[Any] = []
        self.pause_state = PauseState()
        self.weight_updater = SimpleNamespace(_session=None, offload_tags=set())
        self.canary = FakeCanary()
        self.recorder = CanaryRecorder(self, self.canary, WEIGHT_WRITERS)

    def request_lists(self) -> dict[str, list[Any]]:
        return {"waiting": self.queue}

    def handle_generate_request(self, message: Any) -> None:
        self.queue.append(SimpleNamespace(rid=message.rid, lora_id=message.lora_id, inflight_steps=0, finished=bool))

    def step(self, *messages: Any) -> None:
        self.recorder.before_messages([*messages])
        for message in messages:
            if hasattr(message, "input_ids"):
                self.handle_generate_request(message)
        self.recorder.after_messages(may_begin=True)

    def serve(self, *messages: Any) -> list[str | None]:
        """Handle the messages, and finish all requests. Returns the adapters of the canary's requests among them."""
        self.step(*messages)
        adapters = [req.lora_id for req in self.queue if req.rid.startswith(CANARY_RID_PREFIX)]
        self.queue.clear()
        self.step()
        return adapters


def test_the_first_client_after_an_update_begins_one_recording() -> None:
    scheduler = Scheduler()
    assert scheduler.serve(request()) == []
    assert scheduler.serve(UPDATE) == scheduler.serve(request(rid=f"{HEALTH_PROBE_PREFIX}1")) == []
    assert scheduler.canary.references == {}
    assert [scheduler.serve(request()) for _ in range(2)] == [[None], []]
    assert scheduler.canary.references == {None: "recorded"}


@pytest.mark.parametrize("state", ["paused", "update is open", "memory is released"])
def test_no_recording_begins_before_generation_and_memory_have_resumed(state: str) -> None:
    scheduler = Scheduler()
    if state == "paused":
        scheduler.pause_state.pause()
    scheduler.weight_updater._session = object() if state == "update is open" else None
    scheduler.weight_updater.offload_tags = {"weights"} if state == "memory is released" else set()
    assert scheduler.serve(UPDATE, request()) == []


def test_one_adapter_of_a_client_has_a_reference_until_it_is_unloaded() -> None:
    scheduler = Scheduler()
    assert [scheduler.serve(request(adapter)) for adapter in "ab"] == [["a"], []]
    assert scheduler.serve(UnloadLoRAAdapterReqInput(lora_name="a", lora_id="a"), request("b")) == ["b"]
    assert scheduler.canary.references.keys() == {None, "b"}


def test_a_recording_that_an_update_overtakes_gives_no_reference() -> None:
    scheduler = Scheduler()
    scheduler.step(UPDATE, request())
    scheduler.serve(UPDATE)
    assert scheduler.canary.references == {}


def test_recordings_without_a_result_stop_until_the_next_update() -> None:
    scheduler = Scheduler()
    scheduler.canary.gives_results = False
    for _ in range(2):
        scheduler.serve(UPDATE)
        assert sum(len(scheduler.serve(request())) for _ in range(10 * MAX_FAILURES)) == MAX_FAILURES


@pytest.mark.parametrize("does_canary_leave", [True, False])
def test_an_admin_call_aborts_the_canary_and_waits_for_a_few_steps_at_most(does_canary_leave: bool) -> None:
    scheduler, (first, last), flush = Scheduler(), (request(), request()), FlushCacheReqInput()
    defer = scheduler.recorder.defer_messages
    scheduler.step(UPDATE, request())
    assert defer([first]) == ([first], [])
    assert defer([first, flush, last]) == ([first, AbortReq(rid=CANARY_RID_PREFIX)], [flush, last])
    if does_canary_leave:
        scheduler.queue.clear()
    else:
        assert all(defer([flush]) == ([], [flush]) for _ in range(MAX_DEFERRED_STEPS - 1))
    assert defer([flush]) == ([flush], [])
