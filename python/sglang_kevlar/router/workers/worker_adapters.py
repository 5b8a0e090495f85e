"""Reads one external worker's LoRA adapters, and gives the worker the fleet's loads and unloads.

Our own servers keep the versions (`pod_protocol.adapter_report`). For an unmodified worker the router keeps them, and
uses SGLang's routes.
"""

from __future__ import annotations

import asyncio
import logging
import math
import re
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import msgspec

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core import clock
from sglang_kevlar.core.adapter_holders import AdapterState, FleetAdapters, KnownAdapter, follow_listing, from_report
from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.pod_protocol.adapter_report import (
    CHANGES_PATH,
    REPORT_PATH,
    AdapterChange,
    AdapterReport,
    ChangeResult,
)
from sglang_kevlar.router.workers.http import WorkerHttp, message_of
from sglang_kevlar.router.workers.model_info import process_of
from sglang_kevlar.router.workers.server_info import ServerFacts

logger = logging.getLogger(__name__)

READ_TIMEOUT_S = 1.0
#: The first and the longest delay before a worker gets the changes again that it has failed to apply.
FIRST_RETRY_S = 1.0
MAX_RETRY_S = 60.0
#: A request on its way to an unmodified worker makes that load the adapter again, so an unload is repeated.
MAX_UNLOAD_TRIES = 3

#: Each card of ``/v1/models`` has the time of the response.
_CREATED = re.compile(rb'"created": ?\d+')


class WorkerRefusedError(Exception):
    """A worker has responded, and has not applied a change."""


class _Card(msgspec.Struct, gc=False):
    id: str
    root: str | None = None
    parent: str | None = None


class _Cards(msgspec.Struct):
    data: list[_Card]


class _ListingParser:
    """Parses a worker's ``/v1/models``, unless only the time differs from the last response."""

    def __init__(self) -> None:
        self._between_times: list[bytes] | None = None
        self._listed: dict[str, str] = {}

    def parse(self, body: bytes) -> dict[str, str]:
        """Returns the adapters' paths by name. Raises msgspec.DecodeError."""
        created = found[0] if (found := _CREATED.search(body)) else b""
        if self._between_times is None or created.join(self._between_times) != body:
            cards = msgspec.json.decode(body, type=_Cards).data
            self._listed = {card.id: card.root or "" for card in cards if card.parent}
            self._between_times = body.split(created) if created else [body]
        return self._listed


class _Outcome(NamedTuple):
    known: dict[str, KnownAdapter]
    #: see `GroupLifecycle.adapters_source`
    source: object
    changes: Sequence[AdapterChange] = ()


