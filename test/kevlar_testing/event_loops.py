"""Event loops on which a test's result does not depend on the speed of the machine.

While one of them runs, its time is also the time of the code under test (`sglang_kevlar.core.clock`).

* `run_virtual` is for tests in memory. ``async def test_...`` runs there by default.
* `run_with_io` is for tests with sockets or threads in this process. The marker ``io`` selects it.
* ``asyncio.run`` remains for tests that share deadlines with other processes.
"""

from __future__ import annotations

import asyncio
import selectors
import time
from collections.abc import Callable, Coroutine
from typing import Any, NoReturn, TypeVar
from unittest.mock import patch

import pytest

from sglang_kevlar.core import clock

T = TypeVar("T")
#: The most that one iteration of an `IoLoop` adds to its time.
MAX_ITERATION_S = 0.01


class _Selector(selectors.DefaultSelector):
    def __init__(self, select: Callable[[float | None], list[Any]]) -> None:
        super().__init__()
        self.poll, self.select = self.select, select


class VirtualLoop(asyncio.SelectorEventLoop):
    """Time advances only while the loop is idle, and then jumps to the next timer."""

    def __init__(self) -> None:
        self.now = 1000.0
        self._selector = _Selector(self._skip)
        super().__init__(self._selector)
        self._clock_resolution = 1e-6
        # From here on, because the loop has registered a socket of its own.
        self._selector.register = self.run_in_executor = self._refuse_io
        self._has_tried_io = False

    def time(self) -> float:
        return self.now

    async def shutdown_default_executor(self, *_: object) -> None:
        """asyncio would wait for a helper thread, which looks like a deadlock. The executor has never run a job."""

    def _skip(self, timeout: float | None) -> list[Any]:
        if self._has_tried_io:  # a background task or a library may have swallowed the first failure
            self._refuse_io()
        if timeout is None:
            raise RuntimeError("deadlock: every task waits, and no timer is set")
        self.now += max(0.0, timeout)
        return []

    def _refuse_io(self, *_: object) -> NoReturn:
        self._has_tried_io = True
        pytest.fail("virtual time does not wait for sockets or threads: use `run_with_io`, or the marker `io`")


class IoLoop(asyncio.SelectorEventLoop):
    """Time follows the wall clock, except while the process is stopped or starved of CPU.

    So a pause of the test process expires no timeout that the test's own sockets and threads would have met.
    """

    def __init__(self) -> None:
        now = time.monotonic()
        #: The loop's time and the wall clock's when the iteration began. One value, because threads read it.
        self._began = now, now
        self._selector = _Selector(self._wait)
        super().__init__(self._selector)

    def time(self) -> float:
        ours, wall = self._began
        return ours + min(time.monotonic() - wall, MAX_ITERATION_S)

    def _wait(self, timeout: float | None) -> list[Any]:
        self._began = self.time(), time.monotonic()
        # Half of the limit, so that an idle loop keeps up with the wall clock.
        return self._selector.poll(min(MAX_ITERATION_S / 2, MAX_ITERATION_S if timeout is None else timeout))


def _run(main: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop) -> T:
    # Importing SGLang installs uvloop's policy, under which asyncio's own loops cannot start a subprocess.
    policy = asyncio.get_event_loop_policy()
    asyncio.set_event_loop_policy(None)
    try:
        with patch.object(clock, "monotonic", loop.time), asyncio.Runner(loop_factory=lambda: loop) as runner:
            return runner.run(main)
    finally:
        asyncio.set_event_loop_policy(policy)


def run_virtual(main: Coroutine[Any, Any, T], loop: VirtualLoop | None = None) -> T:
    """As ``asyncio.run``, in virtual time. ``loop``: for objects that need the loop before ``main`` begins."""
    return _run(main, loop or VirtualLoop())


def run_with_io(main: Coroutine[Any, Any, T]) -> T:
    """As ``asyncio.run``, on an `IoLoop`."""
    return _run(main, IoLoop())
