"""A trainer publishes checkpoints and deltas in the format of slime and miles; the host builds full checkpoints."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import xxhash
import zstandard
from safetensors.numpy import load_file, save_file

from sglang_kevlar.weights import pulled as pulled_weights
from sglang_kevlar.weights.pulled import INDEX, PullError, newest, pull

Tensors = dict[str, np.ndarray]


def in_two_frames(content: bytes) -> bytes:
    return zstandard.compress(content[:9]) + zstandard.compress(content[9:])


def streamed_with_a_large_window(content: bytes) -> bytes:
    """The frame does not state its size."""
    parameters = zstandard.ZstdCompressionParameters(window_log=28)
    stream = zstandard.ZstdCompressor(compression_params=parameters).compressobj()
    return stream.compress(content) + stream.flush()


def whole(folder: Path, tensors: Tensors) -> None:
    folder.mkdir(parents=True)
    (folder / "config.json").write_text("{}")
    names = sorted(tensors)
    save_file({name: tensors[name] for name in names[:1]}, folder / "model-1.safetensors")
    save_file({name: tensors[name] for name in names[1:]}, folder / "model-2.safetensors")


def delta(
    folder: Path,
    number: int,
    old: Tensors,
    new: Tensors,
    encoding: str,
    compress: Callable[[bytes], bytes] = zstandard.compress,
) -> None:
    folder.mkdir(parents=True)
    changed, sums = {}, {}
    for name in new:
        before, after = (np.frombuffer(each[name].tobytes(), np.uint8) for each in (old, new))
        if encoding == "xor" and (before == after).all():  # `overwrite` lists the tensor with no changed byte
            continue
        (at,) = np.nonzero(before != after)
        places = np.uint32(len(at)).tobytes() + at.astype("<u4").tobytes() + after[at].tobytes()
        changed[name] = np.frombuffer(compress((before ^ after).tobytes() if encoding == "xor" else places), np.uint8)
        sums[name] = xxhash.xxh3_128_hexdigest(after.tobytes())
    save_file(changed, folder / "model-00000-of-00001.safetensors", metadata=sums)
    metadata = {"version": f"{number:06d}", "base_version": f"{number - 1:06d}", "delta_encoding": encoding}
    metadata |= {"compression_format": "zstd", "checksum_format": "xxh3-128"}
    (folder / INDEX).write_text(json.dumps({"metadata": metadata, "weight_map": dict.fromkeys(changed, "f")}))


@pytest.fixture
def versions(tmp_path: Path) -> list[Tensors]:
    """Version 0 in `base`; in `source` 1 to 3 as deltas, 4 as a full checkpoint, and 5 as a delta."""
    chance = np.random.default_rng(1)
    made = [{name: chance.random((7, 5), np.float32) for name in "abc"}]
    for number in range(1, 6):
        after = {name: tensor.copy() for name, tensor in made[-1].items()}
        after["abc"[number % 3]][number % 7] += 1
        made.append(after)
    whole(tmp_path / "base", made[0])
    for number in range(1, 6):
        folder = tmp_path / "source" / f"weight_v{number:06d}"
        if number == 4:
            whole(folder, made[4])
        else:
            delta(folder, number, made[number - 1], made[number], "overwrite" if number == 2 else "xor")
    return made


def pulled(path: Path, target: int, in_use: tuple[str, ...] = ()) -> Tensors:
    pull(path / "source", path / "local", path / "base", target, in_use)
    folder = Path(newest(str(path / "local")))
    assert (folder / "config.json").exists()
    return {name: tensor for file in folder.glob("*.safetensors") for name, tensor in load_file(file).items()}


@pytest.mark.parametrize("order", [[0, 1, 2, 3, 4, 5], [3, 5], [5], [2, 3]])
def test_each_built_version_matches_the_trainers_weights(
    tmp_path: Path, versions: list[Tensors], order: list[int]
) -> None:
    for target in order:
        for name, tensor in pulled(tmp_path, target).items():
            assert (tensor == versions[target][name]).all(), f"{name} of version {target}"
    assert len(list((tmp_path / "local").glob("weight_v*"))) == 1


def test_copy_of_a_read_only_model_can_be_modified_and_deleted(tmp_path: Path, versions: list[Tensors]) -> None:
    for path in (tmp_path / "base").iterdir():
        path.chmod(0o444)
    (tmp_path / "base").chmod(0o555)
    pulled(tmp_path, 1)
    assert all(path.stat().st_mode & 0o200 for path in (tmp_path / "local").rglob("*"))


def test_version_in_use_is_not_modified(tmp_path: Path, versions: list[Tensors]) -> None:
    pulled(tmp_path, 1)
    used = newest(str(tmp_path / "local"))
    pulled(tmp_path, 3, in_use=(used,))
    assert (load_file(Path(used) / "model-1.safetensors")["a"] == versions[1]["a"]).all()
    pulled(tmp_path, 5, in_use=())
    assert not Path(used).exists()


@pytest.mark.parametrize(
    ("earlier", "targets"),
    [(3, [0, 1, 2, 3]), (1, [0, 1]), (3, [2]), (2, [2]), (2, [3])],
    ids=["from the base", "up to the version in use", "a lower version", "the same version", "a higher version"],
)
def test_a_trainer_that_starts_again_gets_none_of_its_earlier_weights(
    tmp_path: Path, versions: list[Tensors], earlier: int, targets: list[int]
) -> None:
    pulled(tmp_path, earlier)
    used = newest(str(tmp_path / "local"))
    shutil.rmtree(tmp_path / "source")
    again = [versions[0] | {"c": versions[0]["c"] + number} for number in range(4)]
    for number in range(1, 4):
        delta(tmp_path / "source" / f"weight_v{number:06d}", number, again[number - 1], again[number], "xor")
    for target in targets:
        np.testing.assert_equal(pulled(tmp_path, target, in_use=(used,)), again[target])
    np.testing.assert_equal(load_file(Path(used) / "model-1.safetensors")["a"], versions[earlier]["a"])
    pulled(tmp_path, 3)
    assert len(list((tmp_path / "local").glob("weight_v*"))) == 1


def test_deltas_continue_from_a_local_version_whose_source_is_deleted(tmp_path: Path, versions: list[Tensors]) -> None:
    for target in (1, 2, 3):
        pulled(tmp_path, target)
        shutil.rmtree(tmp_path / "source" / f"weight_v{target:06d}")
        np.testing.assert_equal(pulled(tmp_path, target), versions[target])


def test_deltas_continue_from_a_local_version_without_an_origin(tmp_path: Path, versions: list[Tensors]) -> None:
    whole(tmp_path / "local" / "weight_v000002", versions[2])
    shutil.rmtree(tmp_path / "source" / "weight_v000001")
    np.testing.assert_equal(pulled(tmp_path, 3), versions[3])


def test_mismatching_delta_leaves_nothing_behind(tmp_path: Path, versions: list[Tensors]) -> None:
    source = tmp_path / "source"
    (source / "weight_v000001").rename(source / "aside")
    with pytest.raises(PullError, match="weight_v000001 does not exist"):
        pulled(tmp_path, 2)
    delta(source / "weight_v000001", 1, versions[3], versions[2], "xor")
    with pytest.raises(PullError, match=r"checksum of .* does not match"):
        pulled(tmp_path, 2)
    assert [path.name for path in (tmp_path / "local").iterdir()] == [".lock"]


@pytest.mark.parametrize("encoding", ["xor", "overwrite"])
@pytest.mark.parametrize("compress", [in_two_frames, streamed_with_a_large_window])
def test_every_form_of_zstd_is_read(tmp_path: Path, versions: list[Tensors], compress, encoding: str) -> None:
    delta(tmp_path / "source" / "weight_v000006", 6, versions[5], versions[0], encoding, compress)
    assert all((tensor == versions[0][name]).all() for name, tensor in pulled(tmp_path, 6).items())


@pytest.mark.parametrize("encoding", ["xor", "overwrite"])
@pytest.mark.parametrize("compress", [bytes, lambda content: zstandard.compress(content)[:-5]], ids=["raw", "cut off"])
def test_damaged_delta_is_refused(tmp_path: Path, versions: list[Tensors], compress, encoding: str) -> None:
    delta(tmp_path / "source" / "weight_v000006", 6, versions[5], versions[0], encoding, compress)
    with pytest.raises(PullError, match="a delta"):
        pulled(tmp_path, 6)


def test_missing_checksum_package_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "blake3", None)
    with pytest.raises(PullError, match="pip install blake3"):
        pulled_weights._checksum("blake3", b"")


def test_other_model_paths_are_returned_unchanged(tmp_path: Path, versions: list[Tensors]) -> None:
    for path in (str(tmp_path / "base"), str(tmp_path / "nothing"), "org/model"):
        assert newest(path) == path
