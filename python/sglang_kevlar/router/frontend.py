"""External workers (unmodified SGLang servers; --worker-urls, /workers) as worker groups of this frontend."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping
from typing import Any

from sglang.srt.managers.tokenizer_manager import TokenizerManager
from sglang.srt.parser.reasoning_parser import ReasoningParser
from sglang.srt.runtime_context import get_serving

from sglang_kevlar.config.files import read_json
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.dispatcher import RETRY_AFTER, Dispatcher
from sglang_kevlar.core.drain import RETRY
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.core.group_lifecycle import REMOVED
from sglang_kevlar.core.journal import Entry
from sglang_kevlar.core.membership import Event
from sglang_kevlar.router.discovery.registry import WorkerRegistry
from sglang_kevlar.router.external.client_request import ClientRequest
from sglang_kevlar.router.external.model import Model
from sglang_kevlar.router.external.source import ExternalWorkers
from sglang_kevlar.router.external.table import ExternalWorker, WorkerAddress, addresses_from_flags
from sglang_kevlar.router.relay.compatibility import WorkerCompatibility
from sglang_kevlar.router.relay.targets import RelayTargets
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.in_flight import SglangRequest


def source_of(
    args: KevlarArgs,
    paths: Paths,
    server_args: Any,
    on_event: Callable[[Event], None],
    model: Callable[[], Model],
    client_request: Callable[[str], ClientRequest],
) -> ExternalWorkers:
    """The workers that a previous frontend has saved in the run directory, or else those from the flags."""
    if os.path.exists(paths.servers):
        addresses = read_json(paths.servers, list[WorkerAddress])
    else:
        addresses = addresses_from_flags(args, server_args.api_key)
    workers = ExternalWorkers(args, args.worker_groups, addresses, on_event, model, client_request)
    if not args.only_routes:
        workers.own_model = {"model_path": server_args.model_path, "served_model_name": server_args.served_model_name}
    return workers


def client_request_of(wire_rid: str, dispatcher: Dispatcher[SglangRequest], states: Mapping[str, Any]) -> ClientRequest:
    """The client's request behind an attempt. ``states``: SGLang's ``rid_to_state``."""
    entry = dispatcher.journal.running(wire_rid)
    if entry is None or (state := states.get(entry.rid)) is None:
        return ClientRequest()
    request = dispatcher.in_flight[entry.rid]
    is_named = request.call is not None and entry.rid in request.call.names
    headers = () if request.outcome is None else request.outcome.headers
    return ClientRequest(state.obj, entry.rid if is_named else None, headers)


async def take_over(
    failover: SglangFailover, compatibility: WorkerCompatibility, app: Any, server: WorkerAddress, differs: str
) -> None:
    """Handle a worker that joins after all others are gone.

    ``differs``: why the worker cannot resume their responses; empty if it can. A waiting request fails if its response
    has begun and cannot be resumed, or if the new worker would parse it differently.
    """
    groups = failover.groups
    known = compatibility.unread
    await compatibility.compare_with(app, server)

    def is_lost(entry: Entry) -> bool:
        channel = None if entry.attempt is None else groups.channels.get(entry.attempt.group)
        waits = channel is None or channel.lifecycle.is_over
        return waits and (compatibility.unread != known or bool(differs and entry.delivered))

    why = f"its workers are gone, and their replacement {server.url} cannot resume it"
    failure = Failure(503, f"{why}: {differs}" if differs else why, "weights", RETRY_AFTER)
    await failover.refuse_running(is_lost, failure)


class FrontendWorkerRegistry(WorkerRegistry):
    """Migrates the requests of removed workers to the remaining ones."""

    def __init__(
        self,
        failover: SglangFailover,
        plain: ExternalWorkers,
        relayed: RelayTargets,
        file: str,
        key: str | None,
        model: str,
    ) -> None:
        """``relayed`` counts the requests that bypass ``failover``. See `WorkerRegistry` for the others."""
        super().__init__(plain, file, key)
        self.model = model
        self._failover, self._relayed = failover, relayed

    def load(self, server: ExternalWorker) -> int:
        journaled = self._failover.groups.router.groups.get(server.id)
        return (0 if journaled is None else journaled.requests) + self._relayed.running(server)

    def route(self) -> None:
        self._failover.route()

    def empty(self, server: ExternalWorker) -> None:
        self._failover.spawn(self._drain(server))

    async def _drain(self, server: ExternalWorker) -> None:
        """Drain a removed worker. Requests that cannot be migrated finish on it."""
        while self.plain.table.groups.get(server.id) is server and server.withheld == REMOVED:
            if not await self._failover.drainer.migrate_away(server.id) and not self._relayed.running(server):
                self.plain.forget(server)
                return
            await asyncio.sleep(RETRY)


def model_of(manager: TokenizerManager) -> Model:
    tokenizer, name = manager.tokenizer, get_serving().reasoning_parser
    ends = set(manager.model_config.hf_eos_token_id or ())
    ends |= set(getattr(tokenizer, "additional_stop_token_ids", None) or ())
    if getattr(tokenizer, "eos_token_id", None) is not None:
        ends.add(tokenizer.eos_token_id)
    think_end: tuple[int, ...] = ()
    if name and tokenizer is not None:
        parser = ReasoningParser(model_type=name, stream_reasoning=False, tokenizer=tokenizer)
        think_end = tuple(parser.detector.get_think_end_token_ids(tokenizer) or ())
    return Model(tokenizer, frozenset(ends), think_end)
