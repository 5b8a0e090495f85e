"""Handles signals to a launcher, from the first moment of the process.

The kernel drops a signal to process 1 of a container if the process has no handler for it. So the launcher needs one
even while it has nothing to clean up, or the container would only end when its runtime loses patience.

Operators and their tools send SIGHUP, SIGUSR1 and SIGUSR2 by habit, to have a service read its configuration or open
its log again. By default these end a process, so the launcher has handlers for them, too, and goes on.
"""

from __future__ import annotations

import functools
import os
import signal
import socket
from types import FrameType

from sglang_kevlar.runtime.processes.process import HABITS

_ENDING = (signal.SIGTERM, signal.SIGQUIT)
_HABITS = (*HABITS, signal.SIGUSR2)


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        return False
    return True


@functools.cache
def _began_at_terminal() -> bool:
    return _has_terminal()


def is_habit(number: int) -> bool:
    """Whether the server should go on after this signal. SIGHUP also tells that its terminal was closed."""
    return number in _HABITS and not (number == signal.SIGHUP and _began_at_terminal() and not _has_terminal())


def end_at_once() -> None:
    """Make a signal end this process with status 0, like a launcher that serves. Python itself handles SIGINT."""
    _began_at_terminal()

    def end(number: int, _: FrameType | None) -> None:
        if not is_habit(number):
            os._exit(0)

    for number in (*_ENDING, *_HABITS):
        if signal.getsignal(number) is signal.SIG_DFL:  # under nohup, SIGHUP is ignored and stays so
            signal.signal(number, end)


def record() -> socket.socket:
    """From now on signals do nothing but write their number, as a byte, into the socket that this returns.

    SIGCHLD is among them, which tells that a child has ended.
    """
    _began_at_terminal()
    ours, theirs = socket.socketpair()
    for each in (ours, theirs):
        each.setblocking(False)
    # The other end stays open as long as this process lives.
    signal.set_wakeup_fd(theirs.detach(), warn_on_full_buffer=False)
    for number in (signal.SIGINT, *_ENDING, *_HABITS, signal.SIGCHLD):
        if signal.getsignal(number) is not signal.SIG_IGN:  # under nohup, SIGHUP is ignored and stays so
            signal.signal(number, lambda *_: None)
    return ours
