"""Periodic tasks of an event loop, such as the heartbeat that a frontend or gateway writes for the launcher."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from sglang_kevlar.config.plan import Paths
from sglang_kevlar.core import clock
from sglang_kevlar.core.ticks import until_next
from sglang_kevlar.runtime.monitor.heartbeat import IDLE_INTERVAL_S, loop_heartbeat


class Repeated:
    """Calls ``act`` every ``seconds``, as long as the event loop runs."""

    def __init__(self, seconds: float, act: Callable[[], None]) -> None:
        self._seconds = seconds
        self._act = act
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """To be called on the event loop."""
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def close(self) -> None:
        """Cancel the task at shutdown. If the shutdown then takes too long, the launcher kills the process."""
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        while True:
            self._act()
            await asyncio.sleep(until_next(clock.monotonic(), self._seconds))


def beats(paths: Paths) -> Repeated:
    """The heartbeat from which `runtime.launcher.hangs` knows that the event loop runs."""
    return Repeated(IDLE_INTERVAL_S, loop_heartbeat(paths).listen)
