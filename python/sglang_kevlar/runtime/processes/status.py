"""How a child reports its startup to its parent: lines of JSON through an inherited pipe.

A line is ``{"status": "ready", ...}``, or has the status ``"error"`` or ``"failed"`` with the reason.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import subprocess
import sys
from collections.abc import Sequence

from sglang_kevlar.config import secret_flags


class StatusWriter:
    def __init__(self, fd: int) -> None:
        self._fd = fd
        os.set_inheritable(fd, False)  # or processes that this one starts would keep the pipe open

    def send(self, message: dict[str, object]) -> None:
        """Send a message. Nothing happens if the parent no longer listens."""
        with contextlib.suppress(OSError):
            os.write(self._fd, json.dumps(message).encode() + b"\n")


class StatusReader:
    """The parent's end of the pipe."""

    def __init__(self) -> None:
        self._reader, self.writer = os.pipe()
        os.set_blocking(self._reader, False)
        self._buffer = b""
        #: messages that `wait` has read but not returned yet
        self._unread: list[dict[str, object]] = []
        self.closed = False

    def fileno(self) -> int:
        return self._reader

    def read(self) -> list[dict[str, object]]:
        """The complete messages that have arrived. Sets ``closed`` when there will be no more."""
        try:
            while data := os.read(self._reader, 1 << 16):
                self._buffer += data
            self.closed = True
        except BlockingIOError:
            pass
        *lines, self._buffer = self._buffer.split(b"\n")
        return [json.loads(line) for line in lines]

    def wait(self) -> dict[str, object] | None:
        """Block until the next message; None if the child exited without one."""
        while not self._unread and not self.closed:
            select.select([self._reader], [], [])
            self._unread += self.read()
        return self._unread.pop(0) if self._unread else None

    def close(self) -> None:
        os.close(self._reader)


def start_launcher(flags: Sequence[str]) -> tuple[subprocess.Popen[bytes], StatusReader]:
    """Start a launcher that exits when this process does. Returns it with the reader of its status messages."""
    flags, secrets = secret_flags.hidden(flags)
    status = StatusReader()
    command = [sys.executable, "-m", "sglang_kevlar.entrypoints.launcher"]
    command += ["--owner-pid", str(os.getpid()), "--status-fd", str(status.writer), *flags]
    # It gets its own session, so that Ctrl-C reaches it at most once: through the handlers of
    # `runtime.launcher.embedded`.
    launcher = subprocess.Popen(
        command, stdin=subprocess.DEVNULL, env=os.environ | secrets, pass_fds=[status.writer], start_new_session=True
    )
    os.close(status.writer)
    return launcher, status
