"""A host's private copies of the LoRA adapters that its ranks have loaded.

Trainers overwrite or delete an adapter's files once it is loaded, and a restarted rank must still load the same
adapter. So the first rank of a host that loads an adapter copies its files into the run directory, and all ranks load
the copy. A host without a copy reads the original files, and accepts them only if their digest is unchanged.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import logging
import os
import shutil
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from huggingface_hub import snapshot_download

from sglang_kevlar.config.files import write_atomically

logger = logging.getLogger(__name__)

#: No copy is made that would leave less free space. Restarts and metrics need the same file system.
MIN_FREE_BYTES = 1 << 30

_CONFIG = "adapter_config.json"
#: the files that SGLang may read
_PATTERNS = (_CONFIG, "added_tokens.json", "*.index.json", "*.safetensors", "*.bin", "*.pt")
#: A trainer's checkpoint has these files too. SGLang ignores them, and they are larger than the adapter.
_TRAINER_STATE = ("optimizer.bin", "optimizer.pt", "scaler.pt", "scheduler.pt", "training_args.bin")
_COPIES = "copies"
_DIGEST = "digest"
_CHUNK_BYTES = 1 << 20
#: In a `portable_id`, the digest of the files follows this. SGLang's ids are hexadecimal.
_BEFORE_DIGEST = "-sha256-"


class AdapterUnavailableError(Exception):
    """An adapter cannot be read, or differs from the adapter that was loaded first. The text says why."""


class AdapterFiles(NamedTuple):
    folder: Path
    digest: str
    #: the size and modification time of each file, from before the digest was computed
    stamps: list[tuple[int, int]]

    def check_unchanged(self) -> None:
        """Call this after the files were loaded. Raises AdapterUnavailableError."""
        with _reading(self.folder):
            if _stamps(self.folder) != self.stamps:
                raise AdapterUnavailableError(f"the files in {self.folder} were changed while they were being loaded")


class AdapterCopies:
    """All ranks of a host share the copies. Each copy is named after a ``lora_id``, which never means other files."""

    def __init__(self, folder: str, group: int) -> None:
        """``folder``: is created when it is needed. ``group``: the worker group of this rank."""
        self._copies = Path(folder, _COPIES)
        # Each group has its own lock, so that a stopped rank cannot block another group.
        self._lock = Path(folder, f"g{group}.lock")
        self._incomplete = Path(folder, f"g{group}.incomplete")

    def files(self, lora_id: str, path: str, expected: str | None) -> AdapterFiles:
        """The files from which to load an adapter. Raises AdapterUnavailableError.

        ``path``: a directory, or a repository of Hugging Face. ``expected``: the adapter's digest, if it is known.
        """
        copy = self._copies / _name(lora_id)
        # Exists if the adapter was loaded without a copy. No frontend knows the digest of a --lora-paths adapter.
        record = copy.with_suffix(f".{_DIGEST}")
        if of_id := _digest_in(lora_id):
            _check_digest(path, of_id, expected)
        with _reading(path):
            expected = expected or of_id or (record.read_text() if record.exists() else None)
            source = copy if copy.exists() else _folder_of(path)
            if source != copy:
                size = sum(size for size, _ in _stamps(source))
                self._publish(copy, size, lambda target: _copy_files(source, target, expected))
            if copy.exists():
                found = AdapterFiles(copy, (copy / _DIGEST).read_text(), _stamps(copy))
            else:
                stamps = _stamps(source)
                found = AdapterFiles(source, _digest(source), stamps)
        _check_digest(path, found.digest, expected)
        if found.folder != copy:
            with contextlib.suppress(OSError):
                write_atomically(str(record), found.digest.encode())
        return found

    def tensors_file(self, lora_id: str, stage: int) -> Path:
        """Where an adapter that was sent as tensors is kept. Each pipeline stage may get other tensors."""
        return self._copies / f"{_name(lora_id)}.stage{stage}"

    def keep_tensors(self, lora_id: str, stage: int, size: int, write: Callable[[Path], None]) -> None:
        """Let ``write`` create `tensors_file`, of about ``size`` bytes, unless the file exists or the disk is full."""
        self._publish(self.tensors_file(lora_id, stage), size, write)

    def remove(self, lora_id: str) -> None:
        for entry in self._copies.glob(f"{_name(lora_id)}*"):
            _remove(entry)

    def remove_all_but(self, lora_ids: Collection[str]) -> None:
        names = set(map(_name, lora_ids))
        for entry in self._copies.glob("*"):
            if entry.name.partition(".")[0] not in names:
                _remove(entry)

    def _publish(self, copy: Path, size: int, write: Callable[[Path], None]) -> None:
        """Let ``write`` create a file or folder, and rename it to ``copy``. A failure to write is only logged."""
        try:
            with self._locked():
                if copy.exists():
                    return
                if shutil.disk_usage(self._copies).free - size < MIN_FREE_BYTES:
                    raise OSError(f"less than {MIN_FREE_BYTES >> 20} MiB would stay free")
                write(self._incomplete)
                self._incomplete.rename(copy)
        except OSError as error:
            if not copy.exists():  # else another group was faster
                logger.warning(
                    "Cannot keep a copy of a LoRA adapter in %s: %s. A restarted worker group can load the adapter "
                    "only from its unchanged files. Free some space, or choose another --run-dir.",
                    self._copies,
                    error,
                )

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        self._copies.mkdir(parents=True, exist_ok=True)
        with self._lock.open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            _remove(self._incomplete)  # left by a rank that crashed
            try:
                yield
            finally:
                _remove(self._incomplete)


def digest_of(path: str) -> str:
    """The digest of the adapter that is at ``path`` now. Raises AdapterUnavailableError."""
    with _reading(path):
        return _digest(_folder_of(path))


def adapter_identity(folder: str, lora_id: str) -> str | None:
    """The digest of the files that this host's ranks have loaded as an adapter; None if it is unknown.

    ``folder``: that of their `AdapterCopies`. An adapter from tensors has no digest.
    """
    if digest := _digest_in(lora_id):
        return digest
    copy = Path(folder, _COPIES, _name(lora_id))
    for file in (copy / _DIGEST, copy.with_suffix(f".{_DIGEST}")):
        with contextlib.suppress(OSError):
            return file.read_text()
    return None


def portable_id(name: str, path: str) -> str:
    """A ``lora_id`` that is equal wherever equal files have this name. Raises AdapterUnavailableError.

    `AdapterCopies` gives a rank no other files for it, even if they change before the load.
    """
    with _reading(path):
        return _name(name) + _BEFORE_DIGEST + _digest(_folder_of(path))


def _digest_in(lora_id: str) -> str:
    """Empty unless it is a `portable_id`."""
    return lora_id.partition(_BEFORE_DIGEST)[2]


def _name(lora_id: str) -> str:
    return hashlib.sha256(lora_id.encode()).hexdigest()[:32]


@contextlib.contextmanager
def _reading(path: str | Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise AdapterUnavailableError(f"cannot read {path}: {error}") from error


def _folder_of(path: str) -> Path:
    folder = Path(path)
    if not folder.is_dir():
        if folder.is_absolute():
            raise AdapterUnavailableError(f"the directory {path} does not exist")
        try:
            folder = Path(snapshot_download(path, allow_patterns=[*_PATTERNS], ignore_patterns=[*_TRAINER_STATE]))
        except Exception as error:  # the library raises its own exceptions, and those of its HTTP client
            why = f"{path} is no directory, and cannot be downloaded from Hugging Face: {error}"
            raise AdapterUnavailableError(why) from error
    if not (folder / _CONFIG).exists():
        raise AdapterUnavailableError(f"{path} has no {_CONFIG}")
    return folder


def _files_in(folder: Path) -> list[Path]:
    found = (file for pattern in _PATTERNS for file in folder.glob(pattern))
    return sorted(file for file in found if file.name not in _TRAINER_STATE)


def _stamps(folder: Path) -> list[tuple[int, int]]:
    return [(status.st_size, status.st_mtime_ns) for status in map(os.stat, _files_in(folder))]


def _digest(folder: Path) -> str:
    digest = hashlib.sha256()
    for file in _files_in(folder):
        digest.update(os.fsencode(f"{file.name} {file.stat().st_size}\n"))
        with file.open("rb") as content:
            while chunk := content.read(_CHUNK_BYTES):
                digest.update(chunk)
    return digest.hexdigest()


def _check_digest(path: str | Path, digest: str, expected: str | None) -> None:
    if expected not in (None, digest):
        raise AdapterUnavailableError(f"the files in {path} differ from those that were loaded first")


def _copy_files(source: Path, target: Path, expected: str | None) -> None:
    target.mkdir()
    for file in _files_in(source):
        shutil.copyfile(file, target / file.name)  # a hard link would change when the original is overwritten
    digest = _digest(target)
    _check_digest(source, digest, expected)
    (target / _DIGEST).write_text(digest)


def _remove(entry: Path) -> None:
    shutil.rmtree(entry, ignore_errors=True)
    with contextlib.suppress(OSError):
        entry.unlink()
