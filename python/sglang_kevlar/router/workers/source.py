"""Watches external workers: which of them may join, and when an epoch ends.

An idle connection closes when the worker's process exits (`addresses`), and polls show whether it responds and makes
progress (`monitor`). A worker that comes back at the same address begins a new epoch.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, NoReturn

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core import clock
from sglang_kevlar.core.drain import Drainer
from sglang_kevlar.core.failure_detection import Loss
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_messages import KillGroupMessage
from sglang_kevlar.core.group_source import GroupSource, Place
from sglang_kevlar.core.membership import Event, GroupChanged, GroupLost, GroupReady
from sglang_kevlar.core.weights_identity import Probe, WeightsIdentity
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.router.workers import health
from sglang_kevlar.router.workers.addresses import wait_for_exit, wait_for_other_server
from sglang_kevlar.router.workers.admin_key import admin_key_of
from sglang_kevlar.router.workers.fleet_adapters import AdapterSync
from sglang_kevlar.router.workers.http import ServerConnection, WorkerHttp
from sglang_kevlar.router.workers.kv_events import follow, publishers_of
from sglang_kevlar.router.workers.model_info import ModelInfo, ModelWatch, check_one_model, model_info
from sglang_kevlar.router.workers.monitor import POLL_TIMEOUT_S, WorkerMonitor
from sglang_kevlar.router.workers.pd_pairs import PdPairs
from sglang_kevlar.router.workers.probe import (
    PROBE_INTERVAL_S,
    PROBE_TIMEOUT_S,
    NotAskedError,
    NotReadyError,
    ServerInfo,
    UnusableWorkerError,
    connection_error,
    model_names,
    server_info,
)
from sglang_kevlar.router.workers.published_prefixes import PublishedPrefixes
from sglang_kevlar.router.workers.server_info import ServerFacts, facts_of, first_difference
from sglang_kevlar.router.workers.table import (
    ExternalWorker,
    ExternalWorkerTable,
    TooManyWorkersError,
    WorkerAddress,
)
from sglang_kevlar.router.workers.weights import Sighting
from sglang_kevlar.router.workers.weights_probe import WeightsProbes
from sglang_kevlar.router.workers.worker_adapters import WorkerAdapters
from sglang_kevlar.router.workers.worker_channel import WorkerChannel, WorkerEpoch

logger = logging.getLogger(__name__)

#: Interval between two checks whether the failover core has ended a worker's epoch.
EPOCH_CHECK_INTERVAL_S = 1.0


class _Probed(NamedTuple):
    """What a worker serves as its epoch begins."""

    facts: ServerFacts
    model: ModelInfo
    adapters: WorkerAdapters
    weights: Probe | None


class ExternalWorkers(GroupSource):
    def __init__(
        self,
        args: KevlarArgs,
        first: int,
        named: Sequence[WorkerAddress],
        on_event: Callable[[Event], None],
        open_channel: Callable[[WorkerEpoch], WorkerChannel] = WorkerChannel,
    ) -> None:
        """``first``: the group id of the first worker. ``named``: the initial workers. ``on_event``: receives
        membership changes. ``open_channel``: constructs the channel to a worker that has become ready.
        """
        self.table: ExternalWorkerTable
        super().__init__(ExternalWorkerTable(args, first), on_event)
        for each in named:
            self.table.add(each)
        self._monitors: dict[int, WorkerMonitor] = {}
        self._args, self._open_channel = args, open_channel
        self.pairs = PdPairs(args, lambda lifecycle: self.act([GroupChanged(lifecycle.group, lifecycle.epoch)]))
        self._tasks: dict[ExternalWorker, asyncio.Task[None]] = {}
        self._weights_probes = WeightsProbes(self._ready_channels, self._on_other_probe)
        self._probing: asyncio.Task[NoReturn] | None = None
        #: The model of the frontend's own worker groups, in the format of ``/server_info``; None if there are none.
        self.own_model: ServerInfo | None = None
        #: The facts of the worker that joined last.
        self.last_joined: ServerFacts | None = None
        #: Awaited before a worker that differs from its predecessors becomes the only ready one. Receives the reason
        #: why that worker cannot resume their responses, or an empty string if it can.
        self.on_other_model: Callable[[WorkerAddress, str], Awaitable[object]] = _ignore
        #: Awaited with a worker's ``/server_info`` before the worker begins to serve.
        self.on_join: Callable[[WorkerAddress, ServerInfo], Awaitable[object]] = _ignore
        #: Called when a worker begins or ceases to serve.
        self.on_change: Callable[[], None] = lambda: None
        #: That of the failover core; None while there is no core, and so no request.
        self.drainer: Drainer | None = None
        self.adapter_sync = AdapterSync(args, self.table.groups, self._on_adapters_changed)
        self.adapters = self.adapter_sync.fleet

    def start(self) -> None:
        self._probing = asyncio.get_running_loop().create_task(self._weights_probes.run())
        for g in self.table.groups.values():
            self._start_watch(g)

    def close(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        if self._probing is not None:
            self._probing.cancel()
        self.pairs.close()

    def _start_watch(self, g: ExternalWorker) -> None:
        self.update(g, g.named)
        g.on_readmitted = self._compare_weights
        self._tasks[g] = asyncio.get_running_loop().create_task(self._watch(g))

    def add(self, named: WorkerAddress) -> None:
        """Add a worker, evicting an unreachable one if the table is full. Raises TooManyWorkersError."""
        try:
            g = self.table.add(named)
        except TooManyWorkersError:
            if (gone := self.table.longest_unreachable()) is None:
                raise
            self.forget(gone)
            g = self.table.add(named)
        self._start_watch(g)

    def update(self, g: ExternalWorker, named: WorkerAddress) -> None:
        """Give a worker another key or pod. It keeps its epoch, and its next request has the new key."""
        g.named = named
        g.http.use_keys(named.key, admin_key_of(named, self._args))

    def forget(self, g: ExternalWorker) -> None:
        """Remove a worker. Its remaining requests are migrated."""
        if g.lifecycle.is_ready:
            self.adapter_sync.on_lost(g)
        self.adapter_sync.on_forgotten(g)
        events = self.table.forget(g, clock.monotonic())
        self._tasks.pop(g).cancel()
        self._monitors.pop(g.id, None)
        self.act(events)

    async def _on_other_probe(self, lifecycle: GroupLifecycle) -> None:
        if self.drainer is not None:
            async with self.drainer.lock:
                self.drainer.dispatcher.on_unnoticed_update(lifecycle)

    def open(self, ready: GroupReady) -> WorkerChannel:
        g, monitor = ready.lifecycle.known, self._monitors[ready.group]
        assert isinstance(g, ExternalWorker)
        place = Place(g.url, host=g.host, local=False, version=f"sglang {monitor.facts.version}")
        polls = partial(monitor.is_alive, ready.lifecycle), partial(monitor.is_replaced_by_proxy, ready.lifecycle)
        pairs = self.pairs if monitor.facts.worker_type == "decode" else None
        epoch = WorkerEpoch(
            ready.lifecycle,
            place,
            monitor.facts,
            monitor.http,
            *polls,
            self._weights_probes.before_resume,
            pairs,
            monitor.ranks,
            monitor.attempt_header,
            monitor.confirm_reports,
        )
        monitor.channel = self._open_channel(epoch)
        if monitor.facts.worker_type:
            self.pairs.add(monitor.channel)
        return monitor.channel

    def end(self, order: KillGroupMessage) -> None:
        """An external worker is never killed. It gets no requests, and is probed again as after a crash."""

    def describe(self, group: ExternalWorker) -> dict[str, Any]:
        monitor, lifecycle = self._monitors.get(group.id), group.lifecycle
        why_out = group.withheld or group.unfit or lifecycle.cause or lifecycle.ending or lifecycle.why_suspect
        report = lifecycle.sibling if lifecycle.is_ready else None
        return {
            "name": group.url,
            "host": group.host,
            "version": "" if monitor is None else f"sglang {monitor.facts.version}",
            "link": "http",
            "cause": why_out or group.weights_report,
            "shadow": None,
            "kv": None,
            "protection": None if report is None else report.protection or None,
            "obeys_seeds": monitor is not None and monitor.facts.obeys_seeds,
        }

    def report_weights(self, metrics: NoMetrics) -> None:
        metrics.conditions("group_weights_differ", {(str(g.id),) for g in self.table.groups.values() if g.difference})

    def facts(self, worker: ExternalWorker) -> ServerFacts:
        """The facts of a worker that has been ready at least once."""
        return self._monitors[worker.id].facts

    def _ready_channels(self) -> list[WorkerChannel]:
        channels = (monitor.channel for monitor in self._monitors.values())
        return [channel for channel in channels if channel is not None and channel.lifecycle.is_ready]

    # ---- one worker ------------------------------------------------------------------------------------------------

    async def _watch(self, g: ExternalWorker) -> None:
        while True:
            http = g.http = g.http.fresh()
            try:
                idle = await http.connect()
            except OSError as error:
                why = f"the worker {await connection_error(http, error)}"
                if g.unreachable_since is None:
                    logger.warning("Not routing to %s: %s", g.url, why)
                role = g.role
                self.table.mark_unreachable(g, why, clock.monotonic())
                if g.role != role:
                    self._compare_weights()
            else:
                g.unreachable_since = None
                try:
                    if (probed := await self._probe(g, http)) is not None:
                        await self._serve(g, probed, http, idle)
                except Exception as error:
                    logger.exception("Monitoring of worker %s failed", g.url)
                    loss = Loss("unfit", f"monitoring failed: {type(error).__name__}: {error}", clock.monotonic())
                    self.act(self.table.ends(g, g.epoch, loss, loss.since))
                finally:
                    idle.close()
                    http.close()
            await asyncio.sleep(PROBE_INTERVAL_S)

    async def _probe(self, g: ExternalWorker, http: WorkerHttp) -> _Probed | None:
        """Probe a worker. Returns None if it cannot serve yet, or is incompatible with the other workers."""
        checks_shutdown, g.needs_shutdown_check = g.needs_shutdown_check, True
        try:
            info = await server_info(http, self._args.model_id, checks_shutdown)
            _, schema = await http.ask("/openapi.json", seconds=PROBE_TIMEOUT_S)
            facts = facts_of(info, schema)
            if g.needs_model_check:
                await check_one_model(http, facts)
            model = await model_info(http, info)
        except NotReadyError as why:
            if isinstance(why, NotAskedError):  # the check may have used up a proxy's rate limit
                g.needs_shutdown_check = False
            if not g.unfit:
                logger.warning("Not routing to %s: the worker %s", g.url, why)
            g.unfit = f"the worker {why}"
            return None
        except OSError:
            return None  # the worker has just gone away
        except UnusableWorkerError as why:
            self._exclude(g, f"the worker {why}")
            return None
        if g.needs_token_check and not await health.generates_tokens(http, facts):
            self._exclude(g, f"the worker responds, but generates no token: {g.lifecycle.cause}")
            return None
        if (own := self.own_model) is not None and not model_names(info) & model_names(own):
            self._exclude(
                g, f"the worker serves {facts.model_path}, but this frontend's groups serve {own['model_path']}"
            )
            return None
        weights = None
        if not first_difference(facts, self._other_ready_workers(g)):
            try:
                weights = await self._weights_probes.at_join(g, http, facts)
            except OSError:
                return None
        if not self._other_ready_workers(g) and (before := self.last_joined) is not None:
            difference = facts.difference(before)
            if difference or facts.model_path != before.model_path:
                logger.warning(
                    "%s serves %s in place of %s. %s", g.url, facts.model_path, before.model_path, difference
                )
                await self.on_other_model(g.named, difference)
        adapters = await self.adapter_sync.probe(g, http, facts)
        await self.on_join(g.named, info)
        if difference := first_difference(facts, self._other_ready_workers(g)):
            self._exclude(g, f"other workers could not resume its responses: {difference}")
            return None
        self.last_joined = facts
        return _Probed(facts, model, adapters, weights)

    def act(self, events: list[Event]) -> None:
        for event in events:
            if isinstance(event, GroupLost) and event.group in self.table.groups:
                self.adapter_sync.on_lost(self.table.groups[event.group])
        if events:
            self._compare_weights(events)
            self.on_change()

    def _on_adapters_changed(self) -> None:
        if self.drainer is not None:
            self.drainer.dispatcher.follow_adapters()

    def _compare_weights(self, events: Sequence[Event] = ()) -> None:
        """Pass on ``events`` after the comparison, so that a worker that joins is known to be outdated in time."""
        changed = self.table.compare_weights()
        for g in changed:
            if g.weights_differ:
                logger.warning("Worker group %d at %s has other weights: %s.", g.id, g.url, g.weights_report)
            elif g.lifecycle.is_ready:
                logger.info("The weights of worker group %d at %s no longer differ from the others'.", g.id, g.url)
        super().act([*events, *(GroupChanged(g.id, g.epoch) for g in changed)])

    def _on_same_model(self, g: ExternalWorker, model: ModelInfo, info: ServerInfo) -> None:
        self.table.observe_weights(g, Sighting.of(model, info), begins_epoch=False)
        self._compare_weights()

    def _on_several_servers(self, g: ExternalWorker) -> None:
        if not g.weights.is_shared:
            logger.warning("%s leads to several servers, so their weights are not compared. Give each a URL.", g.url)
            g.weights.mark_shared()
            self._compare_weights()

    async def _wait_for_other_model(self, g: ExternalWorker, model_watch: ModelWatch) -> Loss:
        loss = await model_watch.wait_for_other_model()
        g.needs_model_check = True
        return loss

    def _other_ready_workers(self, g: ExternalWorker) -> list[tuple[str, ServerFacts]]:
        """The URL and facts of every other ready worker."""
        others = (other for other in self.table.groups.values() if other is not g and other.lifecycle.is_ready)
        return [(other.url, self.facts(other)) for other in others]

    def _suspect(self, g: ExternalWorker, why: str) -> None:
        self.act(self.table.suspect(g, why))

    def _exclude(self, g: ExternalWorker, why: str) -> None:
        if g.unfit != why:
            logger.error("Not routing to %s: %s", g.url, why)
        g.unfit = why
        g.role = "standby"  # it needs an operator, so no request waits for it

    async def _serve(self, g: ExternalWorker, probed: _Probed, http: WorkerHttp, idle: ServerConnection) -> None:
        """Run one epoch of a worker. Returns when the epoch ends."""
        facts, model = probed.facts, probed.model
        on_same_model, on_several_servers = partial(self._on_same_model, g), partial(self._on_several_servers, g)
        model_watch = ModelWatch(http, facts, model, self._args.model_id, on_same_model, on_several_servers)
        monitor = WorkerMonitor(
            self._args, g, facts, http, model_watch, probed.adapters, partial(self._suspect, g), lambda: self.drainer
        )
        self._monitors[g.id] = monitor
        logger.info("worker group %d is the SGLang %s at %s", g.id, facts.version, g.url)
        events = self.table.answers(g, facts, began := clock.monotonic())
        lifecycle = g.lifecycle
        self.adapter_sync.on_joined(g, probed.adapters)
        lifecycle.identity = WeightsIdentity(
            label=model.label(facts.info), probe=probed.weights, files=model.files(facts.info)
        )
        monitor.on_weights_changed = partial(self._weights_probes.on_changed, g)
        monitor.on_changed = lambda: self.act([GroupChanged(g.id, lifecycle.epoch)])
        self._weights_probes.on_joined(g)
        self.table.observe_weights(g, Sighting.of(model, facts.info), begins_epoch=True)
        self.act(events)
        detectors = (
            wait_for_exit(http, idle),
            wait_for_other_server(http, facts),
            self._wait_for_other_model(g, model_watch),
            monitor.poll_until_lost(),
            monitor.poll_readiness(),
            monitor.watch_for_stalls(),
        )
        watches = [asyncio.ensure_future(watch) for watch in detectors]
        subscriptions = self._subscribe_to_kv_events(g, lifecycle)
        try:
            while lifecycle.is_ready:
                done, _ = await asyncio.wait(
                    watches, timeout=EPOCH_CHECK_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED
                )
                for watch in done:
                    loss = monitor.with_onset(watch.result())
                    self.act(self.table.ends(g, lifecycle.epoch, loss, clock.monotonic()))
        finally:
            for task in (*watches, *subscriptions):
                task.cancel()
            monitor.close()
            probed.adapters.close()
        if lifecycle.kill is not None:  # the worker is alive, but was fenced
            await asyncio.sleep(g.backoff.failed(clock.monotonic() - began))
        if monitor.lacks_replica:
            await health.wait_for_replica(http, POLL_TIMEOUT_S)

    def _subscribe_to_kv_events(self, g: ExternalWorker, lifecycle: GroupLifecycle) -> list[asyncio.Task[None]]:
        """Subscribe to the worker's KV events, which correct the routing's estimate of its cached prefixes."""
        monitor, tasks = self._monitors[g.id], []
        for rank, endpoint in enumerate(publishers_of(g.url, monitor.facts.publisher)):
            indexes = [lifecycle.prompts, *([monitor.ranks.prompts[rank]] if monitor.ranks is not None else [])]
            following = follow(endpoint, monitor.facts.publisher["topic"], PublishedPrefixes(indexes))
            tasks.append(asyncio.get_running_loop().create_task(following))
        return tasks


async def _ignore(*_: object) -> None: ...
