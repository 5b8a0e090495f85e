"""The files in which processes record metrics. They survive a full disk, and crashes do not add to them.

prometheus_client maps sparse files. If the disk is full, the kernel kills the process at the first write to an
unallocated page (SIGBUS). Here, space is allocated before anything is written.

It also gives each process new files, and those with counters must stay, because sums must not decrease. Here, a process
continues to count in the files of a process that has exited.
"""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import logging
import os
import struct
from typing import Any, ClassVar

from prometheus_client import mmap_dict, values

from sglang_kevlar.core import clock

logger = logging.getLogger(__name__)

_MmapedDict: Any = mmap_dict.MmapedDict  # untyped

#: the initial size of a prometheus_client file, which doubles as needed
FIRST_SIZE = 1 << 16
#: the most bytes that an entry takes beside its name: a length, the padding, the value and its timestamp
_ENTRY_OVERHEAD_BYTES = 4 + 8 + 16
#: seconds until a failed allocation is retried, and until it is logged again
RETRY_INTERVAL_S = 10.0
LOG_INTERVAL_S = 600.0


class PreallocatedMetricsFile:
    """Replaces prometheus_client's `MmapedDict`, of which each process has one per metric type.

    An entry without space is not written. Its metric keeps counting in memory and writes the whole value at each
    change, so the file is correct again at the first change after space is available.
    """

    #: when a failed allocation may next be logged; shared by all files of this process
    _log_at: ClassVar[float] = 0.0

    def __init__(self, filename: str) -> None:
        self._name = filename
        self._file: int | None = None
        #: the lock that reserves a file of counters or histograms for this process
        self._lock: int | None = None
        self._values: Any = None
        self._written: set[str] = set()
        self._try_at = 0.0

    def read_value(self, key: str) -> tuple[float, float]:
        file = self._allocated(key)
        return (0.0, 0.0) if file is None else file.read_value(key)

    def write_value(self, key: str, value: float, timestamp: float) -> None:
        file = self._allocated(key)
        if file is not None:
            file.write_value(key, value, timestamp)

    def close(self) -> None:
        if self._values is not None:
            self._values.close()
        for descriptor in (self._file, self._lock):
            if descriptor is not None:
                os.close(descriptor)
        self._values = self._file = self._lock = None

    def _allocated(self, key: str) -> Any:
        """The file, or None if no space can be allocated for this entry."""
        if key in self._written:
            return self._values
        now = clock.monotonic()
        if now < self._try_at:
            return None
        try:
            if self._lock is None and not os.path.basename(self._name).startswith("gauge_"):
                self._name, self._lock = _reserve(self._name)
            if self._file is None:
                self._file = _open(self._name)
            _allocate(self._file, _ENTRY_OVERHEAD_BYTES + len(key.encode()))
            self._values = self._values or _MmapedDict(self._name)
        except OSError as error:
            self._try_at = now + RETRY_INTERVAL_S
            if now >= PreallocatedMetricsFile._log_at:
                PreallocatedMetricsFile._log_at = now + LOG_INTERVAL_S
                logger.warning(
                    "The disk with %s is full (%s). /metrics lacks this process's new series "
                    "until space is freed. Requests are not affected.",
                    os.path.dirname(self._name),
                    error.strerror,
                )
            return None
        self._written.add(key)
        return self._values


def install() -> None:
    """Make prometheus_client use these files. Call this before the first metric is created."""
    values.MmapedDict = PreallocatedMetricsFile  # type: ignore[assignment, attr-defined]


def _reserve(name: str) -> tuple[str, int]:
    """The first file for the metric type of ``name`` that no living process uses, and the lock that reserves it."""
    prefix = name.rpartition("_")[0]
    for slot in itertools.count():
        lock = os.open(f"{prefix}_slot{slot}.lock", os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        except OSError as error:
            os.close(lock)
            if not isinstance(error, BlockingIOError):
                raise
    return f"{prefix}_slot{slot}.db", lock


def _open(name: str) -> int:
    """Open the file. A new file is allocated before it gets its name, because /metrics fails on an empty file."""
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


def _allocate(file: int, size: int) -> None:
    """Allocate space for ``size`` more bytes. The file begins with the number of bytes in use."""
    (used,) = struct.unpack("i", os.pread(file, 4, 0))
    current_size = enough = os.fstat(file).st_size
    while used + size > enough:
        enough *= 2
    if enough > current_size:
        try:
            os.posix_fallocate(file, 0, enough)
        except OSError:
            os.ftruncate(file, current_size)  # some file systems keep a partial allocation, which would look complete
            raise
