"""Tells the processes of a launch how far its shutdown has come, so that a stray signal does not cut a drain short.

Platforms signal every process of a service at once, as systemd does by default, and wrappers repeat a signal. A process
cannot tell from the signal who sent it. So the launcher marks each `Stage` with a file in the run directory, which may
be empty and so needs no disk space. The processes of a worker group look there before they obey.
"""

from __future__ import annotations

import _thread
import contextlib
import ctypes
import os
import signal
import time
from enum import Enum
from types import FrameType

from sglang_kevlar.config.plan import DEFAULT_DRAIN_TIMEOUT_S, Paths
from sglang_kevlar.core import clock

#: How long a process of a group waits after a signal, in case the launcher has got the same one.
SIGNAL_GRACE_S = 1.0
#: A Ctrl-C that follows the first one sooner is the same keystroke, passed on by a wrapper.
REPEATED_INTERRUPT_S = 1.0
#: logged when a drain begins
HOW_TO_CUT = "to end them sooner, press Ctrl-C twice, a second apart"


class Stage(Enum):
    #: requests run to their end, so the groups have to serve
    DRAIN = "drain"
    #: the operator has ended the drain, or the launch has given up: requests fail now, with an error event
    CUT = "cut"
    #: the groups exit
    STOP = "stop"

    def begin(self, paths: Paths, cause: str = "") -> None:
        """``cause``: for clients. It is lost if the disk is full."""
        with contextlib.suppress(OSError), open(paths.shutdown_stage(self.value), "wb") as file:
            file.write(cause.encode(errors="replace"))

    def cause(self, paths: Paths) -> str:
        with contextlib.suppress(OSError), open(paths.shutdown_stage(self.value), "rb") as file:
            return file.read().decode(errors="replace")
        return ""

    def has_begun(self, paths: Paths) -> bool:
        return os.path.exists(paths.shutdown_stage(self.value))

    def renewed_at(self, paths: Paths) -> int | None:
        """A value that changes whenever a process begins this stage again."""
        with contextlib.suppress(OSError):
            return os.stat(paths.shutdown_stage(self.value)).st_mtime_ns
        return None


class DrainDeadline:
    """When a drain ends: after --drain-timeout, or without that flag once the responses have stalled."""

    def __init__(self, timeout_s: float | None, paths: Paths | None = None) -> None:
        """``timeout_s``: --drain-timeout. ``paths``: of the launcher that waits for this process, if there is one."""
        self._is_fixed = timeout_s is not None
        self._paths = paths
        self.seconds = DEFAULT_DRAIN_TIMEOUT_S if timeout_s is None else timeout_s
        self._at = clock.monotonic() + self.seconds

    def has_passed(self, makes_progress: bool) -> bool:
        """Call this regularly, with whether any response has made progress since the last call."""
        if makes_progress and not self._is_fixed:
            self._at = clock.monotonic() + self.seconds
            if self._paths is not None:
                Stage.DRAIN.begin(self._paths)  # the launcher extends its own deadline (`Stage.renewed_at`)
        return clock.monotonic() >= self._at


class Interrupts:
    """Recognizes a deliberate second Ctrl-C. No other signal ends a drain."""

    def __init__(self) -> None:
        self._last_at: float | None = None

    def is_repeated(self, number: int, now: float) -> bool:
        """Call this for each signal that asks for a shutdown."""
        if number != signal.SIGINT or (self._last_at is not None and now - self._last_at < REPEATED_INTERRUPT_S):
            return False
        before, self._last_at = self._last_at, now
        return before is not None


def outlast_drain(paths: Paths) -> None:
    """Let SIGTERM and SIGINT end this process only if it is not needed for a drain.

    A handler, unlike an ignored or blocked signal, is not inherited by the programs that this process runs.
    """
    pid, libc = os.getpid(), ctypes.CDLL(None)

    def end(number: int) -> None:
        libc.signal(number, None)  # the default action; Python sets it only in the main thread
        os.kill(os.getpid(), number)

    def end_unless_draining(number: int) -> None:
        time.sleep(SIGNAL_GRACE_S)
        if not Stage.DRAIN.has_begun(paths):
            end(number)

    def on_signal(number: int, _: FrameType | None) -> None:
        if os.getpid() != pid or Stage.STOP.has_begun(paths):
            end(number)
        elif not Stage.DRAIN.has_begun(paths):
            # The interrupted code may hold a lock of `threading`, and must not fail if no thread can be started.
            try:
                _thread.start_new_thread(end_unless_draining, (number,))
            except RuntimeError:
                end(number)

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, on_signal)
