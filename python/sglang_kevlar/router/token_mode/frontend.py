"""External workers (unmodified SGLang servers; --worker-urls, /workers) as worker groups of this frontend."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from typing import Any

from sglang.srt.managers.tokenizer_manager import TokenizerManager
from sglang.srt.parser.reasoning_parser import ReasoningParser
from sglang.srt.runtime_context import get_serving

from sglang_kevlar.config.files import read_json
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.dispatcher import Dispatcher
from sglang_kevlar.core.failure import RETRY_AFTER_S, Failure
from sglang_kevlar.core.journal import Entry
from sglang_kevlar.core.membership import Event
from sglang_kevlar.router.token_mode.compatibility import WorkerCompatibility
from sglang_kevlar.router.token_mode.resume.channel import TokenModeChannels
from sglang_kevlar.router.token_mode.resume.model import Model
from sglang_kevlar.router.workers.client_request import ClientRequest
from sglang_kevlar.router.workers.source import ExternalWorkers
from sglang_kevlar.router.workers.table import WorkerAddress, addresses_from_flags
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.in_flight import SglangRequest
from sglang_kevlar.upstream.reasoning_markers import Markers


def source_of(
    args: KevlarArgs,
    paths: Paths,
    server_args: Any,
    on_event: Callable[[Event], None],
    channels: TokenModeChannels,
) -> ExternalWorkers:
    """The workers that a previous frontend has saved in the run directory, or else those from the flags."""
    if os.path.exists(paths.servers):
        addresses = read_json(paths.servers, list[WorkerAddress])
    else:
        addresses = addresses_from_flags(args, server_args.api_key)
    workers = ExternalWorkers(args, args.worker_groups, addresses, on_event, channels.open)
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
    path = "" if request.outcome is None else request.outcome.path
    return ClientRequest(state.obj, entry.rid if is_named else None, headers, path)


async def take_over(
    failover: SglangFailover, compatibility: WorkerCompatibility, app: Any, server: WorkerAddress, differs: str
) -> None:
    """Handle a worker that joins after all others are gone.

    ``differs``: why the worker cannot resume their responses; empty if it can. A waiting request fails if its client
    has output that cannot be resumed, or if the new worker would parse it differently.
    """
    groups = failover.groups
    known = compatibility.unread
    await compatibility.compare_with(app, server)

    def is_lost(entry: Entry) -> bool:
        channel = None if entry.attempt is None else groups.channels.get(entry.attempt.group)
        waits = channel is None or channel.lifecycle.is_over
        request = failover.dispatcher.in_flight[entry.rid]
        if request.is_relayed or not waits:
            return False  # the next attempt of a relayed request compares the workers
        if compatibility.unread != known:
            return True
        return bool(differs and entry.delivered) and not failover.dispatcher.start_again(request)

    why = f"its workers are gone, and their replacement {server.url} cannot resume it"
    failure = Failure(503, f"{why}: {differs}" if differs else why, "weights", RETRY_AFTER_S)
    await failover.refuse_running(is_lost, failure)


def model_of(manager: TokenizerManager) -> Model:
    tokenizer, name = manager.tokenizer, get_serving().reasoning_parser
    ends = set(manager.model_config.hf_eos_token_id or ())
    ends |= set(getattr(tokenizer, "additional_stop_token_ids", None) or ())
    if getattr(tokenizer, "eos_token_id", None) is not None:
        ends.add(tokenizer.eos_token_id)
    think_end: tuple[int, ...] = ()
    markers = Markers()
    if name and tokenizer is not None:
        parser = ReasoningParser(model_type=name, stream_reasoning=False, tokenizer=tokenizer)
        think_end = tuple(parser.detector.get_think_end_token_ids(tokenizer) or ())
        markers = Markers.of(parser.detector, tokenizer)
    return Model(tokenizer, frozenset(ends), think_end, markers)
