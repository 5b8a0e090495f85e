"""The real tokenizer manager without worker groups, and a client that calls SGLang's endpoints."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import fastapi

from kevlar_testing.event_loops import run_with_io
from kevlar_testing.fakes.frontend_fakes import plan
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.server.outcome import SCOPE_KEY, RequestOutcome


def manager_of(model: Path, run_dir: Path, with_features: bool = True, **flags: Any) -> Any:
    from sglang.srt.runtime_context import publish
    from sglang.srt.server_args import PortArgs, ServerArgs

    from sglang_kevlar.features.frontend import plugins
    from sglang_kevlar.server.tokenizer_manager import KevlarTokenizerManager
    from sglang_kevlar.weights.server_plugin import WeightsPlugin

    args = ServerArgs(model_path=str(model), device="cpu", dtype="float32", **flags)
    publish(args, role="tokenizer")
    launch, paths = plan(KevlarArgs(worker_groups=1, hold_queue=10_000)), Paths(str(run_dir))
    features = plugins(launch, paths) if with_features else []
    manager = KevlarTokenizerManager(args, PortArgs.init_new(args), plan=launch, paths=paths, plugins=features)
    for plugin in features:
        if isinstance(plugin, WeightsPlugin):  # for tests to inspect
            manager.changes, manager.policy_versions = plugin.admin.changes, plugin.admin.policy_versions
    set_context_length(manager, manager.model_config.context_len)
    return manager


def set_context_length(manager: Any, tokens: int) -> None:
    manager.model_config.context_len = manager.context_len = tokens
    # A server sets these when the first scheduler is ready.
    manager.max_req_len, manager.max_req_input_len = tokens, tokens - 1


def manager_with_adapter(models: Path, run_dir: Path) -> Any:
    """A tokenizer manager without a serving group, so submitted requests are held."""
    from sglang.srt.lora.lora_registry import LoRARef

    adapters = [LoRARef(lora_name="x", lora_path=str(models / "lora"), pinned=False)]
    return manager_of(models / "llama-f32", run_dir, enable_lora=True, lora_paths=adapters, max_lora_rank=16)


def run(manager: Any, test: Callable[[], Coroutine[Any, Any, None]]) -> None:
    async def main() -> None:
        manager.event_loop = asyncio.get_running_loop()  # or the manager would start to search for groups
        async with asyncio.timeout(60):
            await test()
        manager.long_prompts.threads.close()

    run_with_io(main())


class Client:
    """One request, whose outputs are recorded."""

    def __init__(self, manager: Any, **fields: Any) -> None:
        from sglang.srt.managers.io_struct import GenerateReqInput

        self.outputs: list[Any] = []
        self.outcome = RequestOutcome()
        #: set when the client closes its connection
        self.gone = asyncio.Event()
        #: cleared while the client reads nothing
        self.reads = asyncio.Event()
        self.reads.set()
        self._request = GenerateReqInput(**{"sampling_params": {"max_new_tokens": 1}, "stream": True, **fields})
        self.task = asyncio.create_task(self._read(manager))

    async def _read(self, manager: Any) -> None:
        request = fastapi.Request({"type": "http", SCOPE_KEY: self.outcome, "headers": []}, self._receive)
        async for output in manager.generate_request(self._request, request):
            self.outputs.append(output)
            await self.reads.wait()

    async def _receive(self) -> Any:
        await self.gone.wait()
        return {"type": "http.disconnect"}

    async def leave(self) -> None:
        self.task.cancel()
        await asyncio.wait([self.task])


async def until(condition: Callable[[], Any]) -> None:
    while not condition():
        await asyncio.sleep(0.001)
