"""Runs the sessions of a socket on an event loop, and keeps a flood of bad messages out of the log."""

from __future__ import annotations

import asyncio
import logging
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable

import zmq

from sglang_kevlar.cluster.sessions.link import TICK, Effect, Event
from sglang_kevlar.cluster.sockets import wait
from sglang_kevlar.core.ticks import until_next
from sglang_kevlar.observability.rare_log import RareLog


class Driver:
    """Calls ``turn`` on the event loop: when one of its files becomes readable, when asked to, and every ``interval``.

    ``turn`` returns whether there may be more to do. Other tasks of the loop run before the next call.
    """

    def __init__(self, turn: Callable[[], bool], log: RareLog, interval: float = TICK) -> None:
        self._turn = turn
        self._interval = interval
        self._log = log
        self._loop: asyncio.AbstractEventLoop | None = None
        self._fds: list[int] = []
        self._soon: asyncio.Handle | None = None
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._loop = asyncio.get_running_loop()
        for fd in self._fds:
            self._loop.add_reader(fd, self.soon)
        self._tick()

    def watch(self, fds: list[int]) -> None:
        """Watch these files in place of those before. Call this while the old files are still open."""
        if self._loop is not None:
            for fd in self._fds:
                self._loop.remove_reader(fd)
            for fd in fds:
                self._loop.add_reader(fd, self.soon)
            self.soon()
        self._fds = fds

    def soon(self) -> None:
        """Call ``turn`` soon. This is needed after each send, too: a file of ZMQ's signals each change once, and a send
        may have consumed the signal."""
        if self._loop is not None and self._soon is None:
            self._soon = self._loop.call_soon(self._run)

    def stop(self) -> None:
        self.watch([])
        for handle in (self._soon, self._timer):
            if handle is not None:
                handle.cancel()
        self._loop = self._soon = self._timer = None

    def _run(self) -> None:
        self._soon = None
        try:
            more = self._turn()
        except Exception:
            # Do not try again at once, or this may never end. The next tick looks at what is left.
            self._log("turn", "handling messages of the cluster's socket failed", exc_info=True)
            more = False
        if more:
            self.soon()

    def _tick(self) -> None:
        assert self._loop is not None
        self._timer = self._loop.call_later(until_next(time.monotonic(), self._interval), self._tick)
        self.soon()


class SessionDriver(ABC):
    """Carries out what sessions want, one effect after the other, even those that it causes itself.

    ``on_event`` is called with their events. The caller may first use `poll`. After `start` the event loop does
    everything.
    """

    def __init__(self, on_event: Callable[[Event], object], logger: logging.Logger, tick: float) -> None:
        """``tick``: seconds between two looks at what is due."""
        self.on_event = on_event
        self._log = RareLog(logger)
        self._logger = logger
        self._tick = tick
        self._tick_at = 0.0
        self._driver = Driver(self.turn, self._log, tick)
        self._pending: deque[Effect] = deque()
        self._acting = False

    def start(self) -> None:
        """Run on the event loop of the caller."""
        self._driver.start()

    @property
    @abstractmethod
    def sockets(self) -> list[zmq.Socket[bytes]]:
        """Sockets for a caller that polls with ZMQ.
        It calls `turn` when one of them is readable, and every `TICK`. After each call the sockets may be others."""

    def poll(self, seconds: float) -> None:
        """Wait for at most so many seconds until a message comes, and handle it."""
        wait(self.sockets, seconds)
        self.turn()

    @abstractmethod
    def turn(self) -> bool:
        """Handle what has arrived, and what is due. Returns whether there may be more to handle."""

    @abstractmethod
    def _carry_out(self, effect: Effect, now: float) -> None: ...

    def _is_due(self, now: float) -> bool:
        """Whether it is time for the next tick."""
        if now < self._tick_at:
            return False
        self._tick_at = now + self._tick / 2  # ticks do not come at exact intervals
        return True

    def _act(self, effects: Iterable[Effect]) -> None:
        self._pending.extend(effects)
        if self._acting or not self._pending:
            return
        self._acting = True
        try:
            while self._pending:
                self._carry_out(self._pending.popleft(), time.monotonic())
        finally:
            self._acting = False
        self._driver.soon()

    def _tell(self, event: Event, where: str) -> None:
        try:
            self.on_event(event)
        except Exception:
            self._logger.exception("handling %s of %s failed", type(event).__name__, where)