class WorkerAdapters:
    """Lasts for one epoch."""

    def __init__(
        self,
        args: KevlarArgs,
        http: WorkerHttp,
        facts: ServerFacts,
        fleet: FleetAdapters,
        on_change: Callable[[], None],
        earlier: WorkerAdapters | None,
    ) -> None:
        """``on_change``: called when the worker's adapters have changed. ``earlier``: that of its previous epoch."""
        self._args = args
        self.http = http
        self.facts = facts
        self._fleet = fleet
        self._on_change = on_change
        #: whether it sends an `AdapterReport`: our current servers do, unless a proxy blocks the route
        self.keeps_versions = facts.is_kevlar
        self._has_reported = False
        self._process = process_of(facts.info)
        is_same_process = earlier is not None and earlier._process == self._process and "startup_time" in facts.info
        #: what is known until `begin`
        self._first = _Outcome(earlier.known if earlier is not None and is_same_process else {}, None)
        self._lifecycle: GroupLifecycle | None = None
        self._reading = asyncio.Lock()
        self._reads_begun = 0
        #: monotonic time at which the last read began; inf if it has failed, because no request should wait for another
        self._read_at = math.inf
        self._listing = _ListingParser()
        self._applying = asyncio.Lock()
        self._closed: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._catch_up: asyncio.Task[None] | None = None
        #: `FleetAdapters.revision` and `known` when the last catch-up began
        self._compared: tuple[int, object] = (0, None)
        self._backoff = Backoff(FIRST_RETRY_S, MAX_RETRY_S)
        self._retry_at = math.inf
        #: by name: the version that the worker has failed to apply, and why
        self.failures: dict[str, tuple[int, str]] = {}

    @property
    def has_lora(self) -> bool:
        return bool(self.facts.info.get("enable_lora"))

    @property
    def known(self) -> dict[str, KnownAdapter]:
        return self._first.known if self._lifecycle is None else self._lifecycle.adapters

    @property
    def _source(self) -> object:
        return None if self._lifecycle is None else self._lifecycle.adapters_source

    def begin(self, lifecycle: GroupLifecycle) -> None:
        """The worker joins. Until now, nothing that it has reported has counted for the fleet."""
        self._lifecycle = lifecycle
        self._note(self._first)
        self._start_catch_up()

    def close(self) -> None:
        self._closed.cancel()
        if self._catch_up is not None:
            self._catch_up.cancel()

    async def poll(self) -> None:
        await self.read()
        self._start_catch_up()

    # ---- what the worker has -------------------------------------------------------------------------------------

    async def read(self) -> None:
        """Update `known`, if the worker responds. Concurrent callers share the first read that begins after them."""
        if not self.has_lora:
            return
        earlier_reads = self._reads_begun
        async with self._reading:
            if self._reads_begun == earlier_reads:
                await self._read()

    def has_report_before(self, moment: float) -> bool:
        """Whether the worker's last report may lack a change that it had applied by ``moment``."""
        return self.keeps_versions and self._read_at < moment

    async def renew_report(self, moment: float) -> None:
        """Read, unless a read has begun since ``moment``."""
        async with self._reading:
            if self.has_report_before(moment):
                await self._read()

    async def _read(self) -> None:
        self._reads_begun += 1
        began_at = clock.monotonic()
        try:
            await (self._read_report() if self.keeps_versions else self._read_listing())
        except (OSError, msgspec.DecodeError):
            self._read_at = math.inf
        else:
            self._read_at = began_at

    async def _read_report(self) -> None:
        status, body = await get(self.http, f"{REPORT_PATH}?known={self._source or ''}")
        if status in (403, 404) and not self._has_reported:  # later, it would be a proxy's while the worker is down
            self.keeps_versions = False
            await self._read_listing()
        elif status == 200:
            report = msgspec.json.decode(body, type=AdapterReport)
            self._has_reported = True
            self._note(_Outcome(from_report(report), report.revision, [*report.changes.values()]))

    async def _read_listing(self) -> None:
        _, body = await get(self.http, "/v1/models")
        listed = self._listing.parse(body)
        if listed is self._source or listed == self._source:
            return
        info = self.facts.info
        limit = info.get("max_host_loras") or info.get("max_loaded_loras")  # its name before 1.0.2
        known = follow_listing(self.known, listed, limit if isinstance(limit, int) else None)
        if self._newly_unloaded(known) and await self._has_restarted():
            known = follow_listing({}, listed, None)
        self._fleet.yield_to(known)
        self._note(_Outcome(known, listed))

    async def _has_restarted(self) -> bool:
        """Behind a proxy, a quick restart ends no epoch. Raises OSError."""
        status, info = await self.http.ask("/server_info", "/get_server_info", seconds=READ_TIMEOUT_S)
        if status != 200 or not isinstance(info, dict):
            return False
        earlier = self._process
        self._process = process_of(info)
        return self._process != earlier

    def _newly_unloaded(self, known: dict[str, KnownAdapter]) -> list[str]:
        served = (name for name, each in self.known.items() if each.is_served)
        return [name for name in served if name in known and known[name].state is AdapterState.UNLOADED]

    def _note(self, outcome: _Outcome) -> None:
        if self._lifecycle is None:
            self._first = outcome
            return
        now = clock.monotonic()
        if lost := {name: each for name, each in self.known.items() if name not in outcome.known}:
            self._fleet.await_adapters(lost, now, self._args.hold_timeout)
        self._fleet.limit_wait(self._newly_unloaded(outcome.known), now)
        self._fleet.adopt(outcome.changes)
        self._lifecycle.adapters = outcome.known
        self._lifecycle.adapters_source = outcome.source
        self._on_change()

    # ---- changes -------------------------------------------------------------------------------------------------

    def _start_catch_up(self) -> None:
        revision, known = self._compared
        has_news = revision != self._fleet.revision or known is not self.known
        is_due = has_news or clock.monotonic() >= self._retry_at
        is_running = self._catch_up is not None and not self._catch_up.done()
        if self.has_lora and self._fleet.changes and is_due and not is_running:
            self._compared = self._fleet.revision, self.known
            self._catch_up = asyncio.ensure_future(self._apply_lacking())

    async def _apply_lacking(self) -> None:
        """Unloads go first, and together, because most of them concern adapters that the worker never had."""
        lacking = self._fleet.lacked_by(self.known)
        self.failures = {each.name: self.failures[each.name] for each in lacking if self._has_failed(each)}
        if is_retry := clock.monotonic() >= self._retry_at:
            self._retry_at = math.inf
        due = [each for each in lacking if is_retry or not self._has_failed(each)]
        unloads = [each for each in due if not each.path]
        for batch in [unloads, *([each] for each in due if each.path)]:
            changes = [each for each in batch if self._fleet.changes.get(each.name) is each]
            try:
                results = await self._apply(changes)
            except OSError as error:
                results = [ChangeResult(error=f"{type(error).__name__} {error}")] * len(changes)
            self._note_results(changes, results)
        if due:
            await self.read()
        if not self.failures:
            self._backoff = Backoff(FIRST_RETRY_S, MAX_RETRY_S)
        elif self._retry_at == math.inf:
            self._retry_at = clock.monotonic() + self._backoff.failed(0.0)

    def _has_failed(self, change: AdapterChange) -> bool:
        return change.name in self.failures and self.failures[change.name][0] == change.version

    def _note_results(self, changes: Sequence[AdapterChange], results: Sequence[ChangeResult]) -> None:
        new_failures = []
        for change, result in zip(changes, results, strict=True):
            if result.applied is not None:
                self.failures.pop(change.name, None)
                continue
            if not self._has_failed(change):
                new_failures.append((change.name, result.error))
            self.failures[change.name] = change.version, result.error
        if new_failures:
            said = "%s gets no requests for the LoRA adapter %r until it has applied its last change: %s"
            logger.warning(said, self.http.url, *new_failures[0])

    async def apply(self, change: AdapterChange) -> ChangeResult:
        """Give the worker a new change. Raises OSError if it is unknown whether the worker has applied it."""
        if not self.has_lora:
            return ChangeResult(error="the worker runs without --enable-lora")
        applying = asyncio.ensure_future(self._apply([change]))
        try:
            await asyncio.wait([applying, self._closed], return_when=asyncio.FIRST_COMPLETED)
            if not applying.done():
                raise ConnectionError("the worker was lost")
        finally:
            applying.cancel()
        [result] = applying.result()
        await self.read()
        if result.applied is not None and result.applied.version != change.version:
            return ChangeResult(error="a later call has changed the adapter")
        return result

    async def _apply(self, changes: Sequence[AdapterChange]) -> list[ChangeResult]:
        if not changes:
            return []
        async with asyncio.timeout(self._args.control_timeout):
            if not self.keeps_versions:
                async with self._applying:
                    return [await self._apply_by_sglang(change) for change in changes]
            try:
                results = msgspec.convert(await self._call(CHANGES_PATH, changes), list[ChangeResult])
            except (WorkerRefusedError, msgspec.ValidationError) as error:
                return [ChangeResult(error=str(error))] * len(changes)
            return results if len(results) == len(changes) else [ChangeResult(error="malformed reply")] * len(changes)

    async def _apply_by_sglang(self, change: AdapterChange) -> ChangeResult:
        name = change.name
        if name in self.known and self.known[name].version >= change.version:
            return ChangeResult(change)
        try:
            await self._unload_by_sglang(name)
            if change.path:
                load = {"lora_name": name, "lora_path": change.path, "pinned": change.pinned}
                await self._call("/load_lora_adapter", load)
        except WorkerRefusedError as error:
            return ChangeResult(error=str(error))
        state = AdapterState.LISTED if change.path else AdapterState.UNLOADED
        await self._set(name, KnownAdapter(state, change.path, change.version))
        return ChangeResult(change)

    async def _unload_by_sglang(self, name: str) -> None:
        """Raises WorkerRefusedError. SGLang refuses to unload an adapter that it has evicted."""
        if name not in self.known:
            return
        await self._set(name, KnownAdapter(AdapterState.MISSING))
        for _ in range(MAX_UNLOAD_TRIES):
            await self.read()
            if name not in self.known or self.known[name].state is not AdapterState.LISTED:
                return
            await self._set(name, KnownAdapter(AdapterState.MISSING))
            await self._call("/unload_lora_adapter", {"lora_name": name})
        raise WorkerRefusedError("requests of other clients make the worker load the adapter again")

    async def _set(self, name: str, adapter: KnownAdapter) -> None:
        """Waits for a read in progress, which may show an earlier state."""
        async with self._reading:
            assert self._lifecycle is not None
            self._lifecycle.adapters[name] = adapter
            self._lifecycle.adapters_source = None
        self._on_change()

    async def _call(self, path: str, body: Any) -> Any:
        """Call an admin route. Raises WorkerRefusedError, OSError."""
        status, content = await self.http.ask(path, body=body)
        if status in (401, 403):
            raise WorkerRefusedError(f"status {status}: give the router the worker's admin key, --worker-admin-api-key")
        if status != 200:
            reason = content.get("error_message") if isinstance(content, dict) else None
            raise WorkerRefusedError(str(reason or message_of(content, status)))
        return content


async def get(http: WorkerHttp, path: str) -> tuple[int, bytes]:
    """Returns the status and the unparsed body. Raises OSError."""
    async with asyncio.timeout(READ_TIMEOUT_S), http.stream(path, may_use_reserve=True) as (status, connection):
        return status, await connection.read()
