"""A server names the files of its weights to routers only while those determine what it serves."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import httpx
import pytest
from fastapi import FastAPI
from sglang.srt.entrypoints import http_server
from sglang.srt.managers.io_struct import UpdateWeightFromDiskReqInput, UpdateWeightsFromTensorReqInput

from kevlar_testing.fakes.actor_world import World, play
from kevlar_testing.fakes.tokenizer_manager import manager_of, run
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.weights_identity import WeightsIdentity
from sglang_kevlar.core.weights_name import AT_START
from sglang_kevlar.router.workers.model_info import ModelInfo
from sglang_kevlar.weights.admin import WeightsAdmin
from sglang_kevlar.weights.server_plugin import WeightsPlugin
from sglang_kevlar.weights.update_log import UpdateLog

pytestmark = pytest.mark.gate


def test_the_id_follows_updates_and_is_empty_while_files_do_not_determine_the_weights(tmp_path: Path) -> None:
    changes = UpdateLog(frozenset())

    def load(lifecycle: GroupLifecycle, fingerprint: str) -> None:
        lifecycle.identify(name=changes.content, fingerprint=fingerprint)
        changes.named_weights(lifecycle.identity)

    async def script(world: World) -> None:
        frontend = MagicMock(failover=world.actor, manager=MagicMock(config_value=lambda name: "default"))
        admin = WeightsAdmin(world.actor.plan, Paths(str(tmp_path)), frontend, MagicMock(), changes)
        await world.ready(0, 1)
        one, other = (known.lifecycle for known in world.known)
        load(one, "first")
        load(other, "first")
        assert admin.weights_id() == "first"
        changes.record(UpdateWeightsFromTensorReqInput(serialized_named_tensors=[]))
        load(one, "first")
        load(other, "first")
        assert admin.weights_id() == ""
        changes.record(UpdateWeightFromDiskReqInput(model_path=str(tmp_path)))
        load(one, "second")
        assert admin.weights_id() == ""
        load(other, "second")
        assert admin.weights_id() == "second"

    play(script, KevlarArgs(worker_groups=2))


def test_sglangs_model_info_has_the_id(models: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    manager = manager_of(models / "llama-f32", tmp_path)
    manager.changes.named_weights(WeightsIdentity(AT_START, fingerprint="files"))
    monkeypatch.setattr(http_server, "_global_state", SimpleNamespace(tokenizer_manager=manager))
    app = FastAPI(routes=[route for route in http_server.app.routes if getattr(route, "path", "") == "/model_info"])
    next(each for each in manager.plugins if isinstance(each, WeightsPlugin)).add_routes(app)

    async def test() -> None:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://pod") as http:
            response = await http.get("/model_info")
        assert ModelInfo.of(response.status_code, response.json()).weights_id == "files"

    run(manager, test)
