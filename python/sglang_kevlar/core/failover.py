"""Acts when a worker group joins or is lost: on one event after the other, all in one place.

Four classes share the work. `core.connected_groups` knows the groups and which of them get requests,
`core.dispatcher` knows where each request is, `core.output_processor` gives clients what the groups send, and
`core.drain` moves what runs on groups that should get empty. `Failover` puts what they do into one order.
All of it runs on the event loop's thread. Whatever has to wait in the middle holds the *turn*, a lock: so no request is
moved while a batch of outputs is half delivered.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import dataclasses
import logging
import time
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import zmq
from sglang.srt.managers.io_struct import AbortReq, TokenizedGenerateReqInput

from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.dispatcher import Dispatcher
from sglang_kevlar.core.drain import Drainer
from sglang_kevlar.core.group_messages import KillGroupMessage
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.groups import WorkerGroups
from sglang_kevlar.core.in_flight import Call, TokenizedRequest
from sglang_kevlar.core.journal import Entry
from sglang_kevlar.core.kv_discards import KvDiscards
from sglang_kevlar.core.loop_budget import PerTickLimiter
from sglang_kevlar.core.membership import Event, GroupLost, GroupReady, GroupSuspect, GroupTrusted
from sglang_kevlar.core.outcome import Failure, RequestOutcome
from sglang_kevlar.core.output_processor import OutputProcessor
from sglang_kevlar.core.response_sink import ResponseSink
from sglang_kevlar.core.retry import Retries
from sglang_kevlar.core.ticks import until_next
from sglang_kevlar.kv.disaggregation.handoff import Handoffs
from sglang_kevlar.observability.events import FailoverEvents, HandoffRecord, StallRecord
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.observability.outages import Outages
from sglang_kevlar.router.external.table import LEAVES

logger = logging.getLogger(__name__)

#: seconds that a control request waits for the first group, when this process has just started and knows none yet
FIRST_GROUP_TIMEOUT = 10.0
#: seconds between two looks at the deadlines of held requests
EXPIRY_TICK = 0.25
#: Each turn of the event loop acts on so many messages of groups. Hundreds of groups may send tokens at once, and each
#: aborted request is a message.
MESSAGES_AT_ONCE = 32

#: What a client sends in X-SMG-Routing-Key. Upstream reads it only in some of its endpoints.
routing_key: contextvars.ContextVar[str | None] = contextvars.ContextVar("routing_key", default=None)
#: the group that was chosen for a request before the request was parsed
chosen_group: contextvars.ContextVar[int | None] = contextvars.ContextVar("chosen_group", default=None)


class Failover:
    """Acts on the events of the group monitor, one at a time."""

    def __init__(
        self,
        clients: ResponseSink,
        groups: WorkerGroups,
        plan: LaunchPlan,
        paths: Paths,
        incarnation: str,
        events: FailoverEvents,
        metrics: NoMetrics,
        mark: str = "",
    ) -> None:
        """``mark``: see `Journal`."""
        self._clients = clients
        self._worker_groups = groups
        self.events = events
        self._turn = asyncio.Lock()
        self._messages = PerTickLimiter(MESSAGES_AT_ONCE)
        #: None: only look whether there is something to do
        self._inbox: asyncio.Queue[Event | BaseException | None] = asyncio.Queue()
        self._first_serves = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        self.outages = Outages()
        self.stalls = StallRecord()
        self.groups = ConnectedGroups(groups, plan, paths, metrics)
        self.requests = Dispatcher(clients, self.groups, plan.kevlar, incarnation, events, self.spawn, mark)
        self.emptied = Drainer(groups, self.groups, self.requests, self._turn, plan.kevlar.hang_timeout)
        # Where a group has several parts, only the request itself says which one it goes to.
        early = plan.attention_parts == 1
        self.hand_overs = Handoffs(self.requests, self.groups, HandoffRecord(metrics), early)
        discards = KvDiscards(clients.discard_kv, self.spawn, metrics)
        opinions = Retries(groups, self.groups.router, self.requests, discards)
        self.outputs = OutputProcessor(clients, opinions, self.requests, self.hand_overs, events, self._turn)

    # ---- requests ------------------------------------------------------------------------------------------------

    def submit(
        self,
        message: TokenizedRequest,
        outcome: RequestOutcome | None,
        pinned_group: int | None = None,
        call: Call | None = None,
    ) -> None:
        """Accept a request. This never waits; a refusal reaches the client as the request's own error.

        ``pinned_group`` is given for a health probe: the probe goes to that group if the group serves. ``call`` is what
        the request is a part of, such as a batch: all parts are answered with the same weights.
        """
        request = self.requests.open(message, outcome, pinned_group, call)
        key = message.routing_key if isinstance(message, TokenizedGenerateReqInput) else None
        chosen = chosen_group.get()
        request.preferred_group = self.groups.router.of_key(key or routing_key.get()) if chosen is None else chosen
        kept = None if outcome is None else outcome.kept
        if kept is not None:
            kept.made_a_request()
        recorded = None if kept is None else kept.recorded
        if recorded is None:
            self.requests.place(request, pinned_group)
        elif recorded.outputs or recorded.ended:
            self.spawn(self.outputs.replay(request, recorded))
        else:
            self.requests.place_first(request)

    def abort(self, abort: AbortReq) -> None:
        self.requests.abort(abort)

    async def refuse_running(self, which: Callable[[Entry], bool], failure: Failure) -> None:
        """End the requests that ``which`` selects with an error, wherever they are. Its text gets their names."""
        async with self._turn:
            for request in [r for r in self.requests.in_flight.values() if which(r.entry) and not r.ended]:
                if request.entry.attempt is not None:
                    self.requests.abort_attempt(request)
                named = dataclasses.replace(failure, message=f"request {request.entry.rid}: {failure.message}")
                self.requests.refuse(request, named)

    # ---- events --------------------------------------------------------------------------------------------------

    async def first_group(self) -> None:
        """Wait until the first group serves, for a few seconds at most: this process may have just started."""
        if self._first_serves.is_set():
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FIRST_GROUP_TIMEOUT):
                await self._first_serves.wait()

    def on_event(self, event: Event) -> None:
        """The monitor calls this on the event loop. `run` acts on the events in order, each in a turn of its own."""
        channel = self.groups.channels.get(event.group)
        if isinstance(event, GroupLost) and channel is not None and channel.epoch == event.epoch:
            self.groups.lost(channel)
        self._inbox.put_nowait(event)

    async def run(self) -> None:
        """Act on events and on deadlines until cancelled. Raises the error of any task that `spawn` began."""
        while True:
            event: Event | BaseException | None = None
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(until_next(time.monotonic(), EXPIRY_TICK)):
                    event = await self._inbox.get()
            if isinstance(event, BaseException):
                raise event
            if event is not None:
                async with self._turn:
                    await self._apply(event)
                # Hundreds of groups may be suspected at once, and each event takes some ms.
                await asyncio.sleep(0)
            await self.emptied.look()
            self.requests.expire()
            if len(self.requests.hold) and not self.groups.router.any_serves():
                self._worker_groups.skip_backoff()
            now = time.monotonic()
            for stall in self.outputs.stalls.over(now):
                load = self.groups.router.groups.get(stall.lifecycle.group)
                self.stalls.add(stall, now, 0 if load is None else load.requests)
            if self.groups.router.roles:
                async with self._turn:
                    self.hand_overs.look()

    async def _apply(self, event: Event) -> None:
        group, epoch = event.group, event.epoch
        channel = self.groups.channels.get(group)
        current = channel if channel is not None and channel.epoch == epoch else None
        if isinstance(event, GroupReady) and event.lifecycle.is_over:
            self.outages.lost(group, time.monotonic())
            logger.error("%s was lost before it served: %s", event.lifecycle, event.lifecycle.cause)
        elif isinstance(event, GroupReady):
            self.outages.ready(group, time.monotonic(), event.formed_s, event.init_info)
            try:
                opened = self.groups.open(event)
            except (OSError, zmq.ZMQError) as error:  # clients have taken all descriptors of this process
                self._worker_groups.kill(group, epoch, f"the frontend has no room for a connection to it: {error}")
                return
            self.spawn(self._attach(opened))
        elif current is None or isinstance(event, KillGroupMessage):
            pass  # that epoch is over here, or its source ends it
        elif isinstance(event, GroupLost):
            await self._lost(current, event)
        else:
            if isinstance(event, GroupSuspect):
                logger.warning("%s is suspect: %s; others are preferred", current.lifecycle, event.why)
            elif isinstance(event, GroupTrusted):
                logger.info("%s is trusted again", current.lifecycle)
            self.route()

    def route(self) -> None:
        """Decide anew which groups get requests, and give them what is held."""
        self.groups.choose_serving()
        self.groups.plan_shadows()
        self.requests.pump()
        if self._inbox.empty():
            self._inbox.put_nowait(None)

    # ---- a group joins -------------------------------------------------------------------------------------------

    async def _attach(self, channel: Channel) -> None:
        """Connect to a group that is ready, bring it up to date, and let it serve."""
        group, epoch = channel.group, channel.epoch
        if not await channel.connected():
            self._worker_groups.kill(group, epoch, "did not connect to the frontend after it became ready")
            return
        if channel.closed:
            return
        channel.token_sink = partial(self.outputs.token_sink, channel)
        self.spawn(self._receive(channel))
        # The group may still run requests of a frontend that died. Their clients are gone.
        self.groups.send(channel, self.requests.abort_of_all(AbortReq(abort_all=True)))
        await self._let_serve(channel)

    def check_again(self, channel: Channel) -> None:
        """Take a group out of service until the clients' side has found that it has all changes."""
        channel.lifecycle.leave()
        self.route()
        self.spawn(self._let_serve(channel))

    async def _let_serve(self, channel: Channel) -> None:
        group, epoch = channel.group, channel.epoch
        reason = await self._clients.prepare_group(channel)
        if channel.lifecycle.is_over:
            return
        if reason is not None:
            self._worker_groups.kill(group, epoch, reason)
            return
        if (outage := self.outages.serves(group, time.monotonic())) is not None:
            logger.info("worker group %d was gone for %s", group, outage)
        # Set before the turn, because a change that is broadcast until then must reach this group, too.
        channel.lifecycle.join()
        self._first_serves.set()
        async with self._turn:
            if channel.closed:
                return
            self.route()
            serving = ", ".join(map(str, sorted(self.groups.router.groups)))
            logger.info("%s is up to date; groups that serve: %s", channel.lifecycle, serving)

    async def _receive(self, channel: Channel) -> None:
        while not channel.closed:
            await channel.arrival()
            await self._messages.passed()  # not with the lock, or each turn of the loop would act on one message only
            async with self._turn:
                if not channel.closed:
                    await self.outputs.handle(channel, channel.take())
                    self.requests.pump()

    # ---- a group is lost -----------------------------------------------------------------------------------------

    async def _lost(self, channel: Channel, event: GroupLost) -> None:
        """Fence the group, then move everything that it was running."""
        if removed := channel.lifecycle.known.withheld == LEAVES:
            self.outages.forget(event.group)  # another server may get its id
        else:
            self.outages.lost(event.group, time.monotonic() - event.detect_s)
        for message in channel.drain():
            await self.outputs.handle(channel, message)
        self.groups.close(channel, left=event.kind == "left")
        self._clients.group_lost(event.group, event.epoch)
        self.requests.sessions.group_lost(event.group, event.epoch)
        crashed_at = time.monotonic() if event.kind in ("exit", "report") else None
        # No request is to blame when an operator ended the group, when a host or its network failed, or when the group
        # has said which one it was.
        on_purpose = event.kind in ("operator", "left")
        innocent = on_purpose or event.kind == "network" or channel.lifecycle.poison_found
        entries = self.requests.journal.fence(event.group, event.epoch, innocent, crashed_at, counted=not on_purpose)
        if entries or (channel.lifecycle.has_joined and not removed):
            self.requests.migrate_all(
                channel, entries, channel.lifecycle.preferred_group, event.cause, event.kind, event.detect_s
            )
        elif not removed:
            # The group never served, so this was no failover.
            logger.error("%s was lost before it served: %s", channel.lifecycle, event.cause)
        self.route()

    # ---- tasks ---------------------------------------------------------------------------------------------------

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine beside this one. If it fails, `run` raises its error."""
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self.task_done)

    def task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            # The task may have changed half of the state. So this frontend ends, and the launcher starts another one,
            # which finds its groups running.
            self._inbox.put_nowait(error)

    def close(self) -> None:
        """To be called at shutdown, when no request is in flight any more."""
        self.events.close()
        for task in self._tasks:
            task.cancel()
        for channel in self.groups.channels.values():
            channel.close()
