"""Handles the launcher's signals, from the first moment of the process.

The kernel drops a signal to PID 1 of a container unless the process has a handler. So the launcher needs handlers even
while it has nothing to clean up, or the container would only stop when its runtime times out.

Operators and their tools send SIGHUP, SIGUSR1 and SIGUSR2 to make a service reload its configuration or reopen its log.
By default these terminate a process, so the launcher handles and ignores them.
"""

from __future__ import annotations

import functools
import os
import signal
import socket
from types import FrameType

from sglang_kevlar.runtime.processes.process import RELOAD_SIGNALS

_TERMINATING = (signal.SIGTERM, signal.SIGQUIT)
_IGNORED = (*RELOAD_SIGNALS, signal.SIGUSR2)


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        return False
    return True


_began_at_terminal = functools.cache(_has_terminal)


def is_ignored(number: int) -> bool:
    """Whether the server ignores this signal. A SIGHUP that means that the terminal was closed is not ignored."""
    return number in _IGNORED and not (number == signal.SIGHUP and _began_at_terminal() and not _has_terminal())


def exit_on_signal() -> None:
    """Make a signal exit this process with status 0, as it does a serving launcher. Python itself handles SIGINT."""
    _began_at_terminal()

    def end(number: int, _: FrameType | None) -> None:
        if not is_ignored(number):
            os._exit(0)

    for number in (*_TERMINATING, *_IGNORED):
        if signal.getsignal(number) is signal.SIG_DFL:  # under nohup, SIGHUP is ignored and stays so
            signal.signal(number, end)


def record() -> socket.socket:
    """From now on, a signal only writes its number, as a byte, into the returned socket.

    This includes SIGCHLD.
    """
    _began_at_terminal()
    ours, theirs = socket.socketpair()
    for each in (ours, theirs):
        each.setblocking(False)
    # The other end stays open as long as this process lives.
    signal.set_wakeup_fd(theirs.detach(), warn_on_full_buffer=False)
    for number in (signal.SIGINT, *_TERMINATING, *_IGNORED, signal.SIGCHLD):
        if signal.getsignal(number) is not signal.SIG_IGN:  # under nohup, SIGHUP is ignored and stays so
            signal.signal(number, lambda *_: None)
    return ours
