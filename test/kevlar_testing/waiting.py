"""Polling helpers that wait, with a timeout, for a condition."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any


def eventually(condition: Callable[[], Any], seconds: float = 30.0, said: Callable[[], Any] | None = None) -> Any:
    """The condition's result, once that is true. ``said``: the message on failure."""
    deadline, pause = time.monotonic() + seconds, 0.002
    while not (value := condition()):
        assert time.monotonic() < deadline, "it did not happen" if said is None else said()
        time.sleep(pause)
        pause = min(0.1, 1.3 * pause)
    return value


def gone(find: Callable[[], Any], seconds: float = 30.0) -> None:
    """Wait until ``find`` returns nothing."""
    eventually(lambda: not find(), seconds, find)
