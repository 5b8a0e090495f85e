"""A rank loads an adapter from its host's copy, or else from files whose digest is unchanged."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from sglang_kevlar.weights.rank import adapter_copies
from sglang_kevlar.weights.rank.adapter_copies import AdapterCopies, AdapterUnavailableError, portable_id

WEIGHTS = "adapter_model.safetensors"


@pytest.fixture(autouse=True)
def any_free_space_is_enough(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(adapter_copies, "MIN_FREE_BYTES", 0)


@pytest.fixture
def source(tmp_path: Path) -> Path:
    folder = tmp_path / "checkpoint"
    folder.mkdir()
    for name, content in {"adapter_config.json": "{}", WEIGHTS: "step 1", "optimizer.pt": "large"}.items():
        (folder / name).write_text(content)
    return folder


def host(tmp_path: Path, name: str = "a", group: int = 0) -> AdapterCopies:
    return AdapterCopies(str(tmp_path / name), group)


def test_all_groups_of_a_host_get_the_first_content_after_it_was_overwritten_or_deleted(tmp_path, source):
    first = host(tmp_path).files("id", str(source), None)
    assert not (first.folder / "optimizer.pt").exists()
    (source / WEIGHTS).write_text("step 2")
    assert host(tmp_path, group=1).files("id", str(source), first.digest) == first
    assert host(tmp_path).files("next id", str(source), None).digest != first.digest
    shutil.rmtree(source)
    assert (host(tmp_path).files("id", str(source), None).folder / WEIGHTS).read_text() == "step 1"


def test_a_portable_id_stands_for_the_name_and_the_files_and_gets_no_others(tmp_path, source):
    lora_id = portable_id("a", str(source))
    assert lora_id == portable_id("a", str(shutil.copytree(source, tmp_path / "other path")))
    assert lora_id != portable_id("b", str(source))
    assert adapter_copies.adapter_identity("none", lora_id) == host(tmp_path).files("id", str(source), None).digest
    (source / WEIGHTS).write_text("step 2")
    assert lora_id != portable_id("a", str(source))
    for expected in (None, host(tmp_path).files("next id", str(source), None).digest):
        with pytest.raises(AdapterUnavailableError, match="differ"):
            host(tmp_path).files(lora_id, str(source), expected)


def test_a_new_host_accepts_only_unchanged_files_and_names_the_cause(tmp_path, source):
    digest = host(tmp_path).files("id", str(source), None).digest
    (source / WEIGHTS).write_text("step 2")
    with pytest.raises(AdapterUnavailableError, match="differ from those that were loaded first"):
        host(tmp_path, "b").files("id", str(source), digest)
    (source / WEIGHTS).write_text("step 1")
    assert host(tmp_path, "b").files("id", str(source), digest).digest == digest
    (source / "adapter_config.json").unlink()
    with pytest.raises(AdapterUnavailableError, match="has no adapter_config"):
        host(tmp_path, "c").files("id", str(source), digest)
    shutil.rmtree(source)
    with pytest.raises(AdapterUnavailableError, match="does not exist"):
        host(tmp_path, "c").files("id", str(source), digest)


def test_without_free_space_the_original_files_are_loaded_while_they_are_unchanged(
    tmp_path, source, monkeypatch, caplog
):
    monkeypatch.setattr(adapter_copies, "MIN_FREE_BYTES", 1 << 62)
    files = host(tmp_path).files("id", str(source), None)
    assert files.folder == source and "Cannot keep a copy" in caplog.text
    files.check_unchanged()
    (source / WEIGHTS).write_text("a later step")
    with pytest.raises(AdapterUnavailableError, match="changed while"):
        files.check_unchanged()
    with pytest.raises(AdapterUnavailableError, match="differ"):
        host(tmp_path).files("id", str(source), None)


def test_a_repository_is_downloaded_once(tmp_path, source, monkeypatch):
    repositories = {"org/adapter": str(source)}
    monkeypatch.setattr(adapter_copies, "snapshot_download", lambda name, **_: repositories.pop(name))
    assert host(tmp_path).files("id", "org/adapter", None) == host(tmp_path).files("id", "org/adapter", None)
    with pytest.raises(AdapterUnavailableError, match="cannot be downloaded"):
        host(tmp_path).files("next id", "org/adapter", None)


def test_only_the_copies_of_loaded_adapters_stay(tmp_path, source):
    copies = host(tmp_path)
    (tmp_path / "a" / "g0.incomplete").mkdir(parents=True)  # left by a crash
    folders = {name: copies.files(name, str(source), None).folder for name in ("unloaded", "forgotten", "loaded")}
    copies.keep_tensors("tensors", 0, 0, Path.touch)
    copies.remove("unloaded")
    assert not folders["unloaded"].exists() and copies.tensors_file("tensors", 0).exists()
    copies.remove_all_but(["loaded"])
    assert list(folders["loaded"].parent.iterdir()) == [folders["loaded"]]
