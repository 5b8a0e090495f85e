"""The tokenizer manager of `weights_world`: the product's weight updates, around a stand-in for SGLang's part."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from itertools import groupby
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from sglang.srt.managers import io_struct

from kevlar_testing.fakes.frontend_fakes import AbortReq
from sglang_kevlar.config.plan import Paths
from sglang_kevlar.core.in_flight import Call
from sglang_kevlar.core.weight_labels import DEFAULT_LABEL
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.output_mixin import OutputMixin
from sglang_kevlar.weights import admin, control_calls, control_guards, server_plugin
from sglang_kevlar.weights.server_plugin import WeightsPlugin

_current_call: ContextVar[Call | None] = ContextVar("call", default=None)


@contextmanager
def without_sglang_runtime() -> Iterator[None]:
    """The default flags in place of SGLang's global ones, and no threads."""

    async def run_here(function: Any, *arguments: Any) -> Any:
        return function(*arguments)

    flags = SimpleNamespace(lora_paths=None, weight_version=DEFAULT_LABEL)
    with (
        patch.object(asyncio, "to_thread", run_here),
        patch.multiple(server_plugin, get_lora=lambda: flags, get_serving=lambda: flags),
        patch.object(admin, "get_lora", lambda: flags),
        patch.object(control_calls, "refuse_writing", lambda request: None),
        patch.object(control_guards, "refuse_writing", lambda request: None),
    ):
        yield


class Manager:
    mm_processor = None
    enable_lora = False
    server_args = SimpleNamespace(revision=None)
    lora_registry = SimpleNamespace(get_all_adapters=dict)
    # `control_calls` wraps these too, and the simulated trainer calls none of them.
    check_weights = slow_down = update_weights_from_distributed = update_weights_from_ipc = None
    load_lora_adapter = load_lora_adapter_from_tensors = unload_lora_adapter = None
    release_memory_occupation = resume_memory_occupation = None

    def __init__(self, failover: SglangFailover, paths: Paths) -> None:
        self.failover = failover
        self.is_pause = False
        self._config = {"weight_version": DEFAULT_LABEL, "load_format": "auto"}
        self._tasks: set[asyncio.Task[Any]] = set()
        self.plugin = WeightsPlugin(failover.plan, paths)
        failover.hooks += [make(failover) for make in self.plugin.request_hooks()]
        self.control = self.plugin.make_control_requests(failover, NoMetrics(), lambda serving: None)
        self.control.communicator("flush", io_struct.FlushCacheReqOutput)
        self.control.communicator("from disk", io_struct.UpdateWeightFromDiskReqOutput)
        self._begin = self.control.communicator("begin", io_struct.BeginWeightUpdateReqOutput)
        self._bucket = self.control.communicator("bucket", io_struct.UpdateWeightsFromTensorReqOutput)
        self._end = self.control.communicator("end", io_struct.EndWeightUpdateReqOutput)
        parts = {"groups": failover.worker_groups, "local_groups": None, "count_ranks": None}
        self.plugin.attach(SimpleNamespace(manager=self, failover=failover, current_call=_current_call.get, **parts))
        self.rolling = self.plugin.rollout()

    def serve(self, call: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Handle an HTTP request. A crash cancels the task."""
        task = asyncio.ensure_future(call)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def crash(self) -> None:
        """Shielded tasks and ``finally`` blocks still run, so they lose their files and their groups."""
        self.plugin.admin.changes._file = self.plugin.admin.changes._loads = None
        self.plugin.admin.policy_versions._writes = False
        self.failover.worker_groups.kill = lambda *_, **__: None
        for task in self._tasks:
            task.cancel()

    # ---- responses -----------------------------------------------------------------------------------------------

    async def generate(self, message: Any, has_ended: asyncio.Event) -> None:
        _current_call.set(call := Call(requests=[message.rid]))
        while self.is_pause:
            await asyncio.sleep(0.1)
        async with self.model_update_lock.reader_lock:
            self.failover.submit(message, None, call=call)
            await has_ended.wait()
        self.failover.dispatcher.call_ended(call)

    def meta_info(self, rid: str, labels: list[str]) -> dict[str, Any]:
        """``labels``: of each token, which a scheduler reports with its last output; empty for the other outputs."""
        meta_info: dict[str, Any] = {"id": rid, "weight_version": self._config["weight_version"]}
        if labels:
            spans = [{"version": label, "tokens": len([*run])} for label, run in groupby(labels)]
            meta_info.update(weight_version=labels[-1], weight_versions=spans)
        OutputMixin._complete_meta_info(self, meta_info)
        return meta_info

    _relabel = OutputMixin._relabel

    def _add_marks(self, request: Any, meta_info: dict[str, Any]) -> None:
        """The checks read the journal's marks."""

    # ---- as in SGLang --------------------------------------------------------------------------------------------

    def config_value(self, name: str) -> str:
        return self._config[name]

    def record_config_updates(self, source: str, **fields: str) -> None:
        self._config |= fields

    def auto_create_handle_loop(self) -> None: ...

    def _update_model_path_info(self, model_path: str, load_format: str) -> None: ...

    def _exclusively(self) -> Any:
        return nullcontext() if self.is_pause else self.model_update_lock.writer_lock

    async def _ask(self, communicator: Any, request: Any) -> tuple[bool, str]:
        async with self._exclusively():
            replies = await communicator(request)
        return replies[0].success, replies[0].message

    async def pause_generation(self, request: Any) -> None:
        self.is_pause = True
        if request.mode != "abort":
            self.control.broadcast(request)
        while request.mode == "abort" and await self.model_update_lock.is_locked():
            self.failover.abort(AbortReq(abort_all=True))
            await asyncio.sleep(0.5)

    async def continue_generation(self, request: Any) -> None:
        self.is_pause = False
        self.control.broadcast(request)

    async def update_weights_from_disk(self, request: Any) -> tuple[bool, str]:
        async with self._exclusively():
            success, message, _ = await self._wait_for_model_update_from_disk(request)
        if success:
            self._update_weight_version_if_provided(request.weight_version)
        return success, message

    async def begin_weight_update(self, request: Any) -> tuple[bool, str]:
        return await self._ask(self._begin, request)

    async def update_weights_from_tensor(self, request: Any) -> tuple[bool, str]:
        success, message = await self._ask(self._bucket, request)
        if success:
            self._update_weight_version_if_provided(request.weight_version)
        return success, message

    async def end_weight_update(self, request: Any) -> tuple[bool, str]:
        return await self._ask(self._end, request)
