"""Interrupts a client's regular expression, which may backtrack exponentially. Nothing here imports SGLang."""

from __future__ import annotations

import math
import signal
import threading
import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

_cpu_deadline = math.inf


class _TooSlowError(Exception):
    """The timer interrupted the call."""


def call_with_timeout(seconds: float, call: Callable[[], T]) -> T | None:
    """Return the result of ``call``, or None if it exceeds ``seconds`` of CPU time.

    Python's ``re`` has no timeout, but it runs signal handlers, and stops if one raises an exception. So a timer
    signal interrupts it. That costs a few microseconds.
    """
    global _cpu_deadline
    if threading.current_thread() is not threading.main_thread():
        return call()  # no signal arrives here
    if signal.getsignal(signal.SIGALRM) is not _interrupt:
        signal.signal(signal.SIGALRM, _interrupt)
    try:
        _cpu_deadline = time.thread_time() + seconds
        signal.setitimer(signal.ITIMER_REAL, seconds, seconds / 10)
        found = call()
        _cpu_deadline = math.inf
        return found
    except _TooSlowError:
        return None
    finally:
        _cpu_deadline = math.inf
        signal.setitimer(signal.ITIMER_REAL, 0)


def _interrupt(*_: object) -> None:
    # The signal may arrive late, and this process may not have been scheduled since the timer started.
    if time.thread_time() > _cpu_deadline:
        raise _TooSlowError
