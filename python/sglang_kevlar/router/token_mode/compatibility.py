"""Tracks which requests the frontend parses exactly as its external workers do, as workers join and leave."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from importlib.metadata import version
from typing import Any

import msgspec
from sglang.srt.arg_groups.arg_utils import namespace_of
from sglang.srt.server_args import ServerArgs

from sglang_kevlar.config.plan import Unparsed
from sglang_kevlar.config.support_matrix import option
from sglang_kevlar.router.relay.mode_report import Mode, ModeReport
from sglang_kevlar.router.token_mode import tokenizer_probe
from sglang_kevlar.router.token_mode.mode_rules import ModeRules
from sglang_kevlar.router.workers import release, settings
from sglang_kevlar.router.workers.probe import ServerInfo
from sglang_kevlar.router.workers.server_info import ServerFacts, facts_of
from sglang_kevlar.router.workers.table import ExternalWorker, WorkerAddress

logger = logging.getLogger(__name__)


class _Worker(msgspec.Struct, frozen=True):
    """How one worker differs from the router."""

    server: WorkerAddress
    info: ServerInfo
    outdated: Unparsed
    #: see `release.mismatch`
    mismatch: str


class WorkerCompatibility:
    def __init__(
        self,
        rules: ModeRules,
        known: Mapping[int, ExternalWorker],
        used_settings: Mapping[str, Any],
        only_routes: bool,
    ) -> None:
        """
        Args:
            rules: is updated with the results of the comparisons.
            known: the current workers.
            used_settings: the settings that the frontend has adopted from its first worker.
            only_routes: whether all worker groups are external workers.
        """
        self.rules = rules
        self._at_start = rules.unread
        self._known = known
        self._only_routes = only_routes
        self._used_settings = used_settings
        self._release = version("sglang")
        #: by URL, as of each worker's last start
        self._workers: dict[str, _Worker] = {}
        self._mismatch = ""
        #: of a serving worker that runs another release; None if there is none
        self.other_release_facts: ServerFacts | None = None
        #: the application, once it can tokenize
        self._app: Any = None
        #: of the workers' model; None if the frontend cannot load the model's files
        self.vocab_size: int | None = None
        self.architectures: Sequence[str] = ()
        self.sampling_defaults: Mapping[str, Any] = {}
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
        return self.rules.unread

    async def compare(self, app: Any) -> None:
        """Find the request types that the frontend parses differently from the workers, and relay them. Call before
        serving."""
        for worker in list(self._known.values()):
            if await self.compare_with(app, worker.named):
                break
        self._app = app

    async def joins(self, server: WorkerAddress, info: ServerInfo) -> None:
        """Compare the router with a worker that is about to serve, after its first start or a restart."""
        await self._compare_worker(server, info)
        self._may_reload = True

    async def _compare_worker(self, server: WorkerAddress, info: ServerInfo) -> None:
        outdated = settings.outdated(self._used_settings, info)
        if settings.has_greedy_default(info, self.architectures):
            outdated = Unparsed(all="a worker's --speculative-algorithm DFLY makes greedy decoding its default")
        if self._app is not None and not self._reasons(outdated):
            # The same flags may name a tokenizer or a template whose file has changed.
            with suppress(OSError):
                found, _ = await tokenizer_probe.with_server(self.unread, self._app, server)
                outdated = Unparsed(**dict(self._reasons(found).items() - self._reasons(self.unread).items()))
        mismatch = "" if self.unread.all else release.mismatch(self._release, info)
        if mismatch and (unknown := settings.unknown(info, ServerArgs.__struct_fields__)):
            mismatch += f". The router does not know these settings of the workers: {', '.join(unknown)}"
        known = {each.url for each in self._known.values()}
        self._workers = {url: worker for url, worker in self._workers.items() if url in known}
        self._workers[server.url] = _Worker(server, info, outdated, mismatch)

    def follow_workers(self) -> None:
        """Call this when a worker has started or stopped serving."""
        serving = (each.url for each in self._known.values() if each.lifecycle.is_ready)
        if not (workers := [self._workers[url] for url in serving if url in self._workers]):
            return
        if self._reloading is not None:
            return  # the affected requests stay relayed, whichever workers come and go
        outdated = settings.outdated_for_any([worker.outdated for worker in workers])
        if outdated != self.rules.outdated:
            self.rules.outdated = outdated
            for what, why in self._reasons(outdated).items():
                logger.warning("Requests (%s) for workers with other settings use relay mode: %s.", what, why)
        other = next((worker for worker in workers if worker.mismatch), None)
        mismatch, self.other_release_facts = ("", None) if other is None else (other.mismatch, facts_of(other.info))
        self.rules.is_other_release = other is not None
        if mismatch != self._mismatch:
            self._mismatch = mismatch
            self.response_headers = [(release.HEADER.encode(), self._release.encode())] if mismatch else []
            if mismatch:
                which = "Streams that relay mode cannot resume reliably" if self.rules.prefers_relay else "Requests"
                logger.warning("%s use token mode, and may differ from the workers' own: %s.", which, mismatch)
        if self._may_reload and all(self._reasons(worker.outdated) for worker in workers):
            self._reload_if_agreed(workers)

    def _reload_if_agreed(self, workers: list[_Worker]) -> None:
        """Every serving worker differs from the router. If all differ in the same way, a rollout has ended."""
        used = self._used_settings
        values, *others = (
            {name: settings.value_of(each.info, name) for name in settings.changed(used, each.info)} for each in workers
        )
        is_futile = any(settings.has_greedy_default(each.info, self.architectures) for each in workers)
        if self.reload is None or is_futile or any(other != values for other in others):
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
                current = (each.named for each in self._known.values() if each.url == worker.server.url)
                await self._compare_worker(next(current, worker.server), worker.info)  # its key may have changed
        except TimeoutError:
            logger.warning("The router takes the workers' new settings once the responses that use the old ones end.")
            self._may_reload = True
        except Exception as error:
            logger.warning("The router cannot take the workers' new settings, and relays the requests: %s", error)
        self._reloading = None
        self.follow_workers()

    def has_same_settings(self, url: str) -> bool:
        """Whether this worker parses every request as the router does."""
        known = self._workers.get(url)
        return self._reloading is None and known is not None and not self._reasons(known.outdated)

    async def compare_with(self, app: Any, server: WorkerAddress) -> bool:
        """Like `compare`, for one worker. Returns whether the worker has responded."""
        try:
            unread, newer = await tokenizer_probe.with_server(self._at_start, app, server)
        except OSError as error:
            logger.warning("The tokenizer probe of %s failed: %s", server.url, str(error) or type(error).__name__)
            return False
        for what, why in self._reasons(unread).items():
            if why not in self._reasons(self.rules.unread).values():
                logger.error("Worker %s parses requests differently (%s): %s.", server.url, what, why)
        if self._only_routes:  # otherwise this launch's own groups parse them as this frontend does
            self.rules.unread, self.rules.new_fields = unread, newer
        return True

    @staticmethod
    def _reasons(unread: Unparsed) -> dict[str, str]:
        return {what: why for what, why in msgspec.structs.asdict(unread).items() if why}

    def relay_reasons(self) -> dict[str, str]:
        """Which request types are relayed because the router cannot parse them, and why."""
        because = self._reasons(self.rules.unread)
        if self.rules.new_fields:
            newer = sorted(frozenset().union(*self.rules.new_fields.values()))
            because["fields"] = f"only the workers know {', '.join(newer)}"
        for why in self._reasons(self.rules.outdated).values():
            because["settings"] = why
        return because

    def status(self, modes: ModeReport) -> dict[str, Any]:
        """A router's part of /kevlar/status."""
        default: Mode = "relay" if self.rules.unread.all or self.rules.prefers_relay else "token"
        return modes.status(default, self.relay_reasons(), self._mismatch)

    def close(self) -> None:
        if self._reloading is not None:
            self._reloading.cancel()
