"""Forwards the standard error of a group's processes, and keeps the last lines of each to explain a crash."""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import stat
from collections import deque

#: The size of the pipe from a process. It is large, because a process blocks when its pipe is full, as when the
#: supervisor is stopped for a while.
_PIPE_BYTES = 1 << 20
#: how many bytes to buffer for a reader that is not keeping up
_MAX_PENDING_BYTES = 1 << 20
_MAX_LINES = 40
_MAX_LINE_BYTES = 300
_ERROR = re.compile(
    r"\b\w*(Error|Exception|Interrupt)\b|\berror:|^terminate called|^Fatal|out of memory", re.IGNORECASE
)


class MemberStderr:
    """The reading end of one process's standard error."""

    def __init__(self) -> None:
        self._reader, self.writer = os.pipe()
        os.set_blocking(self._reader, False)
        with contextlib.suppress(OSError):  # this user may not have such large pipes; the default of 64 KiB has to do
            fcntl.fcntl(self._reader, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
        self._lines: deque[str] = deque(maxlen=_MAX_LINES)
        self._partial = b""

    def fileno(self) -> int:
        return self._reader

    def close_writer(self) -> None:
        """Call this when the process has started. Otherwise `read` would not see the end of the pipe."""
        os.close(self.writer)

    def read(self) -> bytes | None:
        """The bytes that have arrived.

        They are b"" if there are none now, and None when the process has closed its end.
        """
        try:
            data = os.read(self._reader, 1 << 16)
        except BlockingIOError:
            return b""
        if not data:
            return None
        *lines, partial = (self._partial + data).split(b"\n")
        self._partial = partial[-_MAX_LINE_BYTES:]
        for line in lines:
            text = line[-_MAX_LINE_BYTES:].decode(errors="replace").strip()
            if text:
                self._lines.append(text)
        return data

    def last_error(self) -> str:
        """The last lines that look like an error, or the very last one; empty when there was nothing."""
        lines = list(self._lines)
        errors = [line for line in lines if _ERROR.search(line)]
        return " | ".join(errors[-2:] or lines[-1:])

    def last_with(self, text: str) -> str:
        """The last of the lines that contains ``text``; empty when none does."""
        return next((line for line in reversed(self._lines) if text in line), "")

    def forget(self) -> None:
        """Forget all lines so far. Call this when the process is ready: they cannot explain a later crash."""
        self._lines.clear()

    def close(self) -> None:
        os.close(self._reader)


class PassThrough:
    """Writes to this process's own standard error or output without ever blocking.

    If the reader is stuck, text is buffered up to a limit, and further lines are dropped.
    """

    def __init__(self, fd: int = 2) -> None:
        self._fd = fd
        kind = os.fstat(fd).st_mode
        if stat.S_ISFIFO(kind) or stat.S_ISCHR(kind):
            with contextlib.suppress(OSError):
                # Reopen it, because O_NONBLOCK on the existing descriptor would affect all programs that share it.
                self._fd = os.open(f"/proc/self/fd/{fd}", os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY)
        self._pending = bytearray()
        #: how many lines were dropped since the last one that was buffered
        self._lost = 0

    def fileno(self) -> int:
        return self._fd

    @property
    def waiting(self) -> bool:
        return bool(self._pending)

    def write(self, data: bytes) -> None:
        if len(self._pending) + len(data) > _MAX_PENDING_BYTES:
            self._lost += data.count(b"\n")
        else:
            if self._lost:
                lost, self._lost = self._lost, 0
                self._pending += f"[{lost} lines of this log were lost, because it was not being read]\n".encode()
            self._pending += data
        self.flush()

    def flush(self) -> None:
        while self._pending:
            try:
                del self._pending[: os.write(self._fd, self._pending)]
            except BlockingIOError:
                return
            except OSError:
                self._pending.clear()  # the reader has gone
