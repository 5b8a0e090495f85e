"""The ``shm`` transport: a shared memory window between two processes of one host.

The file is unlinked as soon as the target has opened it, so a later crash leaks nothing. Files from an earlier crash
are cleaned up by name (`config.plan.window_name`).
"""

from __future__ import annotations

import mmap
import os
import re

import numpy as np

from sglang_kevlar.kv.transport.base import Incoming, Outgoing, TransportError

DIRECTORY = "/dev/shm"
_NAME = re.compile(r"kevlar-[0-9a-f]{8}-g\d+e\d+\.window\d+\.\d+")


class SharedMemory:
    name = "shm"
    authentic = True
    push_bytes = 8 << 20

    def offer(self, name: str, size: int) -> OutgoingWindow:
        return OutgoingWindow(name, size)

    def take(self, descriptor: str, size: int) -> Incoming:
        """Rejects a name that is not a window name, and a file that is missing or too short."""
        if _NAME.fullmatch(descriptor) is None:
            raise TransportError(f"{descriptor[:100]!r} is not a window name")
        try:
            file = os.open(f"{DIRECTORY}/{descriptor}", os.O_RDONLY | os.O_NOFOLLOW)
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
        self.descriptor = name
        path = f"{DIRECTORY}/{name}"
        try:
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        except OSError as error:
            raise TransportError(f"{path}: {error}") from None
        try:
            # Allocate now: if /dev/shm is too small (64 MiB in a container by default), a write would crash the rank.
            os.posix_fallocate(descriptor, 0, size)
            super().__init__(np.frombuffer(mmap.mmap(descriptor, size), dtype=np.uint8))
        except OSError as error:
            self._remove()
            raise TransportError(f"{size} bytes of shared memory in {DIRECTORY}: {error}") from None
        finally:
            os.close(descriptor)

    def accepted(self, descriptor: str) -> None:
        self._remove()  # it is mapped on both sides

    def close(self) -> None:
        self._remove()
        super().close()

    def _remove(self) -> None:
        try:
            os.unlink(f"{DIRECTORY}/{self.descriptor}")
        except FileNotFoundError:
            pass
