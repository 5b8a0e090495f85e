"""Keeps a flood of bad messages out of the log."""

from __future__ import annotations

import logging

from sglang_kevlar.core import clock

#: least number of seconds between two log lines of one kind, and between two that are the same
LOG_INTERVAL, SAME_INTERVAL = 1.0, 60.0


class RareLog:
    """Logs one line per kind and second, and a line that is the same again once a minute.

    A kind is a fixed word of ours, and never something that others sent.
    """

    def __init__(self, logger: logging.Logger) -> None:
        self._logger = logger
        self._at: dict[str, float] = {}
        self._said: dict[str, tuple[object, ...]] = {}

    def __call__(self, kind: str, message: str, *args: object, exc_info: bool = False) -> None:
        now = clock.monotonic()
        interval = SAME_INTERVAL if self._said.get(kind) == (message, *args) else LOG_INTERVAL
        if now - self._at.get(kind, -interval) >= interval:
            self._at[kind], self._said[kind] = now, (message, *args)
            self._logger.warning(message, *args, exc_info=exc_info)
