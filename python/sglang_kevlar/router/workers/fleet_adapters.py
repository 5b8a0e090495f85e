"""Loads or unloads a LoRA adapter on all external workers, and says what the fleet can serve."""

from __future__ import annotations

import asyncio
import logging
import math
import random
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from http import HTTPStatus
from typing import Any, Literal, NamedTuple

import msgspec

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core import clock
from sglang_kevlar.core.adapter_holders import Absence, FleetAdapters, KnownAdapter
from sglang_kevlar.pod_protocol.adapter_report import MAX_REPORT_AGE_S, REPORT_PATH, AdapterChange, AdapterReport
from sglang_kevlar.router.workers.http import WorkerHttp
from sglang_kevlar.router.workers.server_info import ServerFacts
from sglang_kevlar.router.workers.table import ExternalWorker
from sglang_kevlar.router.workers.worker_adapters import WorkerAdapters, get

logger = logging.getLogger(__name__)

#: Requests for an adapter that no worker has make the router ask all workers, but no more often than this.
MIN_SEARCH_INTERVAL_S = 0.1


class WorkerResult(msgspec.Struct, frozen=True, omit_defaults=True):
    #: "pending": the worker is away or has not responded, and catches up by itself
    result: Literal["done", "pending", "failed"]
    error_message: str = ""


_DONE = WorkerResult("done")
_AWAY = WorkerResult("pending", "the worker does not serve now")
_NOT_ASKED = WorkerResult("failed", "it was not asked, and keeps the adapter as it is")


class FleetResult(NamedTuple):
    status: HTTPStatus
    #: empty if the status is 200
    error_message: str
    #: by URL
    workers: Mapping[str, WorkerResult]


