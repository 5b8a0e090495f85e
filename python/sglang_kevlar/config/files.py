"""Files that one process writes and others read, and text files of users."""

from __future__ import annotations

import codecs
import os
from typing import TypeVar

import msgspec

_Content = TypeVar("_Content")


def write_whole(path: str, content: bytes) -> None:
    """Write a file, or replace it. A reader never sees a part of it."""
    with open(f"{path}.new", "wb") as file:
        file.write(content)
    os.replace(f"{path}.new", path)


def text_of(content: bytes) -> str:
    """The text of a file that a person wrote.

    Editors on Windows put a byte-order mark before it, and save it as UTF-16 when asked for "Unicode". Raises
    ValueError for another encoding.
    """
    wide = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        return content.decode("utf-16" if wide else "utf-8-sig")
    except UnicodeDecodeError as error:
        raise ValueError(f"it is not text in UTF-8, which editors offer when they save ({error.reason})") from None


def read_json(path: str, kind: type[_Content]) -> _Content:
    """Raises OSError, and msgspec.DecodeError if the file holds something else."""
    with open(path, "rb") as file:
        return msgspec.json.decode(file.read(), type=kind)
