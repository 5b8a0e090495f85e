"""The ``shm`` transport: a shared memory window between two processes of one host.

A window is a memfd, which the target opens by its path in ``/proc``. So a crash leaks nothing, and the size of /dev/shm
is no limit: a container has 64 MiB there by default.
"""

from __future__ import annotations

import mmap
import os
import re
from contextlib import ExitStack

import numpy as np

from sglang_kevlar.kv.transport.base import Incoming, Outgoing, TransportError
from sglang_kevlar.runtime.processes import linux
from sglang_kevlar.upstream.memfds import open_memfd

#: the source's path of the memfd, and the memfd's name
_DESCRIPTOR = re.compile(r"(/proc/\d+/fd/\d+):(kevlar-[0-9a-f]{8}-g\d+e\d+\.window\d+\.\d+)")


class SharedMemory:
    name = "shm"
    authentic = True
    push_bytes = 8 << 20

    def offer(self, name: str, size: int) -> OutgoingWindow:
        return OutgoingWindow(name, size)

    def take(self, descriptor: str, size: int) -> Incoming:
        """Rejects a descriptor that names no window, and a window that is gone or too short."""
        if (parsed := _DESCRIPTOR.fullmatch(descriptor)) is None:
            raise TransportError(f"{descriptor[:100]!r} is not a window name")
        try:
            file = open_memfd(*parsed.groups())
        except OSError as error:
            raise TransportError(f"the window cannot be opened: {error}") from None
        try:
            if size <= 0 or os.fstat(file).st_size < size:
                raise TransportError(f"the window is smaller than {size} bytes")
            return Incoming(np.frombuffer(mmap.mmap(file, size, prot=mmap.PROT_READ), dtype=np.uint8))
        except OSError as error:
            raise TransportError(f"the window cannot be mapped: {error}") from None
        finally:
            os.close(file)


class OutgoingWindow(Outgoing):
    def __init__(self, name: str, size: int) -> None:
        self._cleanup = ExitStack()
        try:
            file = linux.memory_file(name)
            self._cleanup.callback(os.close, file)
            os.ftruncate(file, size)
            super().__init__(np.frombuffer(mmap.mmap(file, size), dtype=np.uint8))
        except OSError as error:
            self._cleanup.close()
            raise TransportError(f"{size} bytes of shared memory: {error}") from None
        self.descriptor = f"/proc/{os.getpid()}/fd/{file}:{name}"

    def close(self) -> None:
        self._cleanup.close()
        super().close()
