"""The calls between the frontends of one launch: their table, their encoding and their errors."""

from __future__ import annotations

import asyncio
import contextlib
import math
import tempfile
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest
from fastapi import HTTPException
from sglang.srt.lora.lora_registry import LoRARef
from sglang.srt.managers import io_struct as io

from kevlar_testing.event_loops import run_with_io
from sglang_kevlar.config.plan import Paths
from sglang_kevlar.core.weights_name import WeightsName
from sglang_kevlar.pod_protocol.request_report import FrontendRequests, RequestReport
from sglang_kevlar.server.fan_out import GroupLostError, RefusedCallError
from sglang_kevlar.server.tokenizer_manager import KevlarTokenizerManager
from sglang_kevlar.streams.shared_port import calls
from sglang_kevlar.streams.shared_port.call_table import CALLS
from sglang_kevlar.streams.shared_port.calls import CallServer, call
from sglang_kevlar.streams.shared_port.follower import Follower
from sglang_kevlar.streams.shared_port.frontends import SharedPortFrontends
from sglang_kevlar.weights import control_calls
from sglang_kevlar.weights.rolling_plan import InUse, Progress

OLD, NEW = WeightsName("old"), WeightsName("new")
PROGRESS = Progress(OLD, NEW, {OLD: "v1", NEW: "v2"}, True, {0: (3, NEW, False), 1: (1, OLD, True)})
ADAPTERS = io.LoRAUpdateOutput(success=True, loaded_adapters={"a": "/a", "b": LoRARef(lora_name="b", pinned=True)})
TENSORS = [b"\x80\x00\xff"]
#: name, arguments and result
EXAMPLES: list[tuple[str, tuple[Any, ...], Any]] = [
    ("ping", (), None),
    ("poison_found", (b"\x00\xff", "why", [(0, 3)]), None),
    ("kevlar_status", (), {"groups": [{"id": 0, "state": "ready"}], "uptime_s": 1.5, "weights": None}),
    ("kevlar_history", (None, -1), {"seconds": [[5, 10, 1.0, None]]}),
    ("requests_for_router", (), FrontendRequests({"a": RequestReport(is_suspect=True, lent_tokens=3)}, ["b"])),
    ("drain_group", (1, math.inf, "audit"), None),
    ("undrain_group", (1, "device"), None),
    ("end_for_operator", (1, 2, "operator"), None),
    ("name_affected_requests", (1, 12.5, None, "worker group 1 gives a wrong answer"), None),
    ("suspend_lending", (True,), None),
    ("catch_up", (PROGRESS, False), InUse(2, [0, 1])),
    ("catch_up", (None, True), InUse(1, None)),
    ("refuse_old", ((0, 3),), None),
    ("refuse_old", (None,), None),
    ("hold", (True,), None),
    ("abort_all", (io.PauseGenerationReqInput(mode="abort"),), None),
    ("forget_adapter", ("id",), None),
    ("have_all_catch_up", (), InUse(0, [])),
    ("discard_kv", (None,), None),
    ("discard_kv", (None,), "no group serves"),
    ("serve_as_peer", ("pod-1:30000",), True),
    ("discard_replicated_kv", (None,), None),
    ("begin_weight_update", (io.BeginWeightUpdateReqInput(selector="draft", rid="r"),), (True, "")),
    ("end_weight_update", (io.EndWeightUpdateReqInput(),), (False, "no weight update is open")),
    (
        "init_weights_update_group",
        (io.InitWeightsUpdateGroupReqInput(master_address="h", master_port=1, rank_offset=1, world_size=2),),
        (True, ""),
    ),
    ("update_weights_from_disk", (io.UpdateWeightFromDiskReqInput(model_path="m"),), (True, "", 0)),
    ("update_weights_from_disk", (io.UpdateWeightFromDiskReqInput(model_path="m"),), (True, " | ", [0, 1])),
    (
        "update_weights_from_distributed",
        (io.UpdateWeightsFromDistributedReqInput(names=["w"], dtypes=["float32"], shapes=[[2, 3]]),),
        (True, ""),
    ),
    ("update_weights_from_ipc", (io.UpdateWeightsFromIPCReqInput(zmq_handles={"gpu": "handle"}),), (True, "")),
    ("update_weights_from_tensor", (io.UpdateWeightsFromTensorReqInput(serialized_named_tensors=TENSORS),), (True, "")),
    ("check_weights", (io.CheckWeightsReqInput(action="checksum"),), (True, "", [{"checksums": {"w": "0"}}], "0")),
    ("check_weights", (io.CheckWeightsReqInput(action="snapshot"),), (True, "", None, None)),
    ("load_lora_adapter", (io.LoadLoRAAdapterReqInput(lora_name="a", lora_path="/a"),), ADAPTERS),
    (
        "load_lora_adapter_from_tensors",
        (io.LoadLoRAAdapterFromTensorsReqInput(lora_name="a", config_dict={"r": 8}, serialized_named_tensors=TENSORS),),
        ADAPTERS,
    ),
    (
        "unload_lora_adapter",
        (io.UnloadLoRAAdapterReqInput(lora_name="a"),),
        io.LoRAUpdateOutput(success=False, error_message="not loaded"),
    ),
    ("pause_generation", (io.PauseGenerationReqInput(mode="retract"),), None),
    ("release_memory_occupation", (io.ReleaseMemoryOccupationReqInput(tags=["weights"]),), None),
    ("resume_memory_occupation", (io.ResumeMemoryOccupationReqInput(),), None),
    ("slow_down", (io.SlowDownReqInput(forward_sleep_time=0.5),), None),
]


