"""Two directories have the same digest if they hold the same model, whatever their paths."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from sglang_kevlar.cluster.configuration import digest_of_directory


@pytest.fixture
def model(tmp_path: Path) -> Path:
    directory = tmp_path / "model"
    directory.mkdir()
    (directory / "config.json").write_text('{"a": 1}')
    (directory / "tokenizer.json").write_text("{}")
    (directory / "model.safetensors").write_bytes(bytes(range(256)) * 4096)
    return directory


def test_copy_has_the_same_digest_and_unrelated_files_are_ignored(model: Path, tmp_path: Path) -> None:
    copy = tmp_path / "elsewhere"
    shutil.copytree(model, copy)
    (copy / "README.md").write_text("mine")
    (copy / "training.log").write_text("mine")
    assert digest_of_directory(str(copy)) == digest_of_directory(str(model))


@pytest.mark.parametrize(
    "change",
    [
        lambda d: (d / "config.json").write_text('{"a": 2}'),
        lambda d: (d / "tokenizer.json").write_text("[]"),
        lambda d: (d / "chat_template.jinja").write_text("x"),
        lambda d: (d / "model.safetensors").rename(d / "other.safetensors"),
        lambda d: (d / "model.safetensors").write_bytes(bytes(range(256)) * 4095),
        lambda d: (d / "model.safetensors").write_bytes(bytes(255) + bytes(range(1, 256)) * 4096 + bytes(4097)),
    ],
)
def test_a_change_of_the_model_changes_the_digest(model: Path, change) -> None:
    before = digest_of_directory(str(model))
    change(model)
    assert digest_of_directory(str(model)) != before


def test_digest_samples_weights_far_past_the_header(tmp_path: Path) -> None:
    directory = tmp_path / "m"
    directory.mkdir()
    weights = directory / "model.safetensors"
    weights.write_bytes(bytes(8 << 20))
    before = digest_of_directory(str(directory))
    with weights.open("r+b") as file:
        file.seek(4 << 20)
        file.write(b"\1" * (1 << 20))
    assert digest_of_directory(str(directory)) != before


def test_a_directory_that_cannot_be_read_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(OSError):
        digest_of_directory(str(tmp_path / "none"))
