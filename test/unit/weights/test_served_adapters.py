"""What a server tells routers about its LoRA adapters. SGLang's real tokenizer manager, with a mock for the ranks."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path
from typing import Any

import httpx
import msgspec
import pytest
from fastapi import FastAPI, Request
from sglang.srt.managers.io_struct import (
    GenerateReqInput,
    LoadLoRAAdapterReqInput,
    LoRAUpdateOutput,
    UnloadLoRAAdapterReqInput,
)

from kevlar_testing.fakes.tokenizer_manager import manager_of, run, until
from sglang_kevlar.pod_protocol.adapter_report import (
    CHANGES_PATH,
    REPORT_PATH,
    AdapterChange,
    AdapterReport,
    ChangeResult,
)
from sglang_kevlar.pod_protocol.outage import ROUTER_HEADER
from sglang_kevlar.weights.rank.adapter_copies import digest_of
from sglang_kevlar.weights.server_plugin import WeightsPlugin

pytestmark = pytest.mark.gate


class Pod:
    """It keeps two adapters, and evicts others."""

    def __init__(self, models: Path, run_dir: Path) -> None:
        limits = {"max_lora_rank": 16, "max_device_loras": 2, "max_host_loras": 2}
        self.manager = manager_of(models / "llama-f32", run_dir, enable_lora=True, **limits)
        self.manager.update_lora_adapter_communicator = self._ranks
        self._plugin = next(each for each in self.manager.plugins if isinstance(each, WeightsPlugin))
        #: by ``lora_id``, the digest of what the ranks have
        self.in_ranks: dict[str, str] = {}
        app = FastAPI()
        app.add_api_route("/model_info", lambda: {}, name="model_info")
        self._plugin.add_routes(app)
        self.http = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://pod")

    async def _ranks(self, request: Any) -> list[LoRAUpdateOutput]:
        if isinstance(request, UnloadLoRAAdapterReqInput):
            del self.in_ranks[request.lora_id]
        elif self._plugin.admin.control.expected_adapter_digest in (None, digest := digest_of(request.lora_path)):
            self.in_ranks[request.lora_id] = request.rid = digest
        else:
            return [LoRAUpdateOutput(success=False, error_message="the files differ")]
        return [LoRAUpdateOutput(success=True, loaded_adapters={})]

    async def restore(self) -> None:
        await self._plugin.restore()

    async def apply(self, *fields: Any, **named: Any) -> ChangeResult:
        response = await self.http.post(CHANGES_PATH, content=msgspec.json.encode([AdapterChange(*fields, **named)]))
        return msgspec.json.decode(response.content, type=list[ChangeResult])[0]

    async def report(self) -> AdapterReport:
        return msgspec.json.decode((await self.http.get(REPORT_PATH)).content, type=AdapterReport)

    async def files_for(self, name: str, is_for_router: bool = True) -> str:
        """The digest of the files with which a request would run. Raises ValueError."""
        headers = [(ROUTER_HEADER, b"1")] if is_for_router else []
        await self._plugin.admit_call(Request({"type": "http", "headers": headers}))
        request = GenerateReqInput(input_ids=[1], lora_path=name)
        await self.manager._validate_and_resolve_lora(request)
        return self.in_ranks[request.lora_id]


@pytest.fixture
def pod(models: Path, tmp_path: Path) -> Pod:
    return Pod(models, tmp_path)


def trained(folder: Path, content: str) -> str:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    (folder / "adapter_config.json").write_text(content)
    return str(folder)


def test_only_a_later_version_changes_an_adapter(pod: Pod, tmp_path: Path) -> None:
    old, new = trained(tmp_path / "old", "old"), trained(tmp_path / "new", "new")

    async def test() -> None:
        assert (await pod.apply("a", 2, old)).applied == AdapterChange("a", 2, old, digest=digest_of(old))
        known = {"known": (await pod.report()).revision}
        assert (await pod.http.get(REPORT_PATH, params=known)).status_code == 304
        assert (await pod.apply("a", 1)).applied.version == 2
        assert "does not exist" in (await pod.apply("a", 3, "/typo")).error
        assert await pod.files_for("a") == digest_of(old)
        await pod.apply("a", 4, new)
        assert await pod.files_for("a") == digest_of(new) and len(pod.in_ranks) == 1
        await pod.apply("a", 5)
        assert (await pod.apply("a", 4, new)).applied == AdapterChange("a", 5) and not pod.in_ranks
        assert (await pod.http.get(REPORT_PATH, params=known)).status_code == 200
        assert (await pod.http.post(CHANGES_PATH, json=[{"name": "a"}])).status_code == 400

    run(pod.manager, test)


def test_only_a_direct_client_brings_back_what_a_direct_call_has_unloaded(pod: Pod, tmp_path: Path) -> None:
    path = trained(tmp_path / "files", "old")

    async def test() -> None:
        for name in ("x", "another customer"):
            await pod.manager.load_lora_adapter(LoadLoRAAdapterReqInput(lora_name=name, lora_path=path))
        await pod.manager.unload_lora_adapter(UnloadLoRAAdapterReqInput(lora_name="x"))
        with pytest.raises(ValueError, match=r"not loaded: x$"):
            await pod.files_for("x")
        assert await pod.files_for("x", is_for_router=False) == digest_of(path), "as in SGLang"
        assert (await pod.report()).unloaded == ["x"]
        with pytest.raises(ValueError, match=r"never been loaded: typo$"):
            await pod.files_for("typo", is_for_router=False)

    run(pod.manager, test)


def test_next_frontend_reloads_an_evicted_adapter_only_with_the_same_files(models: Path, tmp_path: Path) -> None:
    first = Pod(models, tmp_path)
    paths = {name: trained(tmp_path / name, name) for name in "abcd"}

    async def load() -> None:
        for name, path in paths.items():
            await first.apply(name, 1, path)

    run(first.manager, load)
    second = Pod(models, tmp_path)
    trained(tmp_path / "b", "retrained")

    async def test() -> None:
        await second.restore()
        assert await second.files_for("a") == digest_of(paths["a"])
        with pytest.raises(ValueError, match="not loaded: b"):
            await second.files_for("b")
        report = await second.report()
        assert report.changes.keys() == report.served.keys() == {"a", "c", "d"}

    run(second.manager, test)


def test_other_adapters_are_loaded_while_a_replacement_waits_for_a_stream(pod: Pod, tmp_path: Path) -> None:
    old, new = trained(tmp_path / "old", "old"), trained(tmp_path / "new", "new")

    async def test() -> None:
        for name in ("evicted", "b", "a"):
            await pod.apply(name, 1, old)
        in_use = {pod.manager.lora_ref_cache["a"].lora_id}
        pod.manager.calls.use = in_use.__contains__
        replacing = asyncio.ensure_future(pod.apply("a", 2, new))
        await until(lambda: "a" not in pod.manager.lora_ref_cache)
        async with asyncio.timeout(20):
            assert await pod.files_for("evicted") == digest_of(old)
            assert (await pod.apply("c", 1, old)).applied
        assert in_use <= pod.in_ranks.keys() and "a" not in (await pod.report()).served
        in_use.clear()
        assert (await replacing).applied and await pod.files_for("a") == digest_of(new)

    run(pod.manager, test)
