"""Tracks which requests the frontend parses exactly as its external workers do, as workers join and leave."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from importlib.metadata import version
from typing import Any

import msgspec
from sglang.srt.arg_groups.arg_utils import namespace_of
from sglang.srt.server_args import ServerArgs

from sglang_kevlar.config.plan import Unparsed
from sglang_kevlar.config.support_matrix import option
from sglang_kevlar.router.external import release, settings
from sglang_kevlar.router.external.probe import ServerInfo
from sglang_kevlar.router.external.table import WorkerAddress
from sglang_kevlar.router.relay import tokenizer_probe
from sglang_kevlar.router.relay.proxy import Relay
from sglang_kevlar.router.relay.route_table import RouteTable
from sglang_kevlar.router.relay.targets import RelayTarget

logger = logging.getLogger(__name__)


class _Worker(msgspec.Struct, frozen=True):
    """How one worker differs from the router."""

    server: WorkerAddress
    info: ServerInfo
    outdated: Unparsed
    #: see `release.mismatch`
    mismatch: str


class WorkerCompatibility:
    """The interface between relay mode and the rest of the frontend."""

    def __init__(self, route_table: RouteTable, relay: Relay, used_settings: Mapping[str, Any]) -> None:
        """``route_table`` is updated with the results of the comparisons. ``used_settings``: the settings that the
        frontend has adopted from its first worker."""
        self._route_table = route_table
        self._at_start = route_table.unread
        self.relay = relay
        self._used_settings = used_settings
        self._release = version("sglang")
        #: by URL, as of each worker's last start
        self._workers: dict[str, _Worker] = {}
        self._mismatch = ""
        #: the application, once it can tokenize
        self._app: Any = None
        #: of the workers' model; None if the frontend cannot load the model's files
        self.vocab_size: int | None = None
        #: for every response that the frontend writes itself
        self.response_headers: list[tuple[bytes, bytes]] = []
        #: applies new settings to the frontend (`reload.reload_settings`); None if it cannot load the model's files
        self.reload: Callable[[Mapping[str, Any]], Awaitable[None]] | None = None
        self._reloading: asyncio.Task[None] | None = None
        #: whether a worker has joined since the last reload began, so that a failed reload is not repeated at once
        self._may_reload = False

    @property
    def unread(self) -> Unparsed:
        """The request types that the frontend cannot parse."""
        return self._route_table.unread

    async def compare(self, app: Any) -> None:
        """Find the request types that the frontend parses differently from the workers, and relay them. Call before
        serving."""
        for server in self.relay.servers.all:
            if await self.compare_with(app, server.server.named):
                break
        self._app = app

    async def joins(self, server: WorkerAddress, info: ServerInfo) -> None:
        """Compare the router with a worker that is about to serve, after its first start or a restart."""
        await self._compare_worker(server, info)
        self._may_reload = True

    async def _compare_worker(self, server: WorkerAddress, info: ServerInfo) -> None:
        outdated = settings.outdated(self._used_settings, info)
        if self._app is not None and not self._reasons(outdated):
            # The same flags may name a tokenizer or a template whose file has changed.
            with suppress(OSError):
                found, _ = await tokenizer_probe.with_server(self.unread, self._app, server)
                outdated = Unparsed(**dict(self._reasons(found).items() - self._reasons(self.unread).items()))
        mismatch = "" if self.unread.all else release.mismatch(self._release, info)
        if mismatch and (unknown := settings.unknown(info, ServerArgs.__struct_fields__)):
            mismatch += f". The router does not know these settings of the workers: {', '.join(unknown)}"
        known = {each.url for each in self.relay.servers.all}
        self._workers = {url: worker for url, worker in self._workers.items() if url in known}
        self._workers[server.url] = _Worker(server, info, outdated, mismatch)

    def follow_workers(self) -> None:
        """Call this when a worker has started or stopped serving."""
        serving = (each.url for each in self.relay.servers.all if each.server.lifecycle.is_ready)
        if not (workers := [self._workers[url] for url in serving if url in self._workers]):
            return
        if self._reloading is not None:
            return  # the affected requests stay relayed, whichever workers come and go
        outdated = settings.outdated_for_any([worker.outdated for worker in workers])
        if outdated != self._route_table.outdated:
            self._route_table.outdated = outdated
            for what, why in self._reasons(outdated).items():
                logger.warning("Requests (%s) for workers with other settings have no failover: %s.", what, why)
        mismatch = next((worker.mismatch for worker in workers if worker.mismatch), "")
        if mismatch != self._mismatch:
            self._mismatch = mismatch
            self.response_headers = [(release.HEADER.encode(), self._release.encode())] if mismatch else []
            if mismatch:
                logger.warning("Responses may differ from the workers' own: %s.", mismatch)
        if self._may_reload and all(self._reasons(worker.outdated) for worker in workers):
            self._reload_if_agreed(workers)

    def _reload_if_agreed(self, workers: list[_Worker]) -> None:
        """Every serving worker differs from the router. If all differ in the same way, a rollout has ended."""
        used = self._used_settings
        values, *others = ({name: each.info[name] for name in settings.changed(used, each.info)} for each in workers)
        if self.reload is None or any(other != values for other in others):
            return
        self._may_reload = False
        if fixed := settings.needs_restart(values, namespace_of(ServerArgs)):
            logger.warning("Restart the router, so that it takes the workers' new %s.", ", ".join(map(option, fixed)))
        else:
            self._reloading = asyncio.create_task(self._reload(self.reload(values), values))

    async def _reload(self, applied: Awaitable[None], values: Mapping[str, Any]) -> None:
        try:
            await applied
            self._used_settings = {**self._used_settings, **values}
            logger.info("The router has taken the workers' new %s.", ", ".join(map(option, values)) or "chat template")
            compared_again: set[str] = set()
            while pending := self._workers.keys() - compared_again:  # workers may join meanwhile
                worker = self._workers[pending.pop()]
                compared_again.add(worker.server.url)
                await self._compare_worker(worker.server, worker.info)
        except Exception as error:
            logger.warning("The router cannot take the workers' new settings, and relays the requests: %s", error)
        self._reloading = None
        self.follow_workers()

    def has_same_settings(self, worker: RelayTarget) -> bool:
        """Whether ``worker`` parses every request as the router does."""
        known = self._workers.get(worker.url)
        return self._reloading is None and known is not None and not self._reasons(known.outdated)

    async def compare_with(self, app: Any, server: WorkerAddress) -> bool:
        """Like `compare`, for one worker. Returns whether the worker has responded."""
        try:
            unread, newer = await tokenizer_probe.with_server(self._at_start, app, server)
        except OSError as error:
            logger.warning("The tokenizer probe of %s failed: %s", server.url, error or type(error).__name__)
            return False
        for what, why in self._reasons(unread).items():
            if why not in self._reasons(self._route_table.unread).values():
                logger.error("Worker %s parses requests differently (%s): %s.", server.url, what, why)
        if self._route_table.only_routes:  # otherwise this launch's own groups parse them as this frontend does
            self._route_table.unread, self._route_table.new_fields = unread, newer
        return True

    @staticmethod
    def _reasons(unread: Unparsed) -> dict[str, str]:
        return {what: why for what, why in msgspec.structs.asdict(unread).items() if why}

    def status(self) -> dict[str, Any]:
        """Which request types are relayed without failover, and how many requests have been."""
        because = self._reasons(self._route_table.unread)
        if self._route_table.new_fields:
            newer = sorted(frozenset().union(*self._route_table.new_fields.values()))
            because["fields"] = f"only the workers know {', '.join(newer)}"
        for why in self._reasons(self._route_table.outdated).values():
            because["settings"] = why
        other_release = {"other_release": self._mismatch} if self._mismatch else {}
        return {"because": because, "requests": self.relay.relayed.total(), **other_release}

    async def close(self) -> None:
        if self._reloading is not None:
            self._reloading.cancel()
        await self.relay.close()
