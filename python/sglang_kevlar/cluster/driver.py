"""Drives the sessions of a socket from an event loop, with rate-limited logging of invalid messages."""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable

import zmq

from sglang_kevlar.cluster.sessions.link import Effect, Event
from sglang_kevlar.cluster.sockets import wait
from sglang_kevlar.core import clock
from sglang_kevlar.core.ticks import until_next
from sglang_kevlar.observability.rare_log import RareLog


class SessionDriver(ABC):
    """Executes the effects of sessions strictly in order, including effects that other effects cause.

    Before `start` the caller may drive it with `poll`. After `start` the event loop calls `step` when a watched
    descriptor is readable, and at every tick. Its other tasks run between two steps.
    """

    def __init__(self, on_event: Callable[[Event], object], logger: logging.Logger, tick: float) -> None:
        """``on_event``: receives the sessions' events. ``tick``: seconds between two checks of the sessions' timers."""
        self.on_event = on_event
        self._log = RareLog(logger)
        self._logger = logger
        self._tick_s = tick
        self._tick_at = 0.0
        self._loop: asyncio.AbstractEventLoop | None = None
        self._fds: list[int] = []
        self._soon: asyncio.Handle | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._pending: deque[Effect] = deque()
        self._executing = False

    def start(self) -> None:
        """Start running on the caller's event loop."""
        self._loop = asyncio.get_running_loop()
        for fd in self._fds:
            self._loop.add_reader(fd, self._step_soon)
        self._on_timer()

    @property
    @abstractmethod
    def sockets(self) -> list[zmq.Socket[bytes]]:
        """The sockets for a caller that polls with ZMQ.

        The caller calls `step` when one is readable, and at every tick. The list may change after each call.
        """

    def poll(self, seconds: float) -> None:
        """Wait up to ``seconds`` for a message, and handle it."""
        wait(self.sockets, seconds)
        self.step()

    @abstractmethod
    def step(self) -> bool:
        """Handle received messages and due timers. Returns whether more work may be pending."""

    @abstractmethod
    def _carry_out(self, effect: Effect, now: float) -> None: ...

    def _watch(self, fds: list[int]) -> None:
        """Replace the watched file descriptors. Call this while the old ones are still open."""
        if self._loop is not None:
            for fd in self._fds:
                self._loop.remove_reader(fd)
            for fd in fds:
                self._loop.add_reader(fd, self._step_soon)
            self._step_soon()
        self._fds = fds

    def _step_soon(self) -> None:
        """Schedule a call of `step`.

        This is also needed after each send: ZMQ's descriptors are edge-triggered, and a send may consume the edge.
        """
        if self._loop is not None and self._soon is None:
            self._soon = self._loop.call_soon(self._run)

    def _stop(self) -> None:
        self._watch([])
        for handle in (self._soon, self._timer):
            if handle is not None:
                handle.cancel()
        self._loop = self._soon = self._timer = None

    def _run(self) -> None:
        self._soon = None
        try:
            more = self.step()
        except Exception:
            # An immediate retry could loop forever. The next tick handles the remaining work.
            self._log("step", "Failed to handle messages on the cluster socket", exc_info=True)
            more = False
        if more:
            self._step_soon()

    def _on_timer(self) -> None:
        assert self._loop is not None
        self._timer = self._loop.call_later(until_next(clock.monotonic(), self._tick_s), self._on_timer)
        self._step_soon()

    def _is_due(self, now: float) -> bool:
        """Whether it is time for the next tick."""
        if now < self._tick_at:
            return False
        self._tick_at = now + self._tick_s / 2  # allow for timer jitter
        return True

    def _act(self, effects: Iterable[Effect]) -> None:
        self._pending.extend(effects)
        if self._executing or not self._pending:
            return
        self._executing = True
        try:
            while self._pending:
                self._carry_out(self._pending.popleft(), clock.monotonic())
        finally:
            self._executing = False
        self._step_soon()

    def _notify(self, event: Event, where: str) -> None:
        try:
            self.on_event(event)
        except Exception:
            self._logger.exception("Failed to handle %s of %s", type(event).__name__, where)
