"""Wakes a request's endpoint when there is output."""

from __future__ import annotations

import asyncio
import functools

from sglang_kevlar.core.loop_budget import PerIterationLimiter

#: How many endpoints are woken in one event loop iteration, at 0.1 ms each. Ten thousand streams may get a token, or be
#: aborted, at the same moment.
MAX_PER_TICK = 64

_limiter = PerIterationLimiter(MAX_PER_TICK)


class OutputEvent:
    """The subset of `asyncio.Event` that SGLang uses. The endpoint is the only waiter."""

    __slots__ = ("_is_set", "_waiter")

    def __init__(self) -> None:
        self._is_set = False
        self._waiter: asyncio.Future[bool] | None = None

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        if self._waiter is not None:
            _limiter.enter(functools.partial(_wake, self._waiter))
            self._waiter = None

    def clear(self) -> None:
        self._is_set = False

    def wait(self) -> asyncio.Future[bool]:
        waiter = asyncio.get_running_loop().create_future()
        if self._is_set:
            waiter.set_result(True)
        else:
            self._waiter = waiter
        return waiter


def _wake(waiter: asyncio.Future[bool]) -> None:
    if not waiter.done():
        waiter.set_result(True)
