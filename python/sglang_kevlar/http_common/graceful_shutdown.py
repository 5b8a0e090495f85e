"""Graceful shutdown of a frontend on SIGTERM.

In-flight requests get time to finish. Requests on new connections are rejected, and each existing connection gets one
more response (`http_common.connections`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from sglang_kevlar.config.plan import FINAL_RESPONSES_TIMEOUT_S, Paths
from sglang_kevlar.core import clock
from sglang_kevlar.core.failover import Failover
from sglang_kevlar.core.failure import RETRY_AFTER_S, Failure
from sglang_kevlar.core.fleet import GIVE_BACK_AFTER_S, ReplicaOutage
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.http_common import connections
from sglang_kevlar.http_common.midstream_errors import RelayedResponses
from sglang_kevlar.runtime.processes.shutdown import DrainDeadline, Stage

logger = logging.getLogger(__name__)

#: how long to wait after the last response for a further request on an open connection
_LINGER_S = 1.0
SHUTTING_DOWN = Failure(503, "this server is shutting down", "shutdown", RETRY_AFTER_S)


class ShutdownHooks(Protocol):
    """A feature's part in the shutdown. `server.plugin.ServerPlugin` documents the methods."""

    def begin_drain(self) -> None: ...

    def count_draining(self) -> int: ...

    def release_requests(self) -> Sequence[str]: ...

    async def end_drain(self) -> None: ...

    def on_stopped(self) -> None: ...


def _shutting_down(cause: str) -> Failure:
    return Failure(503, f"this server is shutting down: {cause}", "shutdown", RETRY_AFTER_S)


class FailedStarts:
    """Notices when a shutdown waits in vain: a start has failed since it began, and no group is ready."""

    def __init__(self, lifecycles: Callable[[], Collection[GroupLifecycle]]) -> None:
        """``lifecycles``: returns the current epoch of each group."""
        self._lifecycles = lifecycles
        #: as of the last poll; the next epoch may replace one before its end is seen
        self._running = {each for each in lifecycles() if not each.is_over}
        self._ended = {each for each in lifecycles() if each.is_over}

    def poll(self) -> str:
        """Why no group serves, if a start has failed since the last call. Otherwise empty."""
        current = self._lifecycles()
        failed = [each for each in {*self._running, *current} - self._ended if each.has_failed_to_start]
        self._running = {each for each in current if not each.is_over}
        self._ended = {each for each in current if each.is_over}
        if not failed or any(each.is_ready for each in current):
            return ""
        return f"no worker group serves, and worker group {failed[0].group} cannot start: {failed[0].cause}"