@contextlib.asynccontextmanager
async def serving(handler: Callable[..., Any]) -> AsyncIterator[str]:
    """Yields the socket of a server that runs ``handler`` for every call."""
    with tempfile.TemporaryDirectory() as directory:
        server = CallServer(f"{directory}/calls", lambda _: handler)
        await server.start()
        try:
            yield f"{directory}/calls"
        finally:
            server.close()


def call_once(handler: Callable[..., Any], name: str, *arguments: Any) -> Any:
    async def main() -> Any:
        async with serving(handler) as path:
            return await call(path, name, *arguments)

    return run_with_io(main())


def test_every_call_has_an_example() -> None:
    assert {name for name, _, _ in EXAMPLES} == set(CALLS)


@pytest.mark.parametrize(("name", "arguments", "result"), EXAMPLES, ids=[name for name, _, _ in EXAMPLES])
def test_arguments_and_result_round_trip(name: str, arguments: tuple[Any, ...], result: Any) -> None:
    handler = MagicMock(return_value=result)
    assert call_once(handler, name, *arguments) == result
    handler.assert_called_once_with(*arguments)


def test_every_call_reaches_a_method_of_its_owner() -> None:
    owners = {"frontends": SharedPortFrontends, "follower": Follower, "manager": KevlarTokenizerManager}
    parts: Any = (SimpleNamespace(frontends=2), Paths("unused"), owners["manager"], SimpleNamespace(rolling=Follower))
    frontends = SharedPortFrontends(*parts, MagicMock())
    for name, signature in CALLS.items():
        handler = frontends._handler_of(name)
        assert getattr(handler, "__func__", handler) is getattr(owners[signature.owner], name)


def test_every_control_call_that_runs_in_the_first_frontend_is_in_the_table() -> None:
    class Manager:
        def __getattr__(self, name: str) -> Any:
            return lambda: None

    manager: Any = Manager()
    control_calls.install(manager, MagicMock())
    replaced = {name for name in vars(manager) if not name.startswith("_")}
    assert replaced - set(CALLS) == {"destroy_weights_update_group"}  # it runs where it is called


@pytest.mark.parametrize(
    ("name", "arguments", "message"),
    [
        ("close", (), "not in the table"),
        ("__init__", (), "not in the table"),
        ("undrain_group", ("0", "audit"), "Expected `int`"),
        ("undrain_group", (0, "audit", 1), "of length 2"),
        ("abort_all", (io.EndWeightUpdateReqInput(),), "ValidationError"),
    ],
)
def test_unknown_calls_and_wrong_arguments_are_refused(name: str, arguments: tuple[Any, ...], message: str) -> None:
    handler = MagicMock()
    with pytest.raises(RuntimeError, match=message):
        call_once(handler, name, *arguments)
    handler.assert_not_called()


@pytest.mark.parametrize(
    "error",
    [
        HTTPException(503, {"message": "later"}, {"Retry-After": "5"}),
        RefusedCallError("slow_down", "too slow"),
        GroupLostError("begin_weight_update", [(0, 1)], attempts=1),
    ],
)
def test_an_http_error_keeps_its_class_status_and_detail(error: HTTPException) -> None:
    with pytest.raises(HTTPException) as raised:
        call_once(MagicMock(side_effect=error), "ping")
    assert (type(raised.value), vars(raised.value), str(raised.value)) == (type(error), vars(error), str(error))


def test_other_errors_and_unencodable_results_become_runtime_errors() -> None:
    with pytest.raises(RuntimeError, match=r"^ValueError: wrong$"):
        call_once(MagicMock(side_effect=ValueError("wrong")), "ping")
    with pytest.raises(RuntimeError, match=r"^TypeError"):
        call_once(object, "kevlar_status")


@pytest.mark.io
async def test_a_held_context_is_released_when_the_caller_disconnects() -> None:
    released = asyncio.Event()

    @contextlib.asynccontextmanager
    async def hold(abort: bool) -> AsyncIterator[None]:
        yield
        released.set()

    async with serving(hold) as path, asyncio.timeout(10):
        async with calls._open_call(path, "hold", (False,)):  # closes the connection without a release
            assert not released.is_set()
        await released.wait()
