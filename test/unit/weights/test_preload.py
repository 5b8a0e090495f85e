"""Which weights a starting rank loads after an update from disk, and what the replay of an update then does."""

from __future__ import annotations

import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import save_file
from transformers import LlamaConfig

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.configs.load_config import LoadConfig  # noqa: E402
from sglang.srt.managers.io_struct import (  # noqa: E402
    BeginWeightUpdateReqInput,
    UpdateWeightFromDiskReqInput,
    UpdateWeightFromDiskReqOutput,
)
from sglang.srt.model_executor import model_runner  # noqa: E402
from sglang.srt.model_loader.loader import DefaultModelLoader  # noqa: E402

from sglang_kevlar.config.load_records import LoadRecords  # noqa: E402
from sglang_kevlar.config.plan import KevlarArgs, Paths  # noqa: E402
from sglang_kevlar.config.weight_files import WeightFiles  # noqa: E402
from sglang_kevlar.core.causes import OutdatedLaunchError  # noqa: E402
from sglang_kevlar.core.weights_name import PRELOADED  # noqa: E402
from sglang_kevlar.weights.rank import loader, preload  # noqa: E402
from sglang_kevlar.weights.update_log import UpdateLog  # noqa: E402
from sglang_kevlar.worker import weights_id  # noqa: E402

TENSORS = ("embed_tokens.weight", "lm_head.weight", "norm.weight")
ALONE = dict.fromkeys(("configuration", "shares_weights", "keeps_on_device", "is_reduced"))
PLAN: Any = SimpleNamespace(kevlar=KevlarArgs(worker_groups=1), spare_ranks=0, ranks=range(1), **ALONE)


