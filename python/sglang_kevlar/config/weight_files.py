"""Finds the files of a model's weights, and computes their id (`core.weights_name`) without reading every byte.

The id hashes the configuration and samples of each file: its start, evenly spread blocks, and the middle of its
tensors. So it depends on neither paths nor times nor the parallel layout. For files in the Hub's cache, a hash of the
Hub's own hashes follows, which misses nothing.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from sglang_kevlar.upstream import hub, model_files

#: All files together get this many samples of each kind: evenly spread, and in tensors.
SAMPLES = 4096
MIN_SAMPLES_PER_FILE = 16
SAMPLE_BYTES = 4096
_READERS = 16
#: the limit of the safetensors format
_MAX_HEADER_BYTES = 100_000_000

#: The patterns that SGLang tries in turn, by --load-format.
_DEFAULT_PATTERNS = ("*.safetensors", "*.bin", "*.pt", "*.pth", "*.gguf")
_PATTERNS = {"mistral": ("consolidated*.safetensors",), "pt": ("*.pt",), "npcache": ("*.bin",)}
#: These formats read no local files, whatever the model's folder holds.
_WITHOUT_FILES = ("dummy", "remote", "remote_instance")
#: how the names of a trainer's own files begin
_TRAINER_STATE = ("optimizer", "scheduler", "scaler", "training_args", "rng_state")


class WeightFiles(NamedTuple):
    """Where a rank loads from, in the terms of SGLang's flags."""

    model_path: str
    load_format: str = "auto"
    revision: str | None = None
    download_dir: str | None = None

    def find(self) -> list[Path]:
        """Empty if no files are on this host."""
        if self.load_format in _WITHOUT_FILES:
            return []
        if os.path.isfile(self.model_path):
            return [Path(self.model_path)]
        for folder in self._folders():
            for pattern in _PATTERNS.get(self.load_format, _DEFAULT_PATTERNS):
                files = _indexed(folder) if pattern == "*.safetensors" else []
                files = files or [file for file in folder.glob(pattern) if not file.name.startswith(_TRAINER_STATE)]
                if files:
                    return sorted(files)
        return []

    def are_complete(self) -> bool:
        """Whether there are files, and none of those that the index names is missing."""
        files = self.find()
        return bool(files) and all(map(os.path.exists, files))

    def tensor_names(self) -> frozenset[str]:
        """Empty unless all files are readable safetensors."""
        names: set[str] = set()
        try:
            for path in self.find():
                if path.suffix != ".safetensors":
                    return frozenset()
                with path.open("rb") as file:
                    names.update(_tensors(file))
        except (OSError, ValueError):
            return frozenset()
        return frozenset(names)

    def describe(self) -> str:
        """For the operator: the path, or the name with its commit."""
        snapshots = self._folders() if hub.is_name(self.model_path) else []
        return f"{self.model_path} (commit {snapshots[0].name})" if snapshots else self.model_path

    def stamps(self) -> list[tuple[int, int]] | None:
        """The files' sizes and times, which show a write during a load. None for a commit, which cannot change."""
        if hub.is_name(self.model_path):
            return None
        try:
            return [(status.st_size, status.st_mtime_ns) for status in map(os.stat, self.find())]
        except OSError:
            return []

    def identify(self) -> str:
        """The id of the weights in the files. Empty if they are missing or unreadable."""
        if self.load_format == "dummy":
            return "dummy"  # SGLang draws these weights with a fixed seed
        try:
            files = self.find()
            if not files:
                return ""
            sample = partial(_sample, count=max(MIN_SAMPLES_PER_FILE, SAMPLES // len(files)))
            with ThreadPoolExecutor(_READERS) as readers:
                weights_id = _digest([self._configuration(), *readers.map(sample, files)])
            blobs = [file.readlink() for file in files if file.is_symlink()]
        except (OSError, ValueError):
            return ""
        is_from_hub = len(blobs) == len(files) and all(blob.parent.name == "blobs" for blob in blobs)
        return f"{weights_id}-{_digest(blob.name for blob in blobs)}" if is_from_hub else weights_id

    def _folders(self) -> list[Path]:
        if hub.is_name(self.model_path):
            return hub.snapshots(self.model_path, self.revision, self.download_dir)
        return [Path(self.model_path)]

    def _configuration(self) -> str:
        """Settings such as RoPE scaling change the KV too. A folder that was saved again differs in its origin."""
        if hub.is_name(self.model_path):
            folders = [*self._folders(), hub.copy_of_snapshot(self.model_path, self.revision)]
        else:
            folders = [Path(model_files.copy_of(self.model_path))]  # what the ranks read
        for folder in filter(None, folders):
            if (folder / "config.json").is_file():
                settings = json.loads((folder / "config.json").read_bytes())
                return json.dumps({**settings, "_name_or_path": None, "transformers_version": None}, sort_keys=True)
        return ""


def _indexed(folder: Path) -> list[Path]:
    """The files that the folder's index names. SGLang ignores others, such as the same weights in one file."""
    try:
        names = set(json.loads((folder / "model.safetensors.index.json").read_bytes())["weight_map"].values())
    except (OSError, ValueError, KeyError):
        return []
    files = [folder / name for name in names]
    return files if any(file.exists() for file in files) else []


def _sample(path: Path, count: int) -> str:
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        tensors = _tensor_middles(file) if path.suffix == ".safetensors" else []
        spread = range(0, size, max(SAMPLE_BYTES, size // count))
        digest = hashlib.blake2b(str(size).encode())
        for offset in sorted([*spread, *tensors[:: len(tensors) // count + 1]]):
            digest.update(os.pread(file.fileno(), SAMPLE_BYTES, offset))
    return digest.hexdigest()


def _tensor_middles(file: BinaryIO) -> list[int]:
    """A fine-tune may change only small tensors, which lie between the evenly spread samples. Raises ValueError."""
    spans = sorted(tensor["data_offsets"] for tensor in _tensors(file).values())
    data_offset = file.tell()
    return [data_offset + max(begin, (begin + end - SAMPLE_BYTES) // 2) for begin, end in spans]


def _tensors(file: BinaryIO) -> dict[str, Any]:
    """Read the header of a safetensors file. Raises ValueError."""
    header_bytes = int.from_bytes(file.read(8), "little")
    header = json.loads(file.read(min(header_bytes, _MAX_HEADER_BYTES)))
    return {name: tensor for name, tensor in header.items() if name != "__metadata__"}


def _digest(parts: Iterable[str]) -> str:
    return hashlib.blake2b("\n".join(parts).encode(), digest_size=8).hexdigest()
