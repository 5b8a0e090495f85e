"""Builds local checkpoints from what a trainer publishes: full checkpoints, and deltas between versions.

``SOURCE/weight_v000007/`` is a checkpoint, or a delta to version 6 if its index has ``delta_encoding``. The resulting
checkpoint is ``LOCAL/weight_v000007/``.

The trainer then tells the groups to load LOCAL, and they load the newest version in it. Each version has its own
directory, so a starting group never reads one that is being modified. slime (delta mode) and miles (``disk-delta``)
publish in this format.

A trainer that starts again uses its numbers again, while groups still serve its earlier weights. The versions of such a
later run are ``LOCAL/weight_v000007.RUN/``, and count as newer than all versions of the runs before it.
"""

from __future__ import annotations

import fcntl
import json
import mmap
import os
import re
import shutil
import stat
import zlib
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import zstandard

from sglang_kevlar.config.weight_files import WeightFiles
from sglang_kevlar.core.weights_name import may_be_same

INDEX = "model.safetensors.index.json"
#: the name of a version's folder
VERSION = re.compile(r"weight_v(\d+)")
_LOCAL_VERSION = re.compile(VERSION.pattern + r"(?:\.(\d+))?")
#: the file in a local version with the id of the files that were published under its number
_ORIGIN = ".origin"
#: Applying a delta is memory-bound, and one thread cannot saturate the memory bandwidth.
_THREADS = min(16, os.cpu_count() or 1)


class PullError(Exception):
    """A version cannot be built. The message says why."""


class _LocalVersion(NamedTuple):
    run: int
    number: int
    path: Path


def _versions_in(folder: Path) -> list[_LocalVersion]:
    if not folder.is_dir():
        return []
    found = ((_LOCAL_VERSION.fullmatch(path.name), path) for path in folder.iterdir() if path.is_dir())
    return [_LocalVersion(int(match[2] or 0), int(match[1]), path) for match, path in found if match]


def newest(model_path: str) -> str:
    """The version pulled last if ``model_path`` is a directory filled by `pull`; otherwise ``model_path`` itself."""
    folder = Path(model_path)
    if (folder / "config.json").exists() or not (versions := _versions_in(folder)):
        return model_path
    return str(max(versions).path)


def pull(source: Path, local: Path, base: Path, target: int, in_use: Collection[str]) -> None:
    """Build version ``target`` in ``local``, and delete the other versions except those ``in_use``.

    Version 0 is ``base``. Raises PullError, OSError or ValueError, and then leaves no partial version behind.
    """

    def published(number: int) -> Path:
        return source / f"weight_v{number:06d}" if number else base

    local.mkdir(parents=True, exist_ok=True)
    with open(local / ".lock", "w", encoding="utf-8") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        last = max(_versions_in(local), default=None)
        run = 0 if last is None else last.run
        if last is not None and (target < last.number or _is_published_again(last, published(last.number))):
            run, last = run + 1, None
        result = local / (f"weight_v{target:06d}.{run}" if run else f"weight_v{target:06d}")
        if not result.is_dir():
            _build(result, target, published, last)
        for version in _versions_in(local):
            if version.path != result and str(version.path) not in in_use:
                shutil.rmtree(version.path, ignore_errors=True)


def _is_published_again(version: _LocalVersion, published: Path) -> bool:
    """Whether other files have the version's number now. A trainer may delete a version once it is pulled."""
    origin = version.path / _ORIGIN
    return origin.exists() and not may_be_same(origin.read_text(encoding="utf-8"), _id_of(published))


def _id_of(published: Path) -> str:
    return WeightFiles(str(published)).identify() if published.is_dir() else ""


def _build(result: Path, target: int, published: Callable[[int], Path], last: _LocalVersion | None) -> None:
    """Copy the nearest full checkpoint, which may be ``last``, and apply the deltas that follow it."""
    pulled = {} if last is None else {last.number: last.path}
    start = target
    while start > 0 and start not in pulled and is_delta(published(start)):
        start -= 1
    seed = pulled.get(start) or published(start)
    if not seed.is_dir():
        raise PullError(f"the base checkpoint {seed} is not a directory on this host")
    unfinished = result.with_name(f"{target}.unfinished")
    shutil.rmtree(unfinished, ignore_errors=True)
    try:
        shutil.copytree(seed, unfinished, copy_function=shutil.copyfile)
        for folder, _, _ in os.walk(unfinished):  # models are often read-only
            os.chmod(folder, os.stat(folder).st_mode | stat.S_IRWXU)
        for number in range(start + 1, target + 1):
            _apply(published(number), unfinished)
        (unfinished / _ORIGIN).write_text(_id_of(published(target)), encoding="utf-8")
        unfinished.rename(result)
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)


