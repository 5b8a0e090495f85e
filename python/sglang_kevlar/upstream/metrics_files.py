"""Keeps a full disk from ending a process that counts metrics.

prometheus_client maps files to which the disk has given no room yet. If it has none left, the kernel ends the process
at the first write there (SIGBUS). Here a file gets its room before anything is written.
"""

from __future__ import annotations

import contextlib
import logging
import os
import struct
import time
from typing import Any, ClassVar

from prometheus_client import mmap_dict, values

logger = logging.getLogger(__name__)

_MmapedDict: Any = mmap_dict.MmapedDict  # which has no types

#: the size with which prometheus_client begins a file; it doubles the size when it needs more
FIRST_SIZE = 1 << 16
#: what an entry takes beside its name, at most: a length, the padding, the value and its time
_BESIDE_NAME = 4 + 8 + 16
#: seconds until a file without room is tried again, and until the log says again that there is none
RETRY = 10.0
SAY_AGAIN = 600.0


class RoomyMetricsFile:
    """In place of prometheus_client's `MmapedDict`, of which each process has one for each kind of metric.

    What has no room is not written. Its owner counts on in memory, and gives the whole value with each change, so the
    file is right again at the first change after there is room.
    """

    #: when the log may next say that there is no room, for all files of this process
    _say_at: ClassVar[float] = 0.0

    def __init__(self, filename: str) -> None:
        self._name = filename
        self._file: int | None = None
        self._values: Any = None
        self._written: set[str] = set()
        self._try_at = 0.0

    def read_value(self, key: str) -> tuple[float, float]:
        file = self._with_room(key)
        return (0.0, 0.0) if file is None else file.read_value(key)

    def write_value(self, key: str, value: float, timestamp: float) -> None:
        file = self._with_room(key)
        if file is not None:
            file.write_value(key, value, timestamp)

    def close(self) -> None:
        if self._values is not None:
            self._values.close()
        if self._file is not None:
            os.close(self._file)
        self._values = self._file = None

    def _with_room(self, key: str) -> Any:
        """The file, or None if it has no room for this entry."""
        if key in self._written:
            return self._values
        now = time.monotonic()
        if now < self._try_at:
            return None
        try:
            if self._file is None:
                self._file = _open(self._name)
            _make_room(self._file, _BESIDE_NAME + len(key.encode()))
            self._values = self._values or _MmapedDict(self._name)
        except OSError as error:
            self._try_at = now + RETRY
            if now >= RoomyMetricsFile._say_at:
                RoomyMetricsFile._say_at = now + SAY_AGAIN
                logger.warning(
                    "The disk with %s has no room (%s). /metrics lacks what this process counts for the first time, "
                    "until there is room. Requests go on.",
                    os.path.dirname(self._name),
                    error.strerror,
                )
            return None
        self._written.add(key)
        return self._values


def install() -> None:
    """Let prometheus_client use such files. To be called before the first metric is made."""
    values.MmapedDict = RoomyMetricsFile  # type: ignore[assignment, attr-defined]


def _open(name: str) -> int:
    """Open the file. A new one has its first room before it has its name, because /metrics fails at an empty file."""
    if not os.path.exists(name):
        new = f"{name}.new"
        try:
            file = os.open(new, os.O_RDWR | os.O_CREAT, 0o600)
            try:
                os.posix_fallocate(file, 0, FIRST_SIZE)
            finally:
                os.close(file)
            os.rename(new, name)
        except OSError:
            with contextlib.suppress(OSError):
                os.unlink(new)
            raise
    return os.open(name, os.O_RDWR)


def _make_room(file: int, size: int) -> None:
    """Let the file have room for ``size`` bytes more. It begins with the number of bytes that are in use."""
    (used,) = struct.unpack("i", os.pread(file, 4, 0))
    room = enough = os.fstat(file).st_size
    while used + size > enough:
        enough *= 2
    if enough > room:
        try:
            os.posix_fallocate(file, 0, enough)
        except OSError:
            os.ftruncate(file, room)  # some file systems keep what they could give, and it would count as room
            raise
