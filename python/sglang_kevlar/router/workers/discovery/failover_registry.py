"""The worker registry of a router that serves requests."""

from __future__ import annotations

import asyncio
from typing import Any

from sglang_kevlar.core.drain import RETRY_INTERVAL_S
from sglang_kevlar.core.failover import Failover
from sglang_kevlar.core.group_lifecycle import REMOVED
from sglang_kevlar.router.workers.discovery.registry import WorkerRegistry
from sglang_kevlar.router.workers.source import ExternalWorkers
from sglang_kevlar.router.workers.table import ExternalWorker


class FailoverWorkerRegistry(WorkerRegistry):
    """Migrates the requests of removed workers to the remaining ones."""

    def __init__(self, failover: Failover[Any], workers: ExternalWorkers, file: str | None, key: str | None) -> None:
        super().__init__(workers, file, key)
        self._failover = failover

    def load(self, worker: ExternalWorker) -> int:
        return self._failover.groups.router.requests_on(worker.id)

    def route(self) -> None:
        self._failover.route()

    def empty(self, worker: ExternalWorker) -> None:
        self._failover.spawn(self._drain(worker))

    async def _drain(self, worker: ExternalWorker) -> None:
        """Drain a removed worker. Requests that cannot be migrated finish on it."""
        drainer = self._failover.drainer
        while self.source.table.groups.get(worker.id) is worker and worker.withheld == REMOVED:
            if not await drainer.migrate_away(worker.id) and not drainer.needs_group(worker.lifecycle):
                self.source.forget(worker)
                return
            await asyncio.sleep(RETRY_INTERVAL_S)
