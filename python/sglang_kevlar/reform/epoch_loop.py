"""Runs a scheduler's loop so that a signal can end it, but never within a forward pass.

An exception that a signal raises may come between any two instructions, also between a change and the ``try`` that
would undo it. During a forward pass, upstream changes global state in that way. If a change stayed, all later epochs of
the process would compute attention with the KV slots of an earlier one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from types import FrameType
from typing import Any

from sglang_kevlar.runtime.bootstrap import describe

_LOGGING = logging.getLogger.__code__.co_filename


class EpochOver(BaseException):
    """Ends the scheduler's loop when its rank is asked to leave the epoch.

    It is no `Exception`, because upstream's code would catch that.
    """


class EpochLoop:
    """One for each process. The main thread calls all methods."""

    def __init__(self) -> None:
        #: an object that stands for the loop that runs now. Only then may it be interrupted.
        self.running: object | None = None
        self._in_pass = False
        self._asked = False

    def run(self, loop: Callable[[], None]) -> str | None:
        """Returns why the loop was left: "" if the rank was asked to, or an error. None if it has ended by itself."""
        self._in_pass = self._asked = False
        try:
            self.running = object()
            loop()
            self.running = None
        except EpochOver:
            self.running = None  # first of all, because the signal may come once more
            return ""
        except Exception as error:
            self.running = None
            return describe(error)
        return None

    def on_signal(self, _: int, frame: FrameType | None) -> None:
        """The rank is asked to leave its epoch, while the main thread is at ``frame``."""
        if self._in_pass:
            self._asked = True
        elif self.running is not None and not _is_logging(frame):
            raise EpochOver

    def forward_pass(self, run: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call this part of the loop, and do not interrupt it.

        Nobody sees its result if the rank was asked to leave meanwhile. On a GPU, that may be computed from the
        data of operations that were aborted.
        """
        self._in_pass = True
        try:
            result = run(*args, **kwargs)
        finally:
            self._in_pass = False
        if self._asked:
            raise EpochOver
        return result


def _is_logging(frame: FrameType | None) -> bool:
    """Whether the main thread writes to the log.

    If it were interrupted there, it might keep the log's lock, for which other threads would wait for ever. The
    supervisor sends the signal again.
    """
    while frame is not None:
        if frame.f_code.co_filename == _LOGGING:
            return True
        frame = frame.f_back
    return False
