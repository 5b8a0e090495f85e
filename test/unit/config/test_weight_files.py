"""The id of weights follows the content of the files that a rank loads, and nothing else."""

import json
import os
import shutil

import numpy as np
import pytest
from safetensors.numpy import save_file

from sglang_kevlar.config import weight_files
from sglang_kevlar.config.weight_files import WeightFiles
from sglang_kevlar.core.weights_name import may_be_same


def save(folder, norm=1.0, theta=10_000):
    folder.mkdir(exist_ok=True)
    tensors = {"a": np.ones(333_333), "b.norm": np.full(8, norm), "c": np.ones(777_777)}
    save_file(tensors, folder / "model.safetensors")
    (folder / "config.json").write_text(json.dumps({"rope_theta": theta, "_name_or_path": str(folder)}))
    return folder


def identify(folder, load_format="auto"):
    return WeightFiles(str(folder), load_format).identify()


def test_a_copy_with_other_files_beside_it_is_the_same_weights(tmp_path):
    copy = save(tmp_path / "copy")
    for name in ("README.md", "optimizer.pt", "pytorch_model.bin", "consolidated.safetensors"):
        (copy / name).write_text("other")
    (copy / "model.safetensors.index.json").write_text('{"weight_map": {"a": "model.safetensors"}}')
    assert identify(copy) == identify(save(tmp_path / "model")) != ""


@pytest.mark.parametrize("change", [{"norm": 1.0001}, {"theta": 20_000}])
def test_a_small_tensor_between_the_spread_samples_or_the_configuration_counts(tmp_path, monkeypatch, change):
    monkeypatch.setattr(weight_files, "SAMPLES", 16)
    assert not may_be_same(identify(save(tmp_path)), identify(save(tmp_path, **change)))


def test_the_hubs_hashes_tell_apart_what_samples_cannot_and_a_plain_copy_matches_both(tmp_path):
    (tmp_path / "blobs").mkdir()
    for name in ("one", "other"):
        file = save(tmp_path / name) / "model.safetensors"
        file.symlink_to(file.rename(tmp_path / "blobs" / name))
    one, other = identify(tmp_path / "one"), identify(tmp_path / "other")
    copy = identify(shutil.copytree(tmp_path / "one", tmp_path / "copy"))
    assert copy and may_be_same(one, copy) and may_be_same(other, copy) and not may_be_same(one, other)


def test_weights_without_readable_files_have_no_id(tmp_path):
    assert identify("s3://bucket/model") == identify(tmp_path) == identify(save(tmp_path), "remote_instance") == ""
    os.truncate(tmp_path / "model.safetensors", 20)
    assert identify(tmp_path) == ""


def test_of_a_terabyte_only_a_bounded_amount_is_read(tmp_path, monkeypatch):
    for shard in range(200):
        with open(tmp_path / f"{shard}.bin", "wb") as file:
            file.truncate(5 << 30)
    reads = []
    monkeypatch.setattr(os, "pread", lambda _, size, offset: reads.append(offset) or bytes(size))
    assert identify(tmp_path) and len(reads) < 2 * weight_files.SAMPLES and max(reads) > 4 << 30
