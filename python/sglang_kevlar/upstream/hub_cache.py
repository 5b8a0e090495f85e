"""Reads and writes a cache of the Hugging Face Hub's client, which other programs of the user share."""

from __future__ import annotations

import os
import re
import secrets
from collections.abc import Iterable
from pathlib import Path

COMMIT = re.compile("[0-9a-f]{40}")
#: the limit for one call of `CachedModel.add_copies`
MAX_COPIED_BYTES = 128 << 20
#: Not ``.pt``, which is also the format of a token map.
_WEIGHT_SUFFIXES = (".safetensors", ".bin", ".pth", ".gguf")


class CachedModel:
    """The folder of one name in a cache."""

    def __init__(self, name: str, cache: str | Path | None = None) -> None:
        """``cache``: None for the client's default."""
        from huggingface_hub import constants

        self.folder = Path(cache or constants.HF_HUB_CACHE, f"models--{name.replace('/', '--')}").expanduser()

    def snapshot(self, commit: str) -> Path:
        return self.folder / "snapshots" / commit

    def commit(self, revision: str | None) -> str | None:
        """The commit that a branch or a tag means for a program that cannot reach the Hub."""
        try:
            commit = self._reference(revision).read_text(encoding="utf-8").strip()
        except OSError:
            return None
        return commit if COMMIT.fullmatch(commit) else None

    def set_commit(self, revision: str | None, commit: str) -> None:
        """Raises OSError."""
        write(self._reference(revision), commit.encode())

    @property
    def is_writable(self) -> bool:
        nearest = next(folder for folder in (self.folder, *self.folder.parents) if os.path.exists(folder))
        return os.access(nearest, os.W_OK)

    def add_copies(self, commit: str, snapshot: Path, files: Iterable[Path]) -> None:
        """Copy these files of another cache's ``snapshot``, except weights, the smallest first. Raises OSError."""
        sizes = {file: file.stat().st_size for file in files if file.is_file() and file.suffix not in _WEIGHT_SUFFIXES}
        total_bytes = 0
        for file in sorted(sizes, key=sizes.__getitem__):
            total_bytes += sizes[file]
            copy = self.snapshot(commit) / file.relative_to(snapshot)
            if total_bytes <= MAX_COPIED_BYTES and not copy.exists():
                write(copy, file.read_bytes())

    def has_more_than(self, other: CachedModel, commit: str) -> bool:
        """Whether the ``other`` cache lacks a file of this commit that is here."""
        here, there = self.snapshot(commit), other.snapshot(commit)
        files = (file.relative_to(here) for file in here.rglob("*") if file.suffix != ".tmp")
        return not all((there / file).exists() for file in files)

    def _reference(self, revision: str | None) -> Path:
        return self.folder / "refs" / (revision or "main")


def write(file: Path, content: bytes) -> None:
    """Atomic, also if other processes write the same file."""
    file.parent.mkdir(parents=True, exist_ok=True)
    temporary = file.with_name(f"{file.name}.{secrets.token_hex(4)}.tmp")
    try:
        temporary.write_bytes(content)
        temporary.replace(file)
    finally:
        temporary.unlink(missing_ok=True)