class AdapterSync:
    """Owns the `WorkerAdapters` of each worker's last epoch."""

    def __init__(self, args: KevlarArgs, workers: Mapping[int, ExternalWorker], on_change: Callable[[], None]) -> None:
        """``workers``: the current ones. ``on_change``: called when other workers may have an adapter than before."""
        self._args = args
        self._workers = workers
        self._report_change = on_change
        self.fleet = FleetAdapters()
        self._last: dict[ExternalWorker, WorkerAdapters] = {}
        self._search: asyncio.Task[None] | None = None
        self._searched_at = -math.inf
        self._first_survey: asyncio.Future[Any] | None = None
        #: the result of `holders_by_name`; None after a change
        self._holders_by_name: dict[str, list[ExternalWorker]] | None = None

    def _on_change(self) -> None:
        self._holders_by_name = None
        self._report_change()

    # ---- workers come and go -------------------------------------------------------------------------------------

    async def probe(self, worker: ExternalWorker, http: WorkerHttp, facts: ServerFacts) -> WorkerAdapters:
        """Read the adapters of a worker that may join."""
        adapters = WorkerAdapters(self._args, http, facts, self.fleet, self._on_change, self._last.get(worker))
        await adapters.read()
        if adapters.has_lora and adapters.keeps_versions and not self._last:
            # The first worker to join a new router may be one that has missed a change.
            if self._first_survey is None:
                surveys = [self._learn_from(each, facts.served_name) for each in self._workers.values()]
                self._first_survey = asyncio.gather(*surveys)
            await asyncio.shield(self._first_survey)
        return adapters

    async def _learn_from(self, worker: ExternalWorker, model: str) -> None:
        http = worker.http.fresh()
        try:
            with suppress(OSError, msgspec.DecodeError):
                _, body = await get(http, REPORT_PATH)
                report = msgspec.json.decode(body, type=AdapterReport)
                if report.model == model:
                    self.fleet.adopt(report.changes.values())
        finally:
            http.close()

    def on_joined(self, worker: ExternalWorker, adapters: WorkerAdapters) -> None:
        self.on_forgotten(worker)
        self._last[worker] = adapters
        adapters.begin(worker.lifecycle)

    def on_lost(self, worker: ExternalWorker) -> None:
        """Call this before the failover core learns of the loss, so that the worker's requests wait."""
        if (adapters := self._last.get(worker)) is not None:
            self.fleet.await_adapters(adapters.known, clock.monotonic(), math.inf)
            self._holders_by_name = None

    def on_forgotten(self, worker: ExternalWorker) -> None:
        """A controller has --hold-timeout to load the worker's former adapters again."""
        if (adapters := self._last.pop(worker, None)) is not None:
            self._holders_by_name = None
            self.fleet.limit_wait(adapters.known, clock.monotonic() + self._args.hold_timeout)

    def _ready(self) -> dict[ExternalWorker, WorkerAdapters]:
        return {worker: adapters for worker, adapters in self._last.items() if worker.lifecycle.is_ready}

    def _known(self) -> dict[ExternalWorker, dict[str, KnownAdapter]]:
        return {worker: adapters.known for worker, adapters in self._ready().items()}

    def _responsive(self) -> list[WorkerAdapters]:
        return [adapters for worker, adapters in self._ready().items() if not worker.lifecycle.suspicions]

    async def _read_all(self) -> None:
        await asyncio.gather(*(adapters.read() for adapters in self._responsive()))

    # ---- requests ------------------------------------------------------------------------------------------------

    async def look_for(self, names: Iterable[str]) -> None:
        """Ask the workers whose polls are late, and all if none is known to have one of these adapters."""
        oldest = clock.monotonic() - MAX_REPORT_AGE_S
        if late := [each for each in self._responsive() if each.has_report_before(oldest)]:
            await asyncio.gather(*(each.renew_report(oldest) for each in late))
        known = self._known()
        missing = [name for name in names if not self.fleet.holders(name, known)]
        if not missing or not any(each.has_lora for each in self._ready().values()):
            return
        # An unknown name may be no adapter at all, as in Ollama's "qwen3:8b". The workers decide about it.
        if clock.monotonic() < self._searched_at + MIN_SEARCH_INTERVAL_S and all(map(self.is_unknown, missing)):
            return
        if self._search is None:
            self._search = asyncio.ensure_future(self._search_soon())
        await asyncio.shield(self._search)

    async def _search_soon(self) -> None:
        await asyncio.sleep(max(0.0, self._searched_at + MIN_SEARCH_INTERVAL_S - clock.monotonic()))
        self._searched_at = clock.monotonic()
        self._search = None  # a request that arrives from now on needs the next search
        await self._read_all()

    # ---- changes -------------------------------------------------------------------------------------------------

    async def load(self, name: str, path: str, pinned: bool) -> FleetResult:
        """Load an adapter, or replace it. One worker goes first, and the others must get the files that it has got.

        Until it has succeeded, the others serve the adapter's earlier files.
        """
        await self._read_all()
        results: dict[ExternalWorker, WorkerResult] = {}
        is_replacement = bool(self.fleet.holders(name, self._known()))
        had_files = name in self.fleet.changes or any(name in each.known for each in self._last.values())
        for worker in sorted(self._ready(), key=self._rank_as_first):
            change = AdapterChange(name, self._next_version(name), path, pinned)
            results[worker], applied = await self._apply(worker, change)
            if applied is not None:
                self.fleet.adopt([applied])
                return await self._apply_everywhere(applied, had_files, done=worker)
            if is_replacement and results[worker].result == "failed":
                break  # bad files could cost each worker the adapter that it has
        refusal = next((each for each in results.values() if each.result == "failed"), None)
        workers = {each.url: results.get(each, _NOT_ASKED) for each in self._workers.values()}
        if refusal is None:
            return FleetResult(HTTPStatus.SERVICE_UNAVAILABLE, "no worker has responded", workers)
        return FleetResult(HTTPStatus.BAD_REQUEST, refusal.error_message, workers)

    def _rank_as_first(self, worker: ExternalWorker) -> tuple[bool, bool, bool]:
        adapters = self._last[worker]
        return not adapters.has_lora, not adapters.keeps_versions, not worker.lifecycle.serves

    async def unload(self, name: str) -> FleetResult:
        await self._read_all()
        known = self._known()
        is_unknown = self.fleet.absence(name, known.values(), clock.monotonic()) is Absence.UNKNOWN
        if is_unknown and len(known) == len(self._workers):
            return FleetResult(HTTPStatus.BAD_REQUEST, f"no worker has a LoRA adapter named {name!r}", {})
        change = AdapterChange(name, self._next_version(name))
        self.fleet.adopt([change])
        return await self._apply_everywhere(change, had_files=True)

    def _next_version(self, name: str) -> int:
        """The random step keeps two routers whose clocks are behind from choosing the same."""
        return max(time.time_ns() // 1000, self.fleet.version_of(name) + random.randint(1, 1000))

    async def _apply_everywhere(
        self, change: AdapterChange, had_files: bool, done: ExternalWorker | None = None
    ) -> FleetResult:
        """``had_files``: whether a worker that misses the change may serve other files under the name."""
        self._on_change()
        workers = list(self._workers.values())

        async def result_of(worker: ExternalWorker) -> WorkerResult:
            return _DONE if worker is done else (await self._apply(worker, change))[0]

        results = dict(zip((each.url for each in workers), await asyncio.gather(*map(result_of, workers)), strict=True))
        done_count = sum(each == _DONE for each in results.values())
        action = "loaded" if change.path else "unloaded"
        logger.info("The LoRA adapter %r is %s on %d of %d workers.", change.name, action, done_count, len(workers))
        if had_files and 0 < done_count < len(workers):
            await asyncio.sleep(MAX_REPORT_AGE_S)  # until no other router sends requests to those that have missed it
        if failures := [f"{url}: {each.error_message}" for url, each in results.items() if each.result == "failed"]:
            message = f"the adapter is {action} on {done_count} of {len(workers)} workers. {failures[0]}"
            return FleetResult(HTTPStatus.INTERNAL_SERVER_ERROR, message, results)
        if not done_count:
            return FleetResult(HTTPStatus.SERVICE_UNAVAILABLE, "no worker has responded", results)
        return FleetResult(HTTPStatus.OK, "", results)

    async def _apply(self, worker: ExternalWorker, change: AdapterChange) -> tuple[WorkerResult, AdapterChange | None]:
        """Returns the change too, with its digest, if the worker has applied it."""
        adapters = self._last.get(worker)
        if adapters is None or not worker.lifecycle.is_ready:
            return _AWAY, None
        try:
            result = await adapters.apply(change)
        except OSError as error:
            return WorkerResult("pending", f"the worker has not responded: {type(error).__name__} {error}"), None
        return (WorkerResult("failed", result.error) if result.applied is None else _DONE), result.applied

    # ---- reports -------------------------------------------------------------------------------------------------

    def is_unknown(self, name: str) -> bool:
        return self.fleet.absence(name, self._known().values(), clock.monotonic()) is Absence.UNKNOWN

    def holders_by_name(self) -> dict[str, list[ExternalWorker]]:
        """Has every adapter that a worker has, or should have."""
        if self._holders_by_name is None:
            known = self._known()
            names = {name for adapters in known.values() for name, each in adapters.items() if each.is_served}
            names.update(filter(self.fleet.wants, self.fleet.changes))
            self._holders_by_name = {
                name: sorted(self.fleet.holders(name, known), key=lambda worker: worker.id) for name in sorted(names)
            }
        return self._holders_by_name

    def served_path(self, name: str) -> str | None:
        """From which the adapter was loaded; None if no worker would get its requests."""
        holders = self.holders_by_name().get(name)
        return self._last[holders[0]].known[name].path if holders else None

    def status(self) -> dict[str, Any]:
        """For /kevlar/status, by name: the groups that get its requests, and why others have failed to load it."""
        adapters: dict[str, Any] = {
            name: {"groups": [worker.id for worker in holders], "is_for_all": self.fleet.wants(name), "errors": {}}
            for name, holders in self.holders_by_name().items()
        }
        for worker, each in self._ready().items():
            for name in each.failures.keys() & adapters.keys():
                adapters[name]["errors"][str(worker.id)] = each.failures[name][1]
        return {"adapters": adapters} if adapters else {}
