"""Lets ranks read multimodal features from the frontend's memfds (`server.media`).

SGLang passes a feature tensor as a ``ShmPointerMMData``, which names a file in /dev/shm. Features that wait there would
take the space that NCCL and SGLang's message queues need for a restart, and that need is not known in advance. So our
pointers name a memfd, which counts against no file system. Only the opening differs: SGLang's code maps the tensor.
"""

from __future__ import annotations

import mmap
import os
import re
from collections.abc import Callable
from typing import Any

from sglang_kevlar.upstream.memfds import open_memfd

#: the path of the frontend's descriptor, and the memfd's name
_ADDRESS = re.compile(r"(/proc/\d+/fd/\d+):(.+)")


def address_of(descriptor: int, name: str) -> str:
    """The ``shm_name`` of a pointer to a memfd of this process."""
    return f"/proc/{os.getpid()}/fd/{descriptor}:{name}"


class _Handle:
    """What SGLang's pointer uses of a `multiprocessing.shared_memory.SharedMemory` once that is open."""

    def __init__(self, descriptor: int) -> None:
        self._fd = descriptor

    def unlink(self) -> None:
        """The frontend keeps the features for later attempts."""

    def close(self) -> None:
        os.close(self._fd)


def open_features(original: Callable[[Any, dict[str, Any]], None], pointer: Any, state: dict[str, Any]) -> None:
    """The hook around ``ShmPointerMMData.__setstate__``.

    Like SGLang's method, it does not raise if the features are gone, as after an abort: all ranks have to finish the
    broadcast, and then they refuse that request together.
    """
    import torch

    address = _ADDRESS.fullmatch(state["shm_name"])
    if address is None:
        original(pointer, state)
        return
    vars(pointer).update(state, tensor=None, _shm_handle=None, _materialization_error=None)
    path, name = address.groups()
    try:
        descriptor = open_memfd(path, name)
        pointer._shm_handle = _Handle(descriptor)
        mapping = mmap.mmap(descriptor, 0, access=mmap.ACCESS_COPY)
        pointer.tensor = torch.frombuffer(mapping, dtype=pointer.dtype).reshape(pointer.shape)
    except OSError as error:
        pointer.shm_name = name  # SGLang's cleanup tolerates a missing file, but logs an error for a path
        pointer._materialization_error = f"{type(error).__name__}: {error}"