class Host:
    """Starts one rank after another. SGLang's loader is a stand-in that only notes which folder it would read."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder, self._monkeypatch = folder, monkeypatch
        self.paths = Paths(str(folder))
        self.records = LoadRecords(self.paths.loads)
        self.log = UpdateLog(frozenset(), self.paths.changes, self.records)
        self.model = SimpleNamespace(
            model_path=self.checkpoint("launch"), hf_config=LlamaConfig(), quantization=None, revision=None
        )
        self.model.hf_config._name_or_path = self.model.model_path
        self.reads: list[str] = []
        monkeypatch.setattr(DefaultModelLoader, "_prepare_weights", self._read)
        monkeypatch.setattr(DefaultModelLoader, "_get_weights_iterator", self._read)
        monkeypatch.setattr(preload.contract, "holds", lambda feature: True)  # it would check the stand-ins
        monkeypatch.setattr(preload, "_has_default_loader", lambda options: True)
        monkeypatch.setattr(preload, "get_model", lambda: SimpleNamespace(is_startup_weight_load_overlap=False))
        monkeypatch.setattr(preload, "get_parallel", lambda: SimpleNamespace(tp_size=1, pp_size=1))
        monkeypatch.setattr(loader.cache_daemon, "holds", lambda loaded: False)
        monkeypatch.setattr(weights_id, "gather_from_ranks", lambda own: [own])
        self.weights: loader.StartWeights | None = None
        self.start()

    def _read(self, _: object, path: str) -> None:
        if not Path(path).exists():
            raise RuntimeError("Cannot find any model weights")
        self.reads.append(Path(path).name)

    def checkpoint(self, name: str, tensors: tuple[str, ...] = TENSORS) -> str:
        (self.folder / name).mkdir(exist_ok=True)
        values = {tensor: torch.tensor(list(name.encode())) for tensor in tensors}
        save_file(values, self.folder / name / "model.safetensors")
        return str(self.folder / name)

    def logged(self, name: str, tensors: tuple[str, ...] = TENSORS) -> Any:
        self.log.record(request := UpdateWeightFromDiskReqInput(model_path=self.checkpoint(name, tensors)))
        return request

    def start(self, draft: str | None = None) -> list[str]:
        """Returns the folders that the new rank has read."""

        def load(model_config: Any, **_: Any) -> Any:
            DefaultModelLoader._prepare_weights(None, model_config.model_path)
            # As Llama 4 and EmbeddingGemma do, the model has a part only if its configuration's folder has it.
            has_part = Path(self.model.hf_config._name_or_path, "part").exists()
            return SimpleNamespace(model=torch.nn.Linear(1, 1, bias=has_part))

        self.stop()
        self.reads, self.ids = [], weights_id.LoadedWeightsId()
        self._monkeypatch.setattr(model_runner, "load_model_with_memory_saver", load)
        for module in loader, preload:
            self._monkeypatch.setattr(module, "loaded_weights_id", self.ids)
        self.ids.install(WeightFiles(self.model.model_path), self.records, 0, is_first_on_host=True)
        self.weights = loader.StartWeights(PLAN, self.paths, 0, 0, files_first=False)
        models = [self.model] if draft is None else [self.model, SimpleNamespace(model_path=draft)]
        for model in models:
            options = {"model_config": model, "load_config": LoadConfig(), "is_draft_worker": model is not self.model}
            model_runner.load_model_with_memory_saver(**options)
        self.ids.agree()
        return self.reads

    def stop(self) -> None:
        if self.weights is not None:
            self.weights.preload.before([BeginWeightUpdateReqInput()])

    def replay(self, request: Any) -> Any:
        def handler(request: Any) -> Any:
            DefaultModelLoader._get_weights_iterator(None, request.model_path)
            return UpdateWeightFromDiskReqOutput(success=True, message="Succeeded")

        self.weights.preload.before([request])
        return self.ids.update_from_disk(request, handler, self.model)


@pytest.fixture
def host(tmp_path, monkeypatch):
    host = Host(tmp_path, monkeypatch)
    yield host
    host.stop()


def test_a_restart_reads_only_the_update_and_has_the_ids_of_a_rank_that_loaded_both(host):
    launch_id = host.ids.for_kv
    update_id = host.replay(update := host.logged("step1")).rid
    shutil.rmtree(host.model.model_path)
    for _ in range(2):
        assert host.start() == ["step1"] and host.weights.weights_name == PRELOADED
        assert (host.ids.value, host.ids.for_kv) == (update_id, launch_id)
        assert host.replay(update).rid == update_id != launch_id
        assert host.reads == ["step1"] and host.weights.weights_name == ""


def test_a_new_update_from_the_same_folder_is_loaded(host):
    host.logged("step1")
    host.start()
    assert host.replay(host.logged("step1")).success and host.reads == ["step1", "step1"]


def test_the_update_is_loaded_again_after_another_write_to_the_weights(host):
    update = host.logged("step1")
    host.start()
    host.weights.preload.before([BeginWeightUpdateReqInput()])
    assert host.replay(update).success and host.reads == ["step1", "step1"]


@pytest.mark.parametrize(("draft", "reads"), [("launch", ["step1", "step1"]), ("draft", ["step1", "draft", "step1"])])
def test_the_replay_loads_the_update_only_if_a_draft_has_other_files(host, draft, reads):
    update = host.logged("step1")
    host.start(draft=host.checkpoint(draft))
    assert host.replay(update).success and host.reads == reads


@pytest.mark.parametrize(
    ("left_out", "is_tied", "read"),
    [("norm.weight", True, "launch"), ("lm_head.weight", False, "launch"), ("lm_head.weight", True, "step1")],
)
def test_an_update_that_leaves_a_tensor_as_it_was_needs_the_launchs_weights(host, left_out, is_tied, read):
    host.model.hf_config.tie_word_embeddings = is_tied
    host.logged("step1", tuple(name for name in TENSORS if name != left_out))
    assert host.start() == [read]


def test_a_partial_update_is_not_loaded_over_another_update(host):
    host.logged("step1")
    host.start()
    assert not host.replay(host.logged("step2", TENSORS[:1])).success and host.reads == ["step1"]


def test_a_model_that_depends_on_its_folder_is_built_as_at_the_launch_or_not_at_all(host):
    Path(host.model.model_path, "part").touch()
    host.start()
    update = host.logged("step1")
    shutil.rmtree(host.model.model_path)
    with pytest.raises(OutdatedLaunchError, match="builds another model"):
        host.start()
    Path(update.model_path, "part").touch()
    assert host.start() == ["step1"] and host.model.hf_config._name_or_path == host.model.model_path
    Path(update.model_path, "modules.json").touch()
    with pytest.raises(OutdatedLaunchError, match="builds another model"):
        host.start()


def test_an_update_from_the_launchs_folder_has_its_other_files_checked(host, monkeypatch):
    host.logged("launch")
    monkeypatch.setattr(weights_id, "checked_model_files", Mock(side_effect=OutdatedLaunchError("another tokenizer")))
    with pytest.raises(OutdatedLaunchError, match="another tokenizer"):
        host.start()


def test_weights_that_are_quantized_while_they_load_take_the_path_of_the_running_ranks(host):
    host.model.quantization = "fp8"
    host.logged("step1")
    assert host.start() == ["launch"]


@pytest.mark.parametrize("is_frontend_gone", [False, True])
def test_in_doubt_a_rank_loads_the_launchs_weights_if_they_exist(host, is_frontend_gone):
    host.logged("step1")
    if is_frontend_gone:
        host.records.doubt_last_update()
    else:
        assert host.start() == ["step1"]  # and it crashes, or the frontend refuses it
    assert host.start() == ["launch"]
    shutil.rmtree(host.model.model_path)
    assert host.start() == ["step1"]


def test_a_rolled_back_or_unfinished_rolling_update_is_not_preloaded(host):
    host.logged("step1")
    host.log.retract(host.logged("step2"))
    host.log.begin_rolling(update := UpdateWeightFromDiskReqInput(model_path=host.checkpoint("step3")))
    host.log.confirm(update)
    assert host.start() == ["step1"]
    host.log.end_rolling()
    assert host.start() == ["step3"]


def test_on_a_host_without_a_frontend_the_rank_records_the_update(host):
    host.replay(UpdateWeightFromDiskReqInput(model_path=host.checkpoint("step1"), rid="1"))
    assert host.start() == ["step1"]


def test_weights_that_are_gone_are_named(host):
    shutil.rmtree(host.model.model_path)
    with pytest.raises(OutdatedLaunchError, match=r"^the launch's weights, \S+/launch, are gone. Put the files back"):
        host.start()
    shutil.rmtree(host.logged("step1").model_path)
    with pytest.raises(OutdatedLaunchError, match=r"^the weights in use, \S+/step1, are gone"):
        host.start()


def test_weights_that_never_existed_are_sglangs_error(host):
    for folder in host.model.model_path, host.paths.loads:
        shutil.rmtree(folder)
    with pytest.raises(RuntimeError, match="Cannot find"):
        host.start()


def test_a_hub_that_fails_for_a_moment_does_not_outdate_the_launch(host, monkeypatch):
    shutil.rmtree(host.model.model_path)
    monkeypatch.setattr(weights_id.hub, "is_name", lambda path: True)
    monkeypatch.setattr(weights_id.hub, "snapshots", lambda *_: [Path("snapshots/abc")])
    monkeypatch.setattr(weights_id.hub, "_is_offline", lambda: False)
    with pytest.raises(OSError, match=r"\(commit abc\) have left the cache"):
        host.start()
