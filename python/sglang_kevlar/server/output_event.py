"""Tells a request's endpoint that there is output."""

from __future__ import annotations

import asyncio
import functools

from sglang_kevlar.core.loop_budget import PerTickLimiter

#: So many endpoints get output in one turn of the event loop, at 0.1 ms each. Ten thousand streams may get a token, or
#: be aborted, at the same moment.
AT_ONCE = 64

_gate = PerTickLimiter(AT_ONCE)


class OutputEvent:
    """Does what SGLang needs of an `asyncio.Event`. Nobody but the endpoint waits for it."""

    __slots__ = ("_is_set", "_waiter")

    def __init__(self) -> None:
        self._is_set = False
        self._waiter: asyncio.Future[bool] | None = None

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        if self._waiter is not None:
            _gate.enter(functools.partial(_wake, self._waiter))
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
