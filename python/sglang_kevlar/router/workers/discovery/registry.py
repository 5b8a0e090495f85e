"""The registry of external workers, which join and leave a running router.

Changes come from the ``/workers`` routes (`routes`) and from Kubernetes (`pod_workers`). This module
must stay importable without SGLang and torch.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from sglang_kevlar.config.files import write_atomically
from sglang_kevlar.core.group_lifecycle import REMOVED
from sglang_kevlar.router.workers.source import ExternalWorkers
from sglang_kevlar.router.workers.table import ExternalWorker, WorkerAddress

logger = logging.getLogger(__name__)


class WorkerRegistry:
    def __init__(self, source: ExternalWorkers, file: str | None, key: str | None) -> None:
        """``source``: monitors the workers. ``file``: where the worker list is saved for the next frontend, if there
        may be one. ``key``: the API key that clients send, which is also used for workers that were added without their
        own."""
        self.source, self.key = source, key
        self._file = file

    @property
    def model(self) -> str:
        """The served model name, once a worker has reported it."""
        return "unknown" if self.source.last_joined is None else self.source.last_joined.served_name

    def active_workers(self) -> Iterable[ExternalWorker]:
        """All workers except those that are being removed."""
        return (g for g in self.source.table.groups.values() if g.withheld != REMOVED)

    def register(self, named: WorkerAddress) -> None:
        """Add a worker, cancel its pending removal, or update its API key or its pod. Raises TooManyWorkersError.

        Without a key, a registered worker keeps its own, and any other gets `key`.
        """
        known = next((each for each in self.source.table.groups.values() if each.url == named.url), None)
        if known is None:
            self.source.add(replace(named, key=named.key or self.key))
            logger.info("%s was added", named.url)
        elif known.withheld == REMOVED:
            self.source.update(known, replace(named, key=named.key or self.key))
            self.withhold(known, "")
        else:
            # An operator who posts the URL of a pod does not take it out of service discovery.
            self.source.update(known, replace(named if named.pod else known.named, key=named.key or known.named.key))
        self._save()

    def leave(self, worker: ExternalWorker) -> None:
        logger.info("%s was removed", worker.url)
        self.withhold(worker, REMOVED)
        self._save()
        self.empty(worker)

    def withhold(self, worker: ExternalWorker, why: str) -> None:
        """Route no new requests to the worker while ``why`` is not empty."""
        worker.withheld = why
        self.route()

    def _save(self) -> None:
        if self._file is not None:
            write_atomically(self._file, msgspec.json.encode([worker.named for worker in self.active_workers()]))

    # ---- overridden by a frontend that serves requests -------------------------------------------------------------

    def load(self, worker: ExternalWorker) -> int:
        """The number of this frontend's requests in flight on the worker."""
        return 0

    def route(self) -> None:
        """Recompute which workers may receive requests."""

    def empty(self, worker: ExternalWorker) -> None:
        """Drain the worker, then forget it."""
        self.source.forget(worker)