@dataclass(eq=False)
class GracefulShutdown:
    """Drains the requests of a frontend that was told to shut down."""

    failover: Failover[Any]
    plugins: Sequence[ShutdownHooks]
    #: returns how many calls are in flight, without those that ``plugins`` count
    generating: Callable[[], int]
    #: --drain-timeout
    seconds: float | None
    #: the responses that other processes write
    relayed: Sequence[RelayedResponses] = ()
    #: whether an operator has paused generation
    is_paused: Callable[[], bool] = lambda: False
    #: of the launcher that waits for this frontend, if there is one
    paths: Paths | None = None
    #: returns the current epoch of each group; of none in a router, which does not see the starts of its workers
    lifecycles: Callable[[], Collection[GroupLifecycle]] = tuple
    #: whether other servers can take the requests, so that they do not wait for a replica's restart (--fleet)
    in_fleet: bool = False
    #: for the requests that remain after `end`
    failure: Failure = field(default=SHUTTING_DOWN, init=False)
    _unread_bytes: list[int] = field(default_factory=list, init=False)
    #: ids of the requests that other frontends resume
    _released: set[str] = field(default_factory=set, init=False)

    async def end(self, is_cut: Callable[[], bool] = lambda: False) -> None:
        """Return once all requests have finished. Those that exceed the drain timeout fail with an error that says so.

        ``is_cut``: whether the operator or the launcher has ended the drain, which has the same effect. Without a drain
        timeout, so has a failed start while no group is ready. In a fleet, so has an outage of a few seconds. Requests
        that run on siblings outlast all of these, except the operator's order.
        """
        failed_starts = FailedStarts(self.lifecycles if self.seconds is None else tuple)
        outage = ReplicaOutage()
        cause = ""

        def must_end() -> bool:
            nonlocal cause
            if is_cut():
                cause = "" if self.paths is None else Stage.CUT.cause(self.paths)
                return not cause or not self._spares_borrowed(cause)
            cause = failed_starts.poll() or self._why_not_wait_for_restart(outage)
            return bool(cause) and not self._spares_borrowed(cause)

        for plugin in self.plugins:
            plugin.begin_drain()
        connections.close_after_next()
        for relayed in self.relayed:
            relayed.refuse(SHUTTING_DOWN)
        if not await self._ended_before(DrainDeadline(self.seconds, self.paths), must_end):
            if cause:
                self.failure = _shutting_down(cause)
                logger.error("Failing the remaining requests: %s", cause)
            await self._cut(self.failure if cause else self._unfinished(is_cut()))
            await self._ended_before(DrainDeadline(FINAL_RESPONSES_TIMEOUT_S / 2))
        self._release_requests()
        for plugin in self.plugins:
            await plugin.end_drain()

    def notify_clients(self) -> None:
        """Tell clients whether another frontend resumes their requests.

        Call once the other frontends know of this shutdown, and the groups no longer send to this frontend.
        """
        for plugin in self.plugins:
            plugin.on_stopped()

    def _spares_borrowed(self, cause: str) -> bool:
        """If siblings run some requests, fail only those that wait here. Returns whether they do."""
        if not self.failover.groups.count_borrowed():
            return False
        if len(self.failover.dispatcher.waiting):
            self.failover.spawn(self.failover.refuse_running(lambda each: each.attempt is None, _shutting_down(cause)))
        return True

    def _why_not_wait_for_restart(self, outage: ReplicaOutage) -> str:
        if not self.in_fleet:
            return ""
        now = clock.monotonic()
        outage.observe(self.lifecycles(), now)
        if (outage.lost_for_s(now) or 0.0) < GIVE_BACK_AFTER_S:
            return ""
        return "no worker group serves, and a server of a fleet does not wait for a restart"

    async def _ended_before(self, deadline: DrainDeadline, is_cut: Callable[[], bool] = lambda: False) -> bool:
        logged, last_seen = 0, -_LINGER_S
        while True:
            now = clock.monotonic()
            requests = self.generating() + sum(map(len, self.relayed))
            requests += sum(plugin.count_draining() for plugin in self.plugins)
            if requests:
                last_seen = now
            elif not connections.are_open() or now - last_seen >= _LINGER_S:
                return True
            if deadline.has_passed(self._makes_progress(requests)) or is_cut():
                return not requests
            if requests not in (0, logged):
                logger.info("draining: %d requests remain", requests)
            logged = requests
            await asyncio.sleep(0.1)

    def _makes_progress(self, requests: int) -> bool:
        """Tokens are no measure, because some responses show none before their end. A request on a hung group fails
        over, and a held one has --hold-timeout. Only a pause, or a client that does not read, can last forever."""
        before, self._unread_bytes = self._unread_bytes, connections.unread_bytes()
        has_reader = requests > len(self._unread_bytes) or before != self._unread_bytes
        is_generating = len(self.failover.journal) > 0 or any(self.relayed)
        return is_generating and has_reader and not self.is_paused()

    def _unfinished(self, was_cut: bool) -> Failure:
        when = "in time" if was_cut or self.seconds is None else f"within {self.seconds:g} s"
        why = f"the server was shut down, and the response did not finish {when}: ask again"
        return Failure(503, why, "shutdown", RETRY_AFTER_S)

    async def _cut(self, failure: Failure) -> None:
        self._release_requests()
        for relayed in self.relayed:
            relayed.cut(failure)
        await self.failover.refuse_running(lambda entry: entry.rid not in self._released, failure)

    def _release_requests(self) -> None:
        """Stop computing the requests that other frontends resume."""
        for plugin in self.plugins:
            for rid in plugin.release_requests():
                self.failover.abort(self.failover.make_abort(rid=rid))
                self._released.add(rid)
