"""A rank whose weights may be a mix of two versions does not serve."""

from types import SimpleNamespace

import pytest
from sglang.srt.configs.load_config import LoadConfig
from sglang.srt.managers.io_struct import UpdateWeightFromDiskReqInput, UpdateWeightFromDiskReqOutput
from sglang.srt.model_executor import model_runner

from sglang_kevlar.config.load_records import LoadRecords
from sglang_kevlar.config.weight_files import WeightFiles
from sglang_kevlar.server.control_requests import spoiled
from sglang_kevlar.worker import weights_id
from sglang_kevlar.worker.weights_id import LoadedWeightsId, WeightsChangedError


@pytest.fixture
def rank(tmp_path, monkeypatch):
    """A trainer overwrites the file while this rank's loader runs."""
    (file := tmp_path / "model.bin").write_text("first")
    monkeypatch.setattr(model_runner, "load_model_with_memory_saver", lambda **_: file.write_text("second"))
    loaded = LoadedWeightsId()
    loaded.install(WeightFiles(str(tmp_path)), LoadRecords(str(tmp_path / "loads")), 0, is_first_on_host=True)
    loaded.value = loaded.of_files()
    return loaded


def test_files_that_are_written_during_the_load_fail_the_start(rank):
    with pytest.raises(WeightsChangedError, match="written while"):
        model_runner.load_model_with_memory_saver(is_draft_worker=False, load_config=LoadConfig())


def test_ranks_with_different_files_fail_the_start(rank, monkeypatch):
    monkeypatch.setattr(weights_id, "gather_from_ranks", lambda own: [own, "other"])
    with pytest.raises(WeightsChangedError, match="different versions"):
        rank.agree()


@pytest.mark.parametrize("is_overwritten", [False, True])
@pytest.mark.parametrize("message", ["Succeeded", "Rolled back to original weights."])
def test_an_update_or_its_rollback_from_overwritten_files_restarts_the_group(rank, tmp_path, message, is_overwritten):
    def update(request):
        if is_overwritten:
            (tmp_path / "model.bin").write_text("second")
        return UpdateWeightFromDiskReqOutput(success=message == "Succeeded", message=message)

    config = SimpleNamespace(revision=None, model_path=str(tmp_path))
    reply = rank.update_from_disk(UpdateWeightFromDiskReqInput(model_path=str(tmp_path)), update, config)
    assert (not reply.success and spoiled(reply.message)) == is_overwritten
