"""Atomic writes and typed reads of files shared between processes, and what we read of users' files."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import TypeVar

import msgspec

_Content = TypeVar("_Content")


def write_atomically(path: str, content: bytes) -> None:
    """Create or replace a file atomically, so that a reader never sees a partial write."""
    Path(f"{path}.new").write_bytes(content)
    os.replace(f"{path}.new", path)


def text_of(content: bytes) -> str:
    """Decode a hand-written text file. Raises ValueError unless it is UTF-8 or UTF-16.

    Windows editors prepend a byte-order mark, and save as UTF-16 when asked for "Unicode".
    """
    try:
        return content.decode(json.detect_encoding(content))
    except UnicodeDecodeError as error:
        raise ValueError(f"it is not text in UTF-8 ({error.reason}); save it with that encoding") from None


def read_json(path: str, kind: type[_Content]) -> _Content:
    """Raises OSError, or msgspec.DecodeError if the content is not a ``kind``."""
    return msgspec.json.decode(Path(path).read_bytes(), type=kind)


def read_json_if_exists(path: str, kind: type[_Content]) -> _Content | None:
    try:
        return read_json(path, kind)
    except FileNotFoundError:
        return None
