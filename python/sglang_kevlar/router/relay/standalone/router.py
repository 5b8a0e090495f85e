"""The failover core of a router without SGLang, with external workers as its only groups."""

from __future__ import annotations

import asyncio
import uuid
from typing import Any

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core import clock
from sglang_kevlar.core.failover import Failover
from sglang_kevlar.core.group_lifecycle import DrainOwner
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.groups import WorkerGroups
from sglang_kevlar.core.journal import Journal
from sglang_kevlar.core.membership import Event
from sglang_kevlar.core.ticks import until_next
from sglang_kevlar.http_common.group_admin import GroupAdmin
from sglang_kevlar.integrity.service import IntegrityService
from sglang_kevlar.integrity.wrong_answers import mark_group
from sglang_kevlar.observability.events import FailoverEvents
from sglang_kevlar.observability.history import History
from sglang_kevlar.observability.latency import RollingLatency
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.observability.stall_reports import StallReports
from sglang_kevlar.router.relay.request import RelayedRequest
from sglang_kevlar.router.relay.service import Relay
from sglang_kevlar.router.relay.standalone.client_metrics import ClientMetrics
from sglang_kevlar.router.workers.discovery.failover_registry import FailoverWorkerRegistry
from sglang_kevlar.router.workers.known_answers import follow_audits
from sglang_kevlar.router.workers.source import ExternalWorkers
from sglang_kevlar.router.workers.table import addresses_from_flags
from sglang_kevlar.router.workers.worker_channel import WorkerChannel

#: how often the workers' gauges and the dashboard's timeline are updated; a change of membership shows at once
OBSERVE_INTERVAL_S = 1.0


class _RelayFailover(Failover[RelayedRequest]):
    """Relayed attempts write to their clients themselves, so no channel has messages."""

    async def handle_message(self, channel: Channel, message: Any) -> None:
        raise AssertionError(f"unexpected message {message!r}")


class _NoEngine:
    """The core's `Clients`. There is no tokenizer manager to tell, and no weights or KV to manage."""

    def finish_aborted(self, abort: Any) -> None: ...

    def forget_output(self, rid: str) -> None: ...

    async def prepare_group(self, channel: Channel) -> None: ...

    def group_lost(self, group: int, epoch: int) -> None: ...

    async def discard_kv(self) -> str:
        return "a router has no KV"


class StandaloneRouter:
    """It is also the `AdminApi` of its HTTP application. Construct it on the event loop."""

    def __init__(self, args: KevlarArgs, api_key: str | None, metrics: NoMetrics, why_relayed: str) -> None:
        """``api_key``: --api-key. ``why_relayed``: why there is no token mode, for the status."""
        self._metrics, self._why_relayed = metrics, why_relayed
        self.workers = ExternalWorkers(args, 0, addresses_from_flags(args, api_key), self._on_membership)
        groups, events = WorkerGroups([self.workers]), FailoverEvents(metrics)
        journal = Journal(args, uuid.uuid4().hex[:8])
        self.failover = failover = _RelayFailover(args, journal, groups, _NoEngine(), events, metrics)
        self.workers.drainer = failover.drainer
        stalls = StallReports(RollingLatency(), failover.groups.router)
        failover.hooks.append(stalls)
        self.client_metrics = ClientMetrics(stalls.latency)
        self.relay = Relay(args, failover, self.workers, events, stalls, metrics)
        self.registry = FailoverWorkerRegistry(failover, self.workers, None, api_key)
        self._admin = GroupAdmin(failover, events, stalls.record)
        self._history = History(stalls.latency, groups.states)
        self.integrity = IntegrityService(metrics)
        follow_audits(self.integrity, failover, args, self, self._mark_requests)
        self.is_draining = False

    def _on_membership(self, event: Event) -> None:
        self.failover.on_event(event)
        self._history.look()

    async def run(self) -> None:
        """Monitor the workers and fail over, until cancelled."""
        self.workers.start()
        self.failover.spawn(self._observe())
        try:
            await self.failover.run()
        finally:
            self.failover.close()
            self.workers.close()

    async def _observe(self) -> None:
        while True:
            self._history.look()
            workers = self.workers.table.groups
            self._metrics.keep(workers)
            self._metrics.hosts(self.workers.snapshot())
            self.workers.report_weights(self._metrics)
            self._metrics.requests({group: self.relay.load(worker) for group, worker in workers.items()})
            if (facts := self.workers.last_joined) is not None:
                self._metrics.frontend_queue(facts.served_name, self.relay.held)
            await asyncio.sleep(until_next(clock.monotonic(), OBSERVE_INTERVAL_S))

    # ---- `AdminApi` ----------------------------------------------------------------------------------------------

    is_pause = False

    def serves(self) -> bool:
        return self.failover.groups.router.any_serves()

    def kevlar_status(self) -> dict[str, Any]:
        status = self._admin.status()
        for group in status["groups"]:
            if isinstance(channel := self.failover.groups.channels.get(group["id"]), WorkerChannel):
                group["queued"] = sum(load.num_waiting_reqs for load in channel.loads)
                group["weight_version"] = channel.lifecycle.identity.label or None
        status |= self.workers.adapter_sync.status()
        return status | self.integrity.status() | self.relay.modes.status("relay", {"all": self._why_relayed})

    def kevlar_history(self, instance: str | None, after: int) -> dict[str, Any]:
        return self._history.json(instance, after)

    async def _mark_requests(self, group: int, since: float, first_block: int | None, warning: str) -> list[str]:
        """See `wrong_answers.NameRequests`. A router keeps no list of past requests."""
        mark_group(self.failover, group, warning)
        return []

    async def drain_group(self, group: int, grace: float, owner: DrainOwner = "operator") -> None:
        self._admin.drain(group, grace, owner)

    async def undrain_group(self, group: int, owner: DrainOwner = "operator") -> None:
        self._admin.drain(group, None, owner)

    async def restart_group(self, group: int) -> None:
        self._admin.restart(group, self._admin.epoch_to_restart(group))
