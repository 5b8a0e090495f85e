"""Plain servers come and go while a router runs: by calls (`router.discovery.routes`), and with the pods of a
cluster."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import TYPE_CHECKING, Protocol

import msgspec

from sglang_kevlar.config.files import write_whole
from sglang_kevlar.core.group_lifecycle import REMOVED
from sglang_kevlar.router.external.table import ExternalWorker, ExternalWorkerTable, WorkerAddress

if TYPE_CHECKING:
    from sglang_kevlar.router.external.server_info import ServerFacts

logger = logging.getLogger(__name__)


class WorkerSource(Protocol):
    """Monitors the workers of a registry. A protocol, because `external.source.ExternalWorkers` needs SGLang."""

    @property
    def table(self) -> ExternalWorkerTable: ...

    def start(self) -> None:
        """Start monitoring the workers in `table`."""

    def close(self) -> None:
        """Stop monitoring."""

    def add(self, named: WorkerAddress, /) -> None:
        """Add a worker to `table` and monitor it. Raises TooManyWorkersError."""

    def forget(self, worker: ExternalWorker, /) -> None:
        """Stop monitoring a worker and remove it from `table`."""

    def facts(self, worker: ExternalWorker, /) -> ServerFacts:
        """The settings and capabilities of a worker that has been ready at least once."""


class WorkerRegistry:
    #: name of their model for clients, as far as it is known
    model = "unknown"

    def __init__(self, plain: WorkerSource, file: str, key: str | None) -> None:
        """``file``: where the next frontend finds who serves. ``key``: what clients send, and servers get that came
        without a key of their own."""
        self.plain, self.key = plain, key
        self._file = file

    def staying(self) -> Iterable[ExternalWorker]:
        """All but those that leave."""
        return (g for g in self.plain.table.groups.values() if g.withheld != REMOVED)

    def come(self, named: WorkerAddress) -> None:
        """A server has come, or one that was about to leave stays. Raises TooManyWorkersError."""
        known = next((each for each in self.plain.table.groups.values() if each.url == named.url), None)
        if known is None:
            self.plain.add(named)
            logger.info("%s was added", named.url)
        elif known.withheld == REMOVED:
            known.named = named
            self.withhold(known, "")
        elif named.key != self.key:
            known.named = named  # it was given a key of its own
        else:
            return
        self._save()

    def leave(self, server: ExternalWorker) -> None:
        logger.info("%s was removed", server.url)
        self.withhold(server, REMOVED)
        self._save()
        self.empty(server)

    def withhold(self, server: ExternalWorker, why: str) -> None:
        """Give it no new requests while ``why`` is not empty."""
        server.withheld = why
        self.route()

    def _save(self) -> None:
        write_whole(self._file, msgspec.json.encode([server.named for server in self.staying()]))

    # ---- what a frontend does, which has requests ----------------------------------------------------------------

    def load(self, server: ExternalWorker) -> int:
        """How many requests it has from here."""
        return 0

    def route(self) -> None:
        """Decide anew which servers get requests."""

    def empty(self, server: ExternalWorker) -> None:
        """Move its requests away, and forget it then."""
        self.plain.forget(server)
