"""Runs a scheduler's loop so that a signal can end it, but never during a forward pass.

A signal handler's exception may be raised between any two instructions, even between a change and the ``try`` that
would undo it. During a forward pass, SGLang changes global state in that way. If such a change remained, all later
epochs of the process would compute attention with the KV slots of an earlier epoch.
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

    It is no `Exception`, because SGLang's code would catch that.
    """


class EpochLoop:
    """One for each process. The main thread calls all methods."""

    def __init__(self) -> None:
        #: A token that identifies the running loop, or None. The loop may be interrupted only while this is set.
        self.running: object | None = None
        self._in_pass = False
        self._asked = False

    def run(self, loop: Callable[[], None]) -> str | None:
        """Returns why the loop was left: "" if the rank was asked to leave, or an error. None if the loop returned."""
        self._in_pass = self._asked = False
        try:
            self.running = object()
            loop()
            self.running = None
        except EpochOver:
            self.running = None  # first, because the signal may come again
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
        """Call ``run`` without interruption.

        If the rank was asked to leave meanwhile, the result is discarded: on a GPU, it may be computed from the data of
        aborted collectives.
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
    """Whether the main thread is inside the logging module.

    An interruption there might leave the log's lock held, and other threads would wait for it forever. The supervisor
    sends the signal again.
    """
    while frame is not None:
        if frame.f_code.co_filename == _LOGGING:
            return True
        frame = frame.f_back
    return False
