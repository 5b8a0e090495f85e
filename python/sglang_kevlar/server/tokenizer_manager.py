"""Connects upstream's TokenizerManager to several worker groups instead of one scheduler.

This is where the frontend meets SGLang. Upstream's endpoints call the manager, upstream's code tokenizes requests and
makes responses, and the overridden methods below send requests to `core.failover` and take outputs from it.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import os
import time
import uuid
from collections.abc import AsyncGenerator, Iterable
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

import fastapi
from sglang.srt.managers.io_struct import (
    AbortReq,
    BatchTokenizedEmbeddingReqInput,
    BatchTokenizedGenerateReqInput,
    CloseSessionReqInput,
    ConfigureLoggingReq,
    EmbeddingReqInput,
    FreezeGCReq,
    GenerateReqInput,
    OpenSessionReqInput,
    ShutdownReq,
    TokenizedEmbeddingReqInput,
    TokenizedGenerateReqInput,
    UpdateWeightFromDiskReqOutput,
)
from sglang.srt.managers.tokenizer_control_mixin import _COMMUNICATOR_SPECS
from sglang.srt.managers.tokenizer_manager import ReqState
from sglang.srt.runtime_context import get_lora
from sglang.srt.server_args import PortArgs, ServerArgs

from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.in_flight import Call
from sglang_kevlar.core.journal import Journal, mark_of
from sglang_kevlar.core.membership import Event
from sglang_kevlar.core.resumability import ModelFacts
from sglang_kevlar.core.weights_name import AT_START
from sglang_kevlar.features.frontend import request_hooks
from sglang_kevlar.observability.events import FailoverEvents
from sglang_kevlar.observability.history import History
from sglang_kevlar.observability.metrics import NoMetrics, PrometheusMetrics, forget_dead_processes
from sglang_kevlar.router import frontend
from sglang_kevlar.router.external.messages import REFUSED_AT_ONCE
from sglang_kevlar.runtime.monitor.loads import GroupLoadReader
from sglang_kevlar.server import large_batches, schema_cache
from sglang_kevlar.server.admin_mixin import AdminMixin, probed_group
from sglang_kevlar.server.calls import ActiveCalls, AdapterRegistry, WorkersAdapters
from sglang_kevlar.server.client_errors import MISREAD, misread
from sglang_kevlar.server.client_sessions import OPEN_AGAIN, OPEN_TIMEOUT
from sglang_kevlar.server.control_requests import ControlRequests
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.fast_path import synced_state
from sglang_kevlar.server.graceful_shutdown import GracefulShutdown, refuse_while_ending
from sglang_kevlar.server.groups import FrontendGroups
from sglang_kevlar.server.large_batches import LargeBatches, endings, refuse_too_many_answers
from sglang_kevlar.server.long_prompts import LongPrompts
from sglang_kevlar.server.media import MediaMemory
from sglang_kevlar.server.message_validation import InvalidRequestError, check_request
from sglang_kevlar.server.outcome import RequestOutcome, outcome_of
from sglang_kevlar.server.output_event import OutputEvent
from sglang_kevlar.server.output_mixin import OutputMixin
from sglang_kevlar.server.request_validation import check_call, check_embeddings, check_generates, check_vocabulary
from sglang_kevlar.server.tokenizer_threads import TokenizerOfThread
from sglang_kevlar.streams.peers import startup as peers
from sglang_kevlar.streams.peers.takeover import PeerTakeover
from sglang_kevlar.streams.resumable.registry import ResumableStreams
from sglang_kevlar.streams.shared_port.follower import Follower
from sglang_kevlar.streams.shared_port.metrics import SharedMetrics
from sglang_kevlar.streams.shared_port.siblings import SiblingFrontends
from sglang_kevlar.upstream import contract
from sglang_kevlar.weights import control_guards
from sglang_kevlar.weights.published import PublishedWeights
from sglang_kevlar.weights.rolling_update import RollingWeights
from sglang_kevlar.weights.trainer_groups import ProcessGroups
from sglang_kevlar.weights.update_lock import UpdateLock
from sglang_kevlar.weights.update_log import UpdateLog
from sglang_kevlar.weights.version_gate import PolicyVersions, VersionChangedError
from sglang_kevlar.worker.messages import CloseSessionsReq, register_wire_types

logger = logging.getLogger(__name__)
Json: TypeAlias = dict[str, Any]

#: Groups do not answer these control requests, and do not differ afterwards. They concern the frontend, too.
_FROM_ANY = (ConfigureLoggingReq, FreezeGCReq)

#: seconds between two updates of the metrics about KV
KV_METRICS_INTERVAL = 2.0

#: Upstream's code runs between `generate_request` and `_dispatch_to_scheduler`, and passes none of our objects on. So
#: these variables carry them. The first is the outcome of the HTTP request, or None for Engine and internal requests.
_current_outcome: contextvars.ContextVar[RequestOutcome | None] = contextvars.ContextVar("outcome", default=None)

#: the call that a request is part of
_current_call: contextvars.ContextVar[Call | None] = contextvars.ContextVar("call", default=None)


class KevlarTokenizerManager(AdminMixin, OutputMixin, LargeBatches):
    """Upstream's tokenizer manager, with `Failover` in place of the sockets to a scheduler."""

    tokenizer = TokenizerOfThread()

    def __init__(self, server_args: ServerArgs, port_args: PortArgs, *, plan: LaunchPlan, paths: Paths) -> None:
        self.plan = plan
        self.paths = paths
        self.started_at = time.monotonic()
        #: the calls under way, but for those in `kept`, each with the HTTP request that it ends with
        self._generating: dict[int, RequestOutcome | None] = {}
        self._is_ending = False
        #: requests with an Idempotency-Key, which outlive their connection
        self.kept = ResumableStreams(plan.kevlar.stream_retention, plan.kevlar.stream_memory << 20)
        #: the HTTP application, or None in an Engine
        self.app: Any = None
        #: lets requests pass through to plain servers; None without any
        self.plain = None
        #: loads weights that a trainer publishes; None without --published-weights
        self.published: PublishedWeights | None = None
        self.process_groups = ProcessGroups(paths, plan.kevlar.control_timeout)
        #: the other frontends; None without any, and until this one serves
        self.peers: PeerTakeover | None = None
        #: the other frontends of this launch, or None if there is only one
        self.others = SiblingFrontends(self, plan, paths) if plan.frontends > 1 else None
        from sglang_kevlar.features.messages import wire_types

        register_wire_types(*wire_types())
        super().__init__(server_args, port_args)
        if self.changes.content != AT_START:
            # With --checkpoint-engine-wait-weights-before-ready, only the first frontend has to wait for them.
            self.initial_weights_loaded = True
        self.long_prompts = LongPrompts(self)
        self.calls = ActiveCalls(self.failover.dispatcher.in_flight)
        registry = WorkersAdapters if plan.kevlar.only_routes else AdapterRegistry
        self.lora_registry = registry(get_lora().lora_paths, self.calls, _current_call.get, self.others)
        in_flight = self.failover.dispatcher.in_flight
        self.model_update_lock = UpdateLock(_current_call.get, in_flight, self._control.weights_are_lost)
        transport = server_args.mm_feature_transport
        self.failover.model = ModelFacts(
            is_diffusion=server_args.dllm_algorithm is not None, has_encoder=self.model_config.is_encoder_decoder
        )
        owner = "" if self.others is None else f"{paths.frontend}."
        self._media = MediaMemory(plan.launch_id, plan.kevlar.media_memory << 20, transport, owner)
        is_first = self.others is None or self.others.is_first
        self.policy_versions = PolicyVersions(
            self.config_value("weight_version"), self.paths.versions, is_first, plan.kevlar.hold_queue
        )
        #: for updates of weights that begin and end with one call (`control_calls`)
        self.whole_updates = asyncio.Lock()
        if contract.holds_or_warn("endpoint-threads"):
            from sglang_kevlar.server import endpoint_threads

            endpoint_threads.install()
        if contract.holds_or_warn("schema-cache"):
            schema_cache.install()
        if not contract.holds_or_warn("large-batches"):
            large_batches.switch_off()

    # ---- instead of upstream's sockets ---------------------------------------------------------------------------

    def init_ipc_channels(self, port_args: PortArgs) -> None:
        """Make `Failover` instead of upstream's sockets.

        Each group has a channel of its own (`runtime.monitor.channels`).
        """
        self.recv_from_detokenizer = None
        self.send_to_scheduler = None
        self.tokenizer_ipc_name = None
        groups = range(self.plan.kevlar.worker_groups)
        metrics = NoMetrics()
        if self.enable_metrics:
            metrics = PrometheusMetrics(groups) if self.others is None else SharedMetrics(groups, self.paths)
            self.count_tokens = self._count_tokens
        self.metrics = metrics
        self.identity = peers.identity_of(self.plan, self.server_args)
        servers = frontend.source_of(self, self._on_membership)
        self.groups = FrontendGroups(self.plan, self.paths, self._on_membership, self.identity, servers)
        # It must differ from that of every other frontend, because groups tell the frontends' requests apart by it.
        incarnation = f"{os.getpid():x}{uuid.uuid4().hex[:8]}"
        journal = Journal(self.plan.kevlar, incarnation, "" if self.others is None else mark_of(self.paths.frontend))
        events, hooks = FailoverEvents(metrics), request_hooks(self.paths)
        self.failover = SglangFailover(self, self.groups, self.plan, journal, events, metrics, hooks)
        self.history = History(self.failover.outputs.latency, self.groups.states)
        self.load_snapshot_reader = GroupLoadReader(self.failover.groups.channels)

    def init_communicators(self) -> None:
        super().init_communicators()
        at_start = frozenset(ref.lora_name for ref in get_lora().lora_paths or ())
        self.changes = UpdateLog(at_start, self.paths.changes)
        args = self.plan.kevlar
        self._control = ControlRequests(
            self.failover,
            self.groups,
            self.changes,
            self.plan.tp_size,
            args.control_timeout,
            self.metrics,
            self.plan.attention_parts,
            self.plan.pp_size,
        )
        self.failover.journal.weights = self.changes.content
        if self.others is not None and not self.others.is_first:
            self.rolling = Follower(self, self.others.first.calls)
        else:
            parts = (self.failover, self.groups, self._control, self.changes, args.control_timeout)
            self.rolling = RollingWeights(*parts, self.name_weights, self.others)
        specs = [(spec[0], spec[1]) for spec in _COMMUNICATOR_SPECS]
        for name, answer in [*specs, ("update_weights_from_disk", UpdateWeightFromDiskReqOutput)]:
            setattr(self, f"{name}_communicator", self._control.communicator(name, answer))

    def auto_create_handle_loop(self) -> None:
        """Upstream calls this at each call, and starts `handle_loop` at the first. Raises RuntimeError in a later call
        from another event loop, which would wait for ever."""
        if self.event_loop is not None and asyncio.get_running_loop() is not self.event_loop:
            raise RuntimeError(
                "this Engine belongs to the event loop of its first call, and was called from another one: make all "
                "calls from one asyncio.run(...), or all of them without one"
            )
        super().auto_create_handle_loop()

    async def handle_loop(self) -> None:
        if self.changes.inherited:
            logger.info("taking over the changes that an earlier frontend made at run time")
            await self.take_over_changes()
            self.is_pause = self.changes.paused
        self.groups.start()
        if self.others is not None:
            await self.others.start()
            self.peers = peers.start_beside(self.plan, self.paths, self.kept, self.app)
        elif self.identity is not None and self.groups.sessions is not None:
            self.peers = peers.start(self.plan, self.identity, self.groups.sessions, self.kept, self.app)
        self.asyncio_tasks.add(asyncio.create_task(self.history.watch()))
        if self.enable_metrics:
            self.asyncio_tasks.add(asyncio.create_task(self._watch_kv()))
        await self.failover.run()

    async def _watch_kv(self) -> None:
        while True:
            self.metrics.keep(self.groups.ids())
            for group, gauges in self.groups.kv_gauges():
                self.metrics.kv(group, gauges)
            for group, name, load in self.groups.loads():
                self.metrics.load(group, name, self.served_model_name, load)
            await asyncio.sleep(KV_METRICS_INTERVAL)

    # ---- requests ------------------------------------------------------------------------------------------------

    async def generate_request(
        self, obj: GenerateReqInput | EmbeddingReqInput, request: fastapi.Request | None = None
    ) -> AsyncGenerator[Any]:
        outcome = outcome_of(request)
        try:
            if request is not None:  # a program may ask its own Engine for as much as it likes
                refuse_too_many_answers(obj)
            control_guards.refuse_while_released(self.changes)
            check_call(obj, self.failover.sessions, self.lora_registry if self.enable_lora else None)
        except Exception:
            if outcome is not None:
                outcome.is_unsafe = True
            raise
        self.keep_allowed_labels(obj)
        refuse_while_ending(self._is_ending, outcome)
        _current_outcome.set(outcome)
        if request is not None and outcome is not None and not obj.background:
            if outcome.end_with_client is not None:
                outcome.end_with_client()
            request.is_disconnected = _goes_on  # type: ignore[method-assign]
        wish = await self.policy_versions.admit(request)
        if outcome is not None and outcome.kept is not None:
            outcome.kept.name(obj)
        call = self.calls.begins(obj.rid)
        _current_call.set(call)
        stream = super().generate_request(obj, request)
        if outcome is not None and outcome.kept is not None:
            stream = outcome.kept.watch(stream)
        elif outcome is not None and outcome.direct is not None and wish is None and not self.crash_dump_folder:
            repeats = not self.incremental_streaming_output
            journal = self.failover.journal
            stream = outcome.direct.watch(stream, repeats, lambda: synced_state(obj, self.rid_to_state, journal))
        if outcome is None or outcome.kept is None:
            self._generating[id(call)] = None if obj.background else outcome
        try:
            async for output in stream:
                call.answered = True
                if wish is not None and request is not None:
                    self.policy_versions.check(wish, output, request)
                yield output
        except VersionChangedError:
            for rid in [] if outcome is None else list(outcome.rids):
                self.failover.abort(AbortReq(rid=rid))
            raise
        except MISREAD as error:
            if call.weights is not None:
                raise
            # No request was submitted yet, so upstream's code failed at a value in the client's request.
            raise _refused(InvalidRequestError(misread(error))) from error
        finally:
            self._generating.pop(id(call), None)
            self.failover.dispatcher.call_ended(call)
            self.calls.ended(call)
            await stream.aclose()

    def _count_generating(self) -> int:
        """An endpoint that raises leaves its generator open until the next garbage collection. That does not count."""
        return sum(outcome is None or not outcome.has_ended for outcome in self._generating.values())

    async def _tokenize_one_request(self, obj: GenerateReqInput | EmbeddingReqInput) -> Any:
        self.calls.tokenizes(_current_call.get(), obj)
        self.long_prompts.begin(obj)
        tokenized = await super()._tokenize_one_request(obj)
        if tokenized.mm_inputs is not None:
            await self._media.keep(tokenized.mm_inputs, _current_outcome.get())
        return tokenized

    async def _tokenize_texts(self, texts: Any, is_cross_encoder: bool = False, **options: Any) -> Any:
        return await self.long_prompts.tokenize(
            partial(super()._tokenize_texts, **options), texts, is_cross_encoder, _current_outcome.get()
        )

    def _dispatch_to_scheduler(self, obj: Any) -> None:
        if isinstance(obj, TokenizedGenerateReqInput | TokenizedEmbeddingReqInput):
            self._check([obj])
            try:
                self.failover.sessions.group_of(obj)
            except InvalidRequestError as error:
                raise _refused(error) from None
            self._submit(obj, probed_group.get())
        elif isinstance(obj, BatchTokenizedGenerateReqInput | BatchTokenizedEmbeddingReqInput):
            self._check(obj)
            for item in obj:
                self._submit(item)
        elif isinstance(obj, AbortReq):
            if obj.abort_all:
                self.calls.abort_all()
            self.failover.abort(obj)
        elif isinstance(obj, OpenSessionReqInput):
            try:
                if self.others is not None:
                    Path(self.paths.sessions).touch()
                self.failover.sessions.open(obj)
            except OSError as error:  # raised here, it would let upstream take the session for one that is being opened
                self.session_futures[obj.session_id].set_exception(error)
        elif isinstance(obj, CloseSessionReqInput):
            self.failover.sessions.close(obj)
        elif isinstance(obj, ShutdownReq):
            pass  # the launcher ends the groups, when this process has ended
        elif isinstance(obj, _FROM_ANY):
            self._control.tell(obj)
        elif self.others is None or self.others.is_first:
            self._control.broadcast(obj)
        else:
            raise fastapi.HTTPException(501, f"{type(obj).__name__}: needs --tokenizer-worker-num 1")

    def _check(self, requests: Iterable[Any]) -> None:
        """Check all requests of a call before any is submitted. Raises InvalidRequestError, and notes it in the HTTP
        outcome."""
        try:
            for request in requests:
                check_request(request)
                check_vocabulary(request, self.model_config.vocab_size)
                check_generates(request, self.is_generation)
                check_embeddings(request, self.model_config.hidden_size)
        except InvalidRequestError as error:
            raise _refused(error) from error.__cause__

    def _submit(self, request: Any, pinned_group: int | None = None) -> None:
        call, state = _current_call.get(), self.rid_to_state.get(request.rid)
        if state is not None:
            state.event = OutputEvent()  # nobody waits for output before this
        if (outcome := _current_outcome.get()) is not None:
            outcome.submitted = True
        self.failover.submit(request, outcome, pinned_group, call)
        if self.calls.submitted(call, request.rid, state):
            self.failover.abort(AbortReq(rid=request.rid))

    def abort_request(self, rid: str = "", abort_all: bool = False) -> None:
        # The answers of a call with several texts or `n` > 1 have other ids than the one that the client gave.
        upstreams = super().abort_request
        for part in [] if abort_all else self.calls.abort(rid, self.rid_to_state):
            endings.enter(partial(upstreams, part))
        upstreams(rid, abort_all)

    def create_abort_task(self, obj: Any) -> None:
        """Upstream looks after each stream whether it has ended. `OutcomeMiddleware` ends it when its client leaves."""

    async def _handle_abort_finish_reason(self, out: Json, state: ReqState, is_stream: bool) -> Json | None:
        # A router's client gets a refusal in the worker's form. SGLang raises it for a request that does not stream.
        is_routed = self.plan.kevlar.only_routes
        if out["meta_info"]["finish_reason"].pop(REFUSED_AT_ONCE, False) and is_routed:
            is_stream = False
        aborted: Json | None = await super()._handle_abort_finish_reason(out, state, is_stream)
        outcome = _current_outcome.get()
        if aborted is None or outcome is None or outcome.delivered or is_routed:
            return aborted
        reason = aborted["meta_info"]["finish_reason"]
        if reason["status_code"] == 400:
            # The client of a stream has got nothing yet, so it can be told like others, for example of a wrong grammar.
            for sibling in list(outcome.rids):
                self.failover.abort(AbortReq(rid=sibling))
            raise _refused(InvalidRequestError(reason["message"]))
        return aborted

    async def _async_dispatch_to_scheduler(self, obj: Any) -> None:
        self._dispatch_to_scheduler(obj)

    async def open_session(self, obj: OpenSessionReqInput, request: fastapi.Request | None = None) -> str | None:
        """Like a request, this waits for a group, and goes to another one if that is lost."""
        session_id: str | None
        try:
            async with asyncio.timeout(OPEN_TIMEOUT):
                while True:
                    try:
                        session_id = await super().open_session(obj, request)
                        return session_id
                    except ConnectionError:
                        if not self.plan.kevlar.worker_groups:
                            raise
                        await asyncio.sleep(OPEN_AGAIN)
        except TimeoutError:
            raise fastapi.HTTPException(503, f"no worker group has opened it for {OPEN_TIMEOUT:g} s") from None

    # ---- what `Failover` says of groups (`ResponseSink`) -----------------------------------------------------------

    def control_reply(self, group: int, epoch: int, reply: Any) -> None:
        if not self._control.answer((group, epoch), reply):
            self._result_dispatcher(reply)

    def group_lost(self, group: int, epoch: int) -> None:
        self._control.group_lost((group, epoch))
        for session, opening in self.session_futures.items():
            if self.failover.sessions.is_in(session, group, epoch) and not opening.done():
                opening.set_exception(ConnectionError("its worker group was lost"))
        if self.others is not None:
            self.failover.spawn(self.others.judge(group, epoch))  # it runs when the loss has been dealt with
        if self.enable_metrics:
            # Otherwise /metrics would go on showing the last values of the dead ranks.
            forget_dead_processes(self.paths.prometheus)

    async def discard_kv(self, _: None = None) -> str | None:
        try:
            if self.others is not None and not self.others.is_first:
                problem: str | None = await self.others.ask_first("discard_kv", None)
                return problem
            return await self._control.flush_under_load()
        except fastapi.HTTPException as error:
            return str(error.detail)

    async def prepare_group(self, channel: Channel) -> str | None:
        if isinstance(self.rolling, Follower):
            await self.rolling.prepare(channel)
            return None
        if not channel.remote:
            # Nobody knows those of an earlier frontend any more, and their KV would stay for ever.
            self.failover.groups.send(channel, CloseSessionsReq())
        self._control.continue_pipeline(channel)
        return await self._control.prepare(channel)

    # ---- groups, and the end ------------------------------------------------------------------------------------

    def _on_membership(self, event: Event) -> None:
        self.failover.on_event(event)
        self.history.look()

    async def sigterm_watchdog(self) -> None:
        """After a SIGTERM, wait until all requests have ended, then stop the HTTP server.

        The launcher sent the signal, and ends the groups when this process has ended.
        """
        while not self.gracefully_exit:
            await asyncio.sleep(0.25)
        relay = None if self.plain is None else self.plain.relay
        passed = [each.under_way for each in (self.peers, relay) if each is not None]
        # Upstream counts `rid_to_state` here, but every request with n > 1 leaves an entry in it for ever.
        seconds = self.plan.kevlar.drain_timeout
        if self.groups.sessions is not None:
            self.groups.sessions.listener.sessions.ending = True
        last = GracefulShutdown(self.failover, self.kept, passed, self._count_generating, seconds)
        self._is_ending = True
        await last.end()
        if self.peers is not None:
            await self.peers.close()
        self.stop()
        last.tell()
        if self._server_stop_hook is not None:
            self._server_stop_hook()

    def stop(self) -> None:
        """End all tasks and threads of this object. The groups go on running."""
        for task in self.asyncio_tasks:
            task.cancel()
        self.long_prompts.threads.close()
        self.failover.close()
        self.groups.close()


control_guards.install(KevlarTokenizerManager)


async def _goes_on() -> bool:
    """Upstream asks after each output whether the client has left, at 0.1 ms. The endpoint would have ended then."""
    return False


def _refused(error: InvalidRequestError) -> InvalidRequestError:
    if (outcome := _current_outcome.get()) is not None:
        # Upstream may have begun a stream by now. With this outcome, the middleware sends a real error response.
        outcome.fail(Failure(400, str(error), "invalid"))
    return error
