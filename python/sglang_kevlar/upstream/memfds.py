"""Opens the memfds of other processes. A hook needs this, and hooks cannot import `runtime`, which creates them."""

from __future__ import annotations

import os


def open_memfd(path: str, name: str) -> int:
    """Open another process's memfd for reading, by the ``path`` of its descriptor in /proc. Raises OSError."""
    # The process may have closed the memfd, and have another file under the same number. O_PATH does not open that.
    found = os.open(path, os.O_PATH)
    try:
        own = f"/proc/self/fd/{found}"
        if os.readlink(own) != f"/memfd:{name} (deleted)":
            raise FileNotFoundError(f"{path} is another file")
        return os.open(own, os.O_RDONLY)
    finally:
        os.close(found)
