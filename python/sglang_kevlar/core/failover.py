"""The main loop of failover: one actor that handles outputs and membership changes in one order.

A request is accepted (`Failover.accept`), gets an entry in the `journal`, and the `dispatcher` sends it to a group or
holds it. The group's outputs come through `Failover._receive`, and go into the journal before they go to the client.
When a group crashes, `Failover._fail_over` takes what has arrived, fences the group, and queues its requests ahead of
new ones. The next group resumes each of them after the last token in the journal.

All of this runs on the event loop's thread. Whatever awaits in the middle of a step holds `Failover.lock`, so no
request migrates while a batch of outputs is half delivered.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from typing import Any, Generic

from sglang_kevlar.core import clock
from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.dispatcher import Dispatcher, RequestT
from sglang_kevlar.core.drain import Drainer
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.core.faults import Fault, Step
from sglang_kevlar.core.group_lifecycle import REMOVED
from sglang_kevlar.core.group_messages import KillGroupMessage
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.groups import WorkerGroups
from sglang_kevlar.core.interfaces import Abort, Clients, GroupMetrics, RequestEvents, RequestHooks
from sglang_kevlar.core.journal import Entry, Journal
from sglang_kevlar.core.kv_discards import KvDiscards
from sglang_kevlar.core.loop_budget import PerIterationLimiter
from sglang_kevlar.core.membership import Event, GroupLost, GroupReady, GroupSuspect, GroupTrusted
from sglang_kevlar.core.outages import Outages
from sglang_kevlar.core.placement import Cause
from sglang_kevlar.core.rebalance import Rebalancer
from sglang_kevlar.core.request_slots import RequestSlots
from sglang_kevlar.core.retry import Retries
from sglang_kevlar.core.routing import RequestRouter
from sglang_kevlar.core.settings import FailoverSettings
from sglang_kevlar.core.slow_groups import SlowGroups
from sglang_kevlar.core.ticks import until_next
from sglang_kevlar.core.waiting import WaitReason

logger = logging.getLogger(__name__)

#: how long a control request waits for the first group of a frontend that has just started
FIRST_GROUP_TIMEOUT_S = 10.0
#: how often deadlines are checked when no event comes
POLL_INTERVAL_S = 0.25
#: Messages of groups that one iteration of the event loop handles. Hundreds of groups may send tokens at once, and each
#: aborted request is a message.
MESSAGES_PER_ITERATION = 32


class Failover(ABC, Generic[RequestT]):
    """A subclass adapts the actor to the messages of an engine (`server.failover`)."""

    def __init__(
        self,
        settings: FailoverSettings,
        journal: Journal,
        groups: WorkerGroups,
        clients: Clients,
        events: RequestEvents,
        metrics: GroupMetrics,
        make_abort: type[Abort] = Abort,
        dp_ranks: int = 1,
    ) -> None:
        """
        Args:
            settings: the flags.
            journal: an empty journal.
            groups: all worker groups. Their sources report each change to `on_event`.
            clients: is told of requests that end without an output, and brings new groups up to date.
            events: records failovers.
            metrics: records the state of groups.
            make_abort: constructs the engine's abort message.
            dp_ranks: attention DP ranks of each group.
        """
        self.journal = journal
        self.worker_groups = groups
        self._clients = clients
        self._events = events
        self.make_abort = make_abort
        #: held while outputs are delivered, and while requests are taken off a group
        self.lock = asyncio.Lock()
        #: the hooks of features; complete before `run` is called
        self.hooks: list[RequestHooks] = []
        #: None only wakes the loop
        self._inbox: asyncio.Queue[Event | BaseException | None] = asyncio.Queue()
        self._message_budget = PerIterationLimiter(MESSAGES_PER_ITERATION)
        self._first_group_serves = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        self.outages = Outages()
        self.groups = ConnectedGroups(groups, RequestRouter(settings), dp_ranks, metrics, self.hooks)
        self.dispatcher: Dispatcher[RequestT] = Dispatcher(
            settings, journal, self.groups, clients, events, self.hooks, make_abort, self.spawn
        )
        events.requests = self.dispatcher.in_flight
        self.slots = RequestSlots(settings, self.groups, events)
        self.drainer = Drainer(self.groups, self.dispatcher, self.lock)
        self.rebalancer = Rebalancer(self.groups, self.dispatcher, self.lock)
        self.discards = KvDiscards(clients.discard_kv, self.spawn, metrics)
        self.retries = Retries(groups, self.groups, self.dispatcher, self.discards)

    # ---- the engine's part ---------------------------------------------------------------------------------------

    @abstractmethod
    async def handle_message(self, channel: Channel, message: Any) -> None:
        """Journal and deliver one message of a group. The lock is held."""

    # ---- the main loop -------------------------------------------------------------------------------------------

    def on_event(self, event: Event) -> None:
        """Queue a membership change for `run`. A lost group gets no more requests from this moment on."""
        channel = self.groups.find_channel(event.group)
        if isinstance(event, GroupLost) and channel is not None and channel.epoch == event.epoch:
            self.groups.lost(channel)
        self._inbox.put_nowait(event)

    async def run(self) -> None:
        """Handle events and deadlines until cancelled. Raises the error of any task that `spawn` started."""
        if self.dispatcher.args.detects_slow_groups:
            self.spawn(SlowGroups(self.groups, self.dispatcher, self._events, self.lock).run())
        while True:
            if (event := await self._next_event()) is not None:
                async with self.lock:
                    await self._apply(event)
                await asyncio.sleep(0)  # hundreds of groups may become suspect at once, and each takes some ms
            await self.drainer.poll()
            await self.rebalancer.poll()
            if self.retries.aborts:
                async with self.lock:
                    self.retries.pass_on_aborts()
            self.dispatcher.poll()
            self._events.waiting(self.wait_reasons())
            has_requests = len(self.dispatcher.waiting) > 0 or self.groups.count_borrowed() > 0
            if has_requests and not self.groups.router.any_serves():
                self.worker_groups.skip_backoff()
            for hook in self.hooks:
                await hook.poll()

    async def _next_event(self) -> Event | None:
        event = None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(until_next(clock.monotonic(), POLL_INTERVAL_S)):
                event = await self._inbox.get()
        if isinstance(event, BaseException):
            raise event
        return event

    async def _apply(self, event: Event) -> None:
        channel = self.groups.find_channel(event.group)
        if isinstance(event, GroupReady):
            connect = self._borrow if event.lifecycle.known.is_borrowed else self._connect
            connect(event)
        elif channel is None or channel.epoch != event.epoch or isinstance(event, KillGroupMessage):
            pass  # that epoch is fenced already, or its source ends it
        elif isinstance(event, GroupLost):
            fail_over = self._stop_borrowing if channel.lifecycle.known.is_borrowed else self._fail_over
            await fail_over(channel, event)
        else:
            if isinstance(event, GroupSuspect):
                logger.warning("%s is suspect: %s; others are preferred", channel.lifecycle, event.why)
            elif isinstance(event, GroupTrusted):
                logger.info("%s is trusted again", channel.lifecycle)
                self.dispatcher.detector.on_recovery(event.group, event.epoch)
            self.route()

    def route(self) -> None:
        """Decide again which groups get requests, and dispatch what is held."""
        self.groups.choose_serving()
        self.dispatcher.follow_limits()
        self.dispatcher.pump()
        if self._inbox.empty():
            self._inbox.put_nowait(None)

    # ---- a group joins, and sends outputs ------------------------------------------------------------------------

    def _connect(self, ready: GroupReady) -> None:
        if ready.lifecycle.is_over:
            self.outages.lost(ready.group, clock.monotonic())
            logger.error("%s was lost before it served: %s", ready.lifecycle, ready.lifecycle.cause)
            return
        self.outages.ready(ready.group, clock.monotonic(), ready.formed_s, ready.init_info)
        try:
            channel = self.groups.open(ready)
        except OSError as error:  # clients have taken all file descriptors of this process
            self.worker_groups.kill(ready.group, ready.epoch, f"the frontend cannot open a connection to it: {error}")
            return
        if (recovery := ready.recovery) is not None:
            self._events.recovered(ready.group, ready.epoch, recovery)
        channel.on_fault = self._on_fault
        self.spawn(self._attach(channel))

    def _borrow(self, ready: GroupReady) -> None:
        if not ready.lifecycle.is_over:
            self.spawn(self._receive(self.groups.open_borrowed(ready)))
            ready.lifecycle.join()
            self.route()

    async def _attach(self, channel: Channel) -> None:
        if not await channel.connected():
            cause = "did not connect to the frontend after it became ready"
            self.worker_groups.kill(channel.group, channel.epoch, cause)
            return
        if channel.closed:
            return
        self.spawn(self._receive(channel))
        # The group may still run requests of a frontend that crashed. Their clients are gone.
        self.groups.send(channel, self.dispatcher.abort_of_all(self.make_abort(abort_all=True)))
        await self._bring_up_to_date(channel)

    def resync(self, channel: Channel) -> None:
        """Take a group out of service until `Clients.prepare_group` has brought it up to date again."""
        channel.lifecycle.mark_out_of_date()
        self.route()
        self.spawn(self._bring_up_to_date(channel))

    async def _bring_up_to_date(self, channel: Channel) -> None:
        reason = await self._clients.prepare_group(channel)
        if channel.lifecycle.is_over:
            return
        if reason is not None:
            self.worker_groups.kill(channel.group, channel.epoch, reason)
            return
        if (outage := self.outages.serves(channel.group, clock.monotonic())) is not None:
            logger.info("worker group %d was gone for %s", channel.group, outage)
        # Before the lock is taken, because an update that is broadcast meanwhile must reach this group too.
        channel.lifecycle.join()
        self.groups.compare_weights(channel.lifecycle)
        self._first_group_serves.set()
        async with self.lock:
            if channel.closed:
                return
            self.route()
            serving = ", ".join(map(str, sorted(self.groups.router.groups)))
            state = "has other weights" if channel.lifecycle.known.weights_differ else "is up to date"
            logger.info("%s %s; groups that serve: %s", channel.lifecycle, state, serving)

    async def _receive(self, channel: Channel) -> None:
        while not channel.closed:
            await channel.arrival()
            await self._message_budget.passed()  # under the lock, a loop iteration would handle one message only
            async with self.lock:
                if not channel.closed:
                    requests = len(self.journal)
                    await self.handle_message(channel, channel.take())
                    # Requests that are held back wait for a free place, and a mere token frees none.
                    if not self.dispatcher.waiting.reservations or len(self.journal) != requests:
                        self.dispatcher.pump()

    async def _on_fault(self, channel: Channel, wire_rid: str, fault: Fault) -> Step:
        async with self.lock:
            request = self.dispatcher.find(wire_rid, channel)
            # The requests of a lost group stay until the fence, which finds the suspects among them.
            if request is None or not channel.lifecycle.is_ready:
                return Step.END
            return self.retries.on_fault(request, fault)

    # ---- a group is lost -----------------------------------------------------------------------------------------

    async def _fail_over(self, channel: Channel, event: GroupLost) -> None:
        """Deliver what has arrived, fence the group, and migrate its requests."""
        lifecycle = channel.lifecycle
        if removed := lifecycle.known.withheld == REMOVED:
            self.outages.forget(event.group)  # another worker may get its id
        else:
            self.outages.lost(event.group, clock.monotonic() - event.detect_s)
        for message in channel.take_all():
            await self.handle_message(channel, message)
        self.groups.close(channel, left=event.kind == "left")
        requests = self.dispatcher.requests_on(event.group, event.epoch)
        self.dispatcher.detector.on_loss(
            event, lifecycle, requests, clock.monotonic()
        )  # before the fence ends attempts
        self._clients.group_lost(event.group, event.epoch)
        for hook in self.hooks:
            hook.on_group_lost(event.group, event.epoch)
        entries = self.journal.fence(event.group, event.epoch, counted=not event.is_on_purpose)
        if entries or (lifecycle.has_joined and not removed):
            self._migrate(entries, event, channel.place.host, lifecycle.shadow_holder)
        elif not removed:  # the group never served, so this is no failover
            logger.error("%s was lost before it served: %s", lifecycle, event.cause)
        self.dispatcher.follow_verdicts()
        self.route()

    async def _stop_borrowing(self, channel: Channel, event: GroupLost) -> None:
        """As `_fail_over`. The loss of a borrowed group concerns this server only if it has requests there."""
        for message in channel.take_all():
            await self.handle_message(channel, message)
        self.groups.close(channel)
        if requests := self.dispatcher.requests_on(event.group, event.epoch):
            self.dispatcher.detector.on_loss(event, channel.lifecycle, requests, clock.monotonic())
            self.groups.borrowing.on_lender_lost(channel.lifecycle, requests)
            # Without the loan the request would have kept this failover. `Borrowing` bounds such losses.
            entries = self.journal.fence(event.group, event.epoch, counted=False)
            self._migrate(entries, event, channel.place.host, kv_holder=None)
            self.dispatcher.waiting.requeue([held.rid for held in self.dispatcher.waiting])
        self.route()

    def _migrate(self, entries: list[Entry], event: GroupLost, host: str, kv_holder: int | None) -> None:
        rids = [entry.rid for entry in entries]
        self._events.failover(
            group=event.group,
            epoch=event.epoch,
            cause=event.cause,
            kind=event.kind,
            detect_ms=event.detect_s * 1e3,
            rids=rids,
            host=host,
        )
        for request in filter(None, map(self.dispatcher.in_flight.get, rids)):
            request.kv_holder = kv_holder
            self.dispatcher.relocate(request, Cause.FAILOVER)

    # ---- calls from the clients' side ----------------------------------------------------------------------------

    def accept(self, request: RequestT, pinned_group: int | None) -> None:
        """Dispatch, hold or refuse a new request. This never waits; a refusal reaches the client as an error.

        ``pinned_group``: the group that a health probe asks about. The probe goes there if that group serves.
        """
        self.dispatcher.add(request)
        if not any(hook.place(request) for hook in self.hooks):
            self.dispatcher.place(request, pinned_group)

    def count_held(self) -> int:
        """How many requests wait in this frontend, and so are in no group's load report.

        Those on borrowed groups count while no own group serves, or a router would take this server for idle.
        """
        at_channels = sum(channel.held_requests for channel in self.groups.channels.values())
        borrowed = self.groups.count_borrowed() if self.groups.is_borrowing() else 0
        return len(self.dispatcher.waiting) + len(self.slots.queue) + at_channels + borrowed

    def wait_reasons(self) -> dict[str, int]:
        """How many requests wait in this frontend for each `WaitReason`."""
        counts = self.dispatcher.waiting.reasons()
        counts[WaitReason.CONCURRENCY] = len(self.slots.queue)
        return {reason.value: counts[reason] for reason in WaitReason if counts[reason]}

    def abort(self, abort: Abort) -> None:
        self.dispatcher.abort(abort)

    async def refuse_running(self, which: Callable[[Entry], bool], failure: Failure) -> None:
        """End the requests that ``which`` selects with an error, whether they run or are held."""
        async with self.lock:
            for request in [r for r in self.dispatcher.in_flight.values() if which(r.entry) and not r.ended]:
                named = dataclasses.replace(failure, message=f"request {request.entry.rid}: {failure.message}")
                self.dispatcher.refuse(request, named, aborts=True)

    async def before_control(self, request: object) -> None:
        """See `RequestHooks.before_control`."""
        for hook in self.hooks:
            await hook.before_control(request)

    async def first_group(self) -> None:
        """Wait until a first group serves, but only briefly: the frontend may have just started."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FIRST_GROUP_TIMEOUT_S):
                await self._first_group_serves.wait()

    # ---- tasks ---------------------------------------------------------------------------------------------------

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine as a task. If the task fails, `run` raises its error."""
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self.task_done)

    def task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            # The task may have left the state half changed. So this frontend exits, and the launcher starts another
            # one, which finds the groups still running.
            self._inbox.put_nowait(error)

    def close(self) -> None:
        """To be called at shutdown, when no request is in flight any more."""
        self._events.close()
        for task in self._tasks:
            task.cancel()
        for channel in (*self.groups.channels.values(), *self.groups.borrowed.values()):
            channel.close()
