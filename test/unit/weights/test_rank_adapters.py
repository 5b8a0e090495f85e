"""A rank that cannot restore an adapter stays alive, agrees with the other ranks, and knows the cause."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.managers.io_struct import (  # noqa: E402
    LoadLoRAAdapterReqInput,
    LoRAUpdateOutput,
    UnloadLoRAAdapterReqInput,
)
from sglang.srt.model_executor import model_runner  # noqa: E402

from sglang_kevlar.weights.adapter_replay import MISSING  # noqa: E402
from sglang_kevlar.weights.rank.adapter_copies import AdapterCopies  # noqa: E402
from sglang_kevlar.weights.rank.adapters import RankAdapters  # noqa: E402


class Manager:
    """The registry of SGLang's `LoRAManager` (lora/lora_manager.py)."""

    def __init__(self):
        self.lora_refs = {}

    def _load_lora_adapter(self, lora_ref):
        self.lora_refs[lora_ref.lora_id] = lora_ref
        return self.create_lora_update_result(True)

    def unload_lora_adapter(self, lora_ref):
        self.lora_refs.pop(lora_ref.lora_id, None)
        return self.create_lora_update_result(True)

    def create_lora_update_result(self, success, error_message=""):
        return LoRAUpdateOutput(success=success, error_message=error_message)


class Rank:
    """Handles updates as `Scheduler._run_lora_update` does (managers/scheduler.py)."""

    def __init__(self, folder, stage=0, on_one_host=True):
        self.stage, self.failure_of_peer = stage, None
        adapters = RankAdapters(AdapterCopies(str(folder / "run"), 0), stage, stage, on_one_host)
        with adapters.installed():
            self.manager = model_runner.LoRAManager()
        self.tp_worker = SimpleNamespace(model_runner=SimpleNamespace(lora_manager=self.manager))
        adapters.start(self)
        self.handle = lambda request: adapters.handlers()[type(request)](request)

    def load_lora_adapter(self, request):
        result = self.manager._load_lora_adapter(request.to_ref())
        if not result.success and self.stage:
            raise RuntimeError("failed on a later PP stage")
        return self.failure_of_peer or result

    def unload_lora_adapter(self, request):
        return self.manager.unload_lora_adapter(request.to_ref())


@pytest.fixture(autouse=True)
def fake_manager(monkeypatch):
    monkeypatch.setattr(model_runner, "LoRAManager", Manager)


def replayed(path):
    return LoadLoRAAdapterReqInput(rid="replayed", lora_name="name", lora_path=str(path), lora_id="id")


@pytest.mark.parametrize("stage", [0, 1])
def test_an_adapter_without_files_is_missing_until_it_is_unloaded(tmp_path, stage):
    rank = Rank(tmp_path, stage)
    reply = rank.handle(replayed(tmp_path / "gone"))
    assert (reply.success, reply.rid) == (False, MISSING) and "gone does not exist" in rank.missing_adapters["id"]
    assert rank.handle(UnloadLoRAAdapterReqInput(lora_name="name", lora_id="id")).success
    assert not rank.missing_adapters


def test_a_later_stage_exits_if_the_first_stage_on_another_host_may_have_the_adapter(tmp_path):
    with pytest.raises(RuntimeError, match="later PP stage"):
        Rank(tmp_path, stage=1, on_one_host=False).handle(replayed(tmp_path / "gone"))


def test_a_rank_drops_an_adapter_that_another_rank_could_not_restore(tmp_path):
    (tmp_path / "adapter_config.json").write_text("{}")
    rank = Rank(tmp_path)
    rank.failure_of_peer = LoRAUpdateOutput(success=False, error_message="not on my host")
    assert rank.handle(replayed(tmp_path)).rid == MISSING
    assert not rank.manager.lora_refs and "not on my host" in rank.missing_adapters["id"]
