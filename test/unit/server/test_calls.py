"""Client calls: an abort ends all sub-requests of a call, and an adapter is released when no request uses it."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kevlar_testing.fakes.tokenizer_manager import Client, run, until
from sglang_kevlar.server.client_sessions import _Session
from sglang_kevlar.streams.resumable.progress import Progress

from sglang.srt.managers.io_struct import OpenSessionReqInput, OpenSessionReqOutput  # isort: skip
from kevlar_testing.fakes.tokenizer_manager import manager_with_adapter

pytestmark = pytest.mark.gate


@pytest.fixture
def manager(models, tmp_path):
    return manager_with_adapter(models, tmp_path)


CALLS: dict[str, dict[str, Any]] = {
    "one": {"text": "a"},
    "texts": {"text": ["a", "b", "c"]},
    "answers": {"text": "a", "sampling_params": {"n": 3, "max_new_tokens": 1}},
    "texts with answers": {"text": ["a", "b"], "sampling_params": {"n": 2, "max_new_tokens": 1}},
}


@pytest.mark.parametrize("early", [True, False])
@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_an_abort_ends_all_sub_requests_of_a_call_and_no_other_call(
    manager: Any, call: dict[str, Any], early: bool
) -> None:
    async def test() -> None:
        held = manager.failover.dispatcher.in_flight
        other = Client(manager, text=["a", "b"], rid="other")
        await until(lambda: len(held) == 2)
        aborted = Client(manager, **call, rid="mine")
        await until(lambda: manager.calls._named.get("mine") if early else len(held) > 2)
        manager.abort_request("mine")
        await aborted.task
        assert aborted.outputs and all(
            output["meta_info"]["finish_reason"]["type"] == "abort" for output in aborted.outputs
        )
        assert len(held) == 2 and not other.outputs
        await other.leave()

    run(manager, test)


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_a_resumable_stream_can_be_aborted_by_the_id_that_its_client_received(
    manager: Any, call: dict[str, Any]
) -> None:
    async def test() -> None:
        client = Client(manager, **call)
        client.outcome.kept = Progress("told")
        await until(lambda: manager.failover.dispatcher.in_flight)
        manager.abort_request("told")
        await client.task
        assert not manager.failover.dispatcher.in_flight

    run(manager, test)


def test_open_session_is_retried_until_a_group_replies(manager: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """At first no group serves; then a group is lost before it has replied."""
    sessions, asked = manager.failover.sessions, []

    def open_session(request: Any) -> None:
        asked.append(request.session_id)
        if len(asked) == 1:
            raise ConnectionError("no group")
        sessions._sessions["mine"] = _Session(0, len(asked), False)
        if len(asked) == 3:
            manager._handle_open_session_req_output(OpenSessionReqOutput(session_id="mine", success=True))

    monkeypatch.setattr(sessions, "open", open_session)

    async def test() -> None:
        opening = asyncio.create_task(
            manager.open_session(OpenSessionReqInput(capacity_of_str_len=1, session_id="mine"))
        )
        await until(lambda: len(asked) == 2)
        manager.group_lost(0, 1)
        await asyncio.sleep(0.1)
        assert not opening.done(), "that was another epoch"
        manager.group_lost(0, 2)
        assert await opening == "mine" and len(asked) == 3 and not manager.session_futures

    run(manager, test)


def test_an_abort_by_the_id_of_one_prompt_leaves_the_other_prompts_running(manager: Any) -> None:
    async def test() -> None:
        held = manager.failover.dispatcher.in_flight
        client = Client(manager, text=["a", "b"], rid=["first", "second"])
        await until(lambda: len(held) == 2)
        manager.abort_request("first")
        await until(lambda: len(held) == 1)
        assert list(held) == ["second"]
        await client.leave()

    run(manager, test)


@pytest.mark.parametrize("end", ["abort", "leave", "read no more"])
@pytest.mark.parametrize("adapters", ["x", ["x", "x"], ["x", "x", "x"], [None, "x"]])
def test_an_adapter_can_be_unloaded_when_no_request_uses_it(manager: Any, adapters: Any, end: str) -> None:
    async def test() -> None:
        registry, held = manager.lora_registry, manager.failover.dispatcher.in_flight
        client = Client(manager, text=["a", "b"], lora_path=adapters, rid="mine")
        await until(lambda: len(held) == 2)
        adapter = await registry.unregister("x")
        unloading = asyncio.create_task(registry.wait_for_unload(adapter))
        await asyncio.sleep(0.1)
        assert not unloading.done(), "requests still use it"
        if end == "read no more":
            client.reads.clear()
        if end == "leave":
            await client.leave()
        else:
            manager.abort_request("mine")
        await asyncio.wait_for(unloading, 5)
        client.reads.set()
        await asyncio.wait([client.task])

    run(manager, test)