def is_delta(checkpoint: Path) -> bool:
    if not checkpoint.is_dir():
        raise PullError(f"{checkpoint} does not exist")
    return "delta_encoding" in _metadata(checkpoint)


def _metadata(checkpoint: Path) -> dict[str, Any]:
    index = checkpoint / INDEX
    return (json.loads(index.read_text(encoding="utf-8")).get("metadata") or {}) if index.is_file() else {}


def _tensors(file: Path) -> Iterator[tuple[str, int, int, str | None]]:
    """Name, begin and end of each tensor, and its checksum if the file has one."""
    with file.open("rb") as opened:
        length = int.from_bytes(opened.read(8), "little")
        header = json.loads(opened.read(length))
    sums = header.pop("__metadata__", {})
    for name, tensor in header.items():
        begin, end = tensor["data_offsets"]
        yield name, 8 + length + begin, 8 + length + end, sums.get(name)


def _apply(delta: Path, checkpoint: Path) -> None:
    metadata = _metadata(delta)
    encoding, digest = metadata["delta_encoding"], metadata["checksum_format"]
    if metadata["compression_format"] != "zstd" or encoding not in ("xor", "overwrite"):
        raise PullError(f"{delta} uses an unsupported compression or encoding: {metadata}")
    mapped = {file: _map(file, mmap.ACCESS_WRITE) for file in checkpoint.glob("*.safetensors")}
    places = {name: mapped[file][begin:end] for file in mapped for name, begin, end, _ in _tensors(file)}
    changes = [(file, *each) for file in sorted(delta.glob("*.safetensors")) for each in _tensors(file)]
    read = {file: _map(file, mmap.ACCESS_READ) for file in {file for file, *_ in changes}}

    def change(file: Path, name: str, begin: int, end: int, expected_checksum: str | None) -> None:
        if name not in places:
            raise PullError(f"{delta} changes {name}, which the previous version does not have")
        tensor = places[name]
        reader = _reader(read[file][begin:end].tobytes())
        if encoding == "xor":
            tensor ^= _read(reader, tensor.size)
        else:
            # the number of changed bytes, their offsets, and their new values
            count = min(int(_read(reader, 4).view("<u4")[0]), tensor.size)
            offsets = _read(reader, 4 * count).view("<u4")
            tensor[offsets] = _read(reader, count)
        if _checksum(digest, tensor) != expected_checksum:
            raise PullError(f"the checksum of {name} does not match the one in {delta}")

    with ThreadPoolExecutor(_THREADS) as pool:
        for done in [pool.submit(change, *each) for each in changes]:
            done.result()


def _map(file: Path, access: int) -> np.ndarray[Any, np.dtype[np.uint8]]:
    with file.open("r+b" if access == mmap.ACCESS_WRITE else "rb") as opened:
        return np.frombuffer(mmap.mmap(opened.fileno(), 0, access=access), np.uint8)


def _checksum(kind: str, content: Any) -> str:
    if kind == "adler32":
        return f"{zlib.adler32(content):08x}"
    if kind == "xxh3-128":
        import xxhash

        return xxhash.xxh3_128_hexdigest(content)
    if kind == "blake3":
        try:
            import blake3
        except ImportError:
            raise PullError("blake3 checksums need the blake3 package: pip install blake3") from None

        return str(blake3.blake3(content).hexdigest())
    raise PullError(f"unsupported checksum format {kind!r}")


def _reader(compressed: bytes) -> zstandard.ZstdDecompressionReader:
    """A trainer may write several frames, omit their sizes, or compress with the largest window."""
    decompressor = zstandard.ZstdDecompressor(max_window_size=1 << zstandard.WINDOWLOG_MAX)
    return decompressor.stream_reader(compressed, read_across_frames=True)


def _read(reader: zstandard.ZstdDecompressionReader, size: int) -> np.ndarray[Any, np.dtype[np.uint8]]:
    content = np.empty(size, np.uint8)
    try:
        filled = reader.readinto(content.data) if size else 0
    except zstandard.ZstdError as error:
        raise PullError(f"a delta cannot be decompressed: {error}") from error
    if filled < size:
        raise PullError("a delta is incomplete")
    return content
