"""The frontend without features, and the modules that need no SGLang."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from fastapi import HTTPException

from kevlar_testing.fakes.tokenizer_manager import Client, manager_of, run, until
from sglang_kevlar.server.plugin import ServerPlugin, overriding


def test_without_plugins_requests_are_accepted_and_status_has_the_same_fields(models: Path, tmp_path: Path) -> None:
    fields = manager_of(models / "llama-f32", tmp_path).kevlar_status().keys()
    manager = manager_of(models / "llama-f32", tmp_path, with_features=False)

    async def test() -> None:
        client = Client(manager, text="a")
        await until(lambda: manager.kevlar_status()["held"] == 1)
        assert manager.kevlar_status().keys() == fields
        await client.leave()

    run(manager, test)


def test_without_plugins_a_change_that_needs_replay_is_refused(models: Path, tmp_path: Path) -> None:
    from sglang.srt.managers.io_struct import UpdateWeightFromDiskReqInput

    manager = manager_of(models / "llama-f32", tmp_path, with_features=False)

    async def test() -> None:
        with pytest.raises(HTTPException) as refused:
            await manager.update_weights_from_disk(UpdateWeightFromDiskReqInput(model_path="m"))
        assert refused.value.status_code == 501

    run(manager, test)


def test_a_per_request_hook_is_called_only_on_plugins_that_override_it() -> None:
    class Checking(ServerPlugin):
        def check_call(self, obj: Any) -> None: ...

    plugins = [ServerPlugin(), Checking()]
    assert overriding(plugins, ServerPlugin.check_call) == plugins[1:]
    assert overriding(plugins, ServerPlugin.admit_call) == []
