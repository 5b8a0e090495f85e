"""What a rank notes about its weights on a GPU, for the one that takes its place.

The note lies in memory of the host that outlives both. It counts once it is whole, and is taken away before the weights
change. A supervisor reads its beginning, without torch.
"""

from __future__ import annotations

import os

#: In front of the text: its length, which is zero while the note does not count, and the name of the weights.
_LENGTH, _NAME = 8, 56


def read(path: str) -> bytes | None:
    """None if there is no text that counts."""
    with open(path, "rb") as file:
        length = int.from_bytes(file.read(_LENGTH), "little")
        file.seek(_LENGTH + _NAME)
        return file.read(length) or None


def name_in(path: str) -> str | None:
    """The name of the weights (`core.weights_name`). It is empty while they change. None if no other rank will find
    them."""
    try:
        with open(path, "rb") as file:
            head = file.read(_LENGTH + _NAME)
    except OSError:
        return None
    if not head:
        return None
    return head[_LENGTH:].rstrip(b"\0").decode() if any(head[:_LENGTH]) else ""


def write(path: str, name: str, text: bytes) -> None:
    """Raises OSError if there is no memory for it."""
    hide(path)
    named = name.encode().ljust(_NAME, b"\0")
    assert len(named) == _NAME, f"the name {name} is too long"
    with open(path, "r+b", buffering=0) as file:
        if os.pwritev(file.fileno(), [named, text], _LENGTH) < _NAME + len(text):
            raise OSError("there is no more memory")
        os.pwrite(file.fileno(), len(text).to_bytes(_LENGTH, "little"), 0)  # last, because it makes the note count


def hide(path: str) -> None:
    """The weights change."""
    with open(path, "r+b", buffering=0) as file:
        os.pwrite(file.fileno(), bytes(_LENGTH), 0)


def remove(path: str) -> None:
    os.truncate(path, 0)
