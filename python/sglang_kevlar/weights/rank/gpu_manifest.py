"""The manifest that a rank writes about its persistent GPU weights, for its successor.

The manifest lives in host memory that outlives both ranks. It is valid only once it is complete, and is invalidated
before the weights change. The supervisor reads its header without importing torch.
"""

from __future__ import annotations

import os

#: The header: the length of the body, which is zero while the manifest is invalid, and the name of the weights.
_LENGTH_BYTES, _NAME_BYTES = 8, 56


def read(path: str) -> bytes | None:
    """The manifest's body, or None if there is no valid manifest."""
    with open(path, "rb") as file:
        length = int.from_bytes(file.read(_LENGTH_BYTES), "little")
        file.seek(_LENGTH_BYTES + _NAME_BYTES)
        return file.read(length) or None


def name_in(path: str) -> str | None:
    """The name of the weights (`core.weights_name`): empty during an update, None if they are not persistent."""
    try:
        with open(path, "rb") as file:
            head = file.read(_LENGTH_BYTES + _NAME_BYTES)
    except OSError:
        return None
    if not head:
        return None
    return head[_LENGTH_BYTES:].rstrip(b"\0").decode() if any(head[:_LENGTH_BYTES]) else ""


def write(path: str, name: str, text: bytes) -> None:
    """Write the manifest. Raises OSError if memory runs out."""
    hide(path)
    named = name.encode().ljust(_NAME_BYTES, b"\0")
    assert len(named) == _NAME_BYTES, f"the name {name} is too long"
    with open(path, "r+b", buffering=0) as file:
        if os.pwritev(file.fileno(), [named, text], _LENGTH_BYTES) < _NAME_BYTES + len(text):
            raise OSError("out of memory")
        # Last, because this makes the manifest valid.
        os.pwrite(file.fileno(), len(text).to_bytes(_LENGTH_BYTES, "little"), 0)


def hide(path: str) -> None:
    """Invalidate the manifest, because the weights are about to change."""
    with open(path, "r+b", buffering=0) as file:
        os.pwrite(file.fileno(), bytes(_LENGTH_BYTES), 0)


def remove(path: str) -> None:
    os.truncate(path, 0)
