"""Connects SGLang's TokenizerManager to several worker groups instead of one scheduler.

SGLang's endpoints call the manager, and SGLang's code tokenizes requests and builds responses. The methods overridden
here send requests to `core.failover` and take outputs from it. Features join through `server.plugin`.
"""

from __future__ import annotations

import asyncio
import contextvars
import os
import uuid
from collections.abc import AsyncGenerator, Collection, Iterable, Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

import fastapi
from sglang.srt.arg_groups.overrides import resolving_view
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
from sglang_kevlar.core.attribution_line import AttributionLine
from sglang_kevlar.core.failure import Failure, InvalidRequestError
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.groups import WorkerGroups
from sglang_kevlar.core.in_flight import Call
from sglang_kevlar.core.journal import Journal, wire_prefix_of
from sglang_kevlar.core.membership import Event, HangReported
from sglang_kevlar.core.resumability import ModelFacts
from sglang_kevlar.core.weight_labels import FirstWeights
from sglang_kevlar.core.weights_name import AT_START
from sglang_kevlar.http_common import request_ids
from sglang_kevlar.http_common.body_limit import body_length
from sglang_kevlar.http_common.graceful_shutdown import GracefulShutdown
from sglang_kevlar.http_common.group_admin import GroupAdmin
from sglang_kevlar.observability.events import FailoverEvents
from sglang_kevlar.observability.history import History
from sglang_kevlar.observability.metrics import NoMetrics, PrometheusMetrics, forget_dead_processes, shadow_gauges
from sglang_kevlar.runtime.monitor.channels import sending_together
from sglang_kevlar.runtime.monitor.loads import GroupLoadReader
from sglang_kevlar.runtime.monitor.local_groups import LocalGroups
from sglang_kevlar.runtime.processes.shutdown import Stage
from sglang_kevlar.server import large_batches, schema_cache, thread_pools
from sglang_kevlar.server.admin_mixin import AdminMixin, probed_group
from sglang_kevlar.server.calls import ActiveCalls, AdapterRegistry
from sglang_kevlar.server.client_errors import BAD_VALUE_ERRORS, misread
from sglang_kevlar.server.client_sessions import OPEN_RETRY_S, OPEN_TIMEOUT_S
from sglang_kevlar.server.control_requests import ControlRequests
from sglang_kevlar.server.crash_dumps import CrashDumps
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.fast_path import synced_state
from sglang_kevlar.server.large_batches import LargeBatches, check_sub_request_count, endings
from sglang_kevlar.server.late_requests import refuse_during_shutdown
from sglang_kevlar.server.long_prompts import LongPrompts
from sglang_kevlar.server.media import MediaMemory
from sglang_kevlar.server.message_validation import check_request
from sglang_kevlar.server.middleware import fail_unstarted_responses
from sglang_kevlar.server.outcome import RequestOutcome, outcome_of
from sglang_kevlar.server.output_event import OutputEvent
from sglang_kevlar.server.output_mixin import OutputMixin
from sglang_kevlar.server.plugin import (
    CallConstraint,
    Frontend,
    FrontendDuties,
    Rollout,
    ServerPlugin,
    first_result,
    overriding,
)
from sglang_kevlar.server.present_limits import LengthChecks
from sglang_kevlar.server.request_validation import check_call, check_embeddings, check_generates, check_vocabulary
from sglang_kevlar.server.saved_drains import SavedDrains
from sglang_kevlar.server.tokenizer_threads import ThreadLocalTokenizer
from sglang_kevlar.upstream import contract
from sglang_kevlar.worker.messages import HEALTH_PROBE_PREFIX, CloseSessionsReq

Json: TypeAlias = dict[str, Any]

#: Control requests without a reply that change no output. They also apply to each frontend, so each one sends them.
_FROM_ANY_FRONTEND = (ConfigureLoggingReq, FreezeGCReq)

#: how often the gauges of the worker groups are updated
METRICS_INTERVAL_S = 2.0

#: SGLang's code runs between `generate_request` and `_dispatch_to_scheduler`, and passes none of our objects on, so
#: these variables carry them. The first is the outcome of the HTTP request, or None for Engine and internal requests.
_current_outcome: contextvars.ContextVar[RequestOutcome | None] = contextvars.ContextVar("outcome", default=None)

#: the call that a request is part of
_current_call: contextvars.ContextVar[Call | None] = contextvars.ContextVar("call", default=None)


class KevlarTokenizerManager(AdminMixin, OutputMixin, LargeBatches):
    """SGLang's tokenizer manager, with `Failover` in place of the sockets to a scheduler."""

    tokenizer = ThreadLocalTokenizer()

    def __init__(
        self,
        server_args: ServerArgs,
        port_args: PortArgs,
        *,
        plan: LaunchPlan,
        paths: Paths,
        plugins: Sequence[ServerPlugin] = (),
    ) -> None:
        """
        Args:
            server_args: SGLang's arguments.
            port_args: SGLang's socket addresses; its constructor needs them, and none is used.
            plan: the launch that this frontend belongs to.
            paths: this frontend's files in the run directory.
            plugins: the features.
        """
        self.plan = plan
        self.paths = paths
        self.plugins = plugins
        self.duties = first_result(plugin.duties() for plugin in plugins) or FrontendDuties()
        self._call_checkers = overriding(plugins, ServerPlugin.check_call)
        self._call_gates = overriding(plugins, ServerPlugin.admit_call)
        #: Calls in flight, each with the HTTP request that it ends with. Resumable streams are not included.
        self._generating: dict[int, RequestOutcome | None] = {}
        self._is_draining = False
        #: of the frontends of a launch, only the first sends control requests to the groups
        self._is_first = paths.frontend == 0
        super().__init__(server_args, port_args)
        thread_pools.forward_stop_iteration()
        for pool in thread_pools.pools_of(self.mm_processor):
            thread_pools.replace_stuck_threads(pool)
        self.long_prompts = LongPrompts(self)
        self.calls = ActiveCalls(self.failover.dispatcher.in_flight)
        self.failover.model = ModelFacts(
            is_diffusion=server_args.dllm_algorithm is not None, has_encoder=self.model_config.is_encoder_decoder
        )
        if self.tokenizer is not None and self.is_generation:
            self.failover.attribution_line = AttributionLine(self.tokenizer)
        owner = "" if plan.frontends == 1 else f"{paths.frontend}."
        transport = resolving_view(server_args).mm_feature_transport
        limit, sheds = plan.kevlar.media_memory << 20, self.failover.dispatcher.sheds
        any_serves = self.failover.groups.router.any_serves
        self._media = MediaMemory(
            plan.launch_id, limit, transport, owner, self._has_media, sheds, plan.kevlar.waiting_timeout, any_serves
        )
        self._attach_plugins()
        registry = self.duties.adapter_registry or AdapterRegistry
        on_unused = None if self.others is None else partial(self.others.too, "forget_adapter")
        self.lora_registry = registry(get_lora().lora_paths, self.calls, _current_call.get, on_unused)
        self.failover.events.adapter_name = self.lora_registry.name_of
        if contract.holds_or_warn("endpoint-threads"):
            from sglang_kevlar.server import endpoint_threads

            endpoint_threads.install()
        if contract.holds_or_warn("schema-cache"):
            schema_cache.install()
        if not contract.holds_or_warn("large-batches"):
            large_batches.switch_off()

    def _attach_plugins(self) -> None:
        frontend = Frontend(
            manager=self,
            failover=self.failover,
            groups=self.groups,
            local_groups=self._local_groups,
            calls=self.calls,
            control=self._control,
            current_call=_current_call.get,
            count_ranks=self.count_ranks,
            metrics=self.metrics,
        )
        for plugin in self.plugins:
            plugin.attach(frontend)
        self.others = first_result(plugin.other_frontends() for plugin in self.plugins)
        self.rolling = first_result(plugin.rollout() for plugin in self.plugins) or Rollout()

    # ---- in place of SGLang's sockets ----------------------------------------------------------------------------

    def init_ipc_channels(self, port_args: PortArgs) -> None:
        """Build `Failover` instead of SGLang's sockets. Each worker group gets a channel of its own."""
        self.recv_from_detokenizer = None
        self.send_to_scheduler = None
        self.tokenizer_ipc_name = None
        plan, plugins = self.plan, self.plugins
        metrics = NoMetrics()
        if self.enable_metrics:
            groups = range(plan.kevlar.worker_groups)
            metrics = first_result(plugin.make_metrics(groups) for plugin in plugins) or PrometheusMetrics(groups)
            self.count_tokens = self._count_tokens
        self.metrics = metrics
        feature_status = [plugin.local_group_status for plugin in plugins]
        self._local_groups = LocalGroups(plan, self.paths, self._on_membership, feature_status)
        sources = [plugin.group_source(self.server_args, self._on_membership) for plugin in plugins]
        self.groups = WorkerGroups([self._local_groups, *(source for source in sources if source is not None)])
        # Unique among all frontends, because worker groups tell the requests of different frontends apart by it.
        incarnation = f"{os.getpid():x}{uuid.uuid4().hex[:8]}"
        journal = Journal(plan.kevlar, incarnation, "" if plan.frontends == 1 else wire_prefix_of(self.paths.frontend))
        journal.weights = AT_START
        hooks = [make for plugin in plugins for make in plugin.request_hooks()]
        self.failover = SglangFailover(self, self.groups, plan, journal, FailoverEvents(metrics), metrics, hooks)
        self.failover.groups.named_weights = FirstWeights(self.config_value("weight_version"))
        self.admin = GroupAdmin(self.failover, self.failover.events, self.failover.outputs.stalls.record)
        self.saved_drains = SavedDrains(self.paths, self.groups)
        self.saved_drains.restore()
        self.failover.hooks += [self.saved_drains, LengthChecks(self, self.failover.groups.limits)]
        self.crash_dumps = CrashDumps(self, f"kevlar-{plan.launch_id}-f{self.paths.frontend}")
        if self.duties.writes_crash_dumps and contract.holds_or_warn("crash-dumps"):
            self.failover.hooks.append(self.crash_dumps)
        self.history = History(self.failover.outputs.latency, self.groups.states)
        self.load_snapshot_reader = GroupLoadReader(self.failover.groups.channels, self.count_held)

    def count_held(self) -> int:
        """How many requests wait in this frontend."""
        return self.failover.count_held() + len(self._media.queue)

    def init_communicators(self) -> None:
        super().init_communicators()
        plan, failover, flush = self.plan, self.failover, self._flush_stored_kv
        control = first_result(plugin.make_control_requests(failover, self.metrics, flush) for plugin in self.plugins)
        self._control = control or ControlRequests(
            failover, flush, plan.kevlar.control_timeout, plan.attn_dp_size, plan.pp_size
        )
        specs = [(spec[0], spec[1]) for spec in _COMMUNICATOR_SPECS]
        for name, reply_type in [*specs, ("update_weights_from_disk", UpdateWeightFromDiskReqOutput)]:
            setattr(self, f"{name}_communicator", self._control.communicator(name, reply_type))

    def auto_create_handle_loop(self) -> None:
        """SGLang calls this for every call, and starts `handle_loop` the first time. Raises RuntimeError for a later
        call from another event loop, which would hang."""
        if self.event_loop is not None and asyncio.get_running_loop() is not self.event_loop:
            raise RuntimeError(
                "this Engine belongs to the event loop of its first call, and was called from another one: make all "
                "calls from one asyncio.run(...), or all of them without one"
            )
        super().auto_create_handle_loop()

    async def handle_loop(self) -> None:
        for plugin in self.plugins:
            await plugin.restore()
        self.groups.start()
        for plugin in self.plugins:
            await plugin.start()
        self.asyncio_tasks.add(asyncio.create_task(self.history.watch()))
        if self.enable_metrics:
            self.asyncio_tasks.add(asyncio.create_task(self._update_metrics()))
        await self.failover.run()

    async def _update_metrics(self) -> None:
        while True:
            self.metrics.keep(self.groups.ids())
            groups = self.groups.snapshot()
            self.metrics.hosts(groups)
            for group in groups:
                if group["shadow"] is not None:
                    self.metrics.kv(group["id"], shadow_gauges(group["shadow"]))
                if group["kv"] is not None:
                    self.metrics.kv(group["id"], {f"kv_{name}": count for name, count in group["kv"].items()})
            for plugin in self.plugins:
                plugin.update_metrics()
            await asyncio.sleep(METRICS_INTERVAL_S)

    # ---- requests ------------------------------------------------------------------------------------------------

    async def generate_request(
        self, obj: GenerateReqInput | EmbeddingReqInput, request: fastapi.Request | None = None
    ) -> AsyncGenerator[Any]:
        outcome = outcome_of(request)
        self._validate_call(obj, request, outcome)
        self.keep_allowed_labels(obj)
        refuse_during_shutdown(self._is_draining, outcome, self.plugins)
        _current_outcome.set(outcome)
        if outcome is not None and obj.contains_mm_input():
            outcome.body_bytes = body_length(request)
        if request is not None and outcome is not None and not obj.background:
            if outcome.end_with_client is not None:
                outcome.end_with_client()
            request.is_disconnected = _never_disconnected  # type: ignore[method-assign]
        constraint = None
        for plugin in self._call_gates:
            constraint = await plugin.admit_call(request) or constraint
        _name_as_recorded(obj, outcome)
        call = self.calls.begins(obj.rid)
        if outcome is not None and obj.rid is None:
            obj.rid = request_ids.traced_rid(outcome.path, outcome.headers)
        call.constraint = constraint
        _current_call.set(call)
        stream = self._watched(super().generate_request(obj, request), obj, outcome, has_checks=constraint is not None)
        if outcome is None or outcome.kept is None:
            self._generating[id(call)] = None if obj.background else outcome
        try:
            async for output in stream:
                call.has_output = True
                if constraint is not None:
                    self._check_output(constraint, output, outcome)
                yield output
        except BAD_VALUE_ERRORS as error:
            if call.weights is not None:
                raise
            # No request was submitted yet, so SGLang's code failed on a value in the client's request.
            raise _refused(InvalidRequestError(misread(error))) from error
        finally:
            self._generating.pop(id(call), None)
            self.failover.dispatcher.call_ended(call)
            self.calls.ended(call)
            await stream.aclose()

    def _validate_call(
        self, obj: GenerateReqInput | EmbeddingReqInput, request: fastapi.Request | None, outcome: RequestOutcome | None
    ) -> None:
        try:
            if request is not None:  # the limit does not apply to an offline Engine
                check_sub_request_count(obj)
            for plugin in self._call_checkers:
                plugin.check_call(obj)
            check_call(obj, self.failover.sessions, self.lora_registry if self.enable_lora else None)
        except Exception:
            if outcome is not None:
                outcome.is_unsafe = True
            raise

    def _watched(self, stream: Any, obj: Any, outcome: RequestOutcome | None, has_checks: bool) -> Any:
        """Let a record or the fast path follow the outputs of a call."""
        if outcome is None:
            return stream
        if outcome.kept is not None:
            return outcome.kept.watch(stream)
        if outcome.carried is not None:
            stream = outcome.carried.watch(stream)
        if outcome.fast_path is None or has_checks or self.crash_dump_folder:
            return stream
        repeats, journal = not self.incremental_streaming_output, self.failover.journal
        return outcome.fast_path.watch(stream, repeats, lambda: synced_state(obj, self.rid_to_state, journal))

    def _check_output(self, constraint: CallConstraint, output: Any, outcome: RequestOutcome | None) -> None:
        try:
            constraint.check(output)
        except InvalidRequestError:
            for rid in [] if outcome is None else list(outcome.rids):
                self.failover.abort(AbortReq(rid=rid))
            raise

    def _count_generating(self) -> int:
        """An endpoint that raises leaves its generator open until the next garbage collection. Such a call is not
        counted."""
        return sum(outcome is None or not outcome.has_ended for outcome in self._generating.values())

    async def _tokenize_one_request(self, obj: GenerateReqInput | EmbeddingReqInput) -> Any:
        self.calls.tokenizes(_current_call.get(), obj)
        self.long_prompts.begin(obj)
        outcome, priority = _current_outcome.get(), self.failover.groups.queue_rules.priority_of(obj.priority)
        async with self._media.preprocessing(outcome, priority) if obj.contains_mm_input() else nullcontext():
            tokenized = await super()._tokenize_one_request(obj)
        if tokenized.mm_inputs is not None:
            await self._media.keep(tokenized.mm_inputs, outcome)
        return tokenized

    def _has_media(self) -> bool:
        requests = self.failover.dispatcher.in_flight.values()
        return any(not request.is_relayed and request.message.mm_inputs is not None for request in requests)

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
            # SGLang sends a batch of texts one by one. Each request with media has an iteration of its own.
            call = _current_call.get()
            continues_batch = call is not None and bool(call.requests) and obj.mm_inputs is None
            with sending_together(self.failover.groups.channels.values()) if continues_batch else nullcontext():
                self._submit(obj, probed_group.get())
        elif isinstance(obj, BatchTokenizedGenerateReqInput | BatchTokenizedEmbeddingReqInput):
            self._check(obj)
            with sending_together(self.failover.groups.channels.values()):
                for item in obj:
                    self._submit(item)
        elif isinstance(obj, AbortReq):
            if obj.abort_all:
                self.calls.abort_all()
            self.failover.abort(obj)
        elif isinstance(obj, OpenSessionReqInput):
            try:
                if self.plan.frontends > 1:
                    Path(self.paths.sessions).touch()
                self.failover.sessions.open(obj)
            except OSError as error:  # if raised here, SGLang would consider the session to be opening forever
                self.session_futures[obj.session_id].set_exception(error)
        elif isinstance(obj, CloseSessionReqInput):
            self.failover.sessions.close(obj)
        elif isinstance(obj, ShutdownReq):
            pass  # the launcher stops the groups after this process has exited
        elif isinstance(obj, _FROM_ANY_FRONTEND):
            self._control.send_without_reply(obj)
        elif self._is_first:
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
            state.event = OutputEvent()  # safe to replace: no task waits for output yet
        if (outcome := _current_outcome.get()) is not None:
            outcome.submitted = True
            outcome.has_unchecked_grammar |= _has_grammar(request) and self.duties.refuses_invalid_streams
        self.failover.submit(request, outcome, pinned_group, call)
        if self.calls.submitted(call, request.rid, state):
            self.failover.abort(AbortReq(rid=request.rid))

    def abort_request(self, rid: str = "", abort_all: bool = False, **options: bool) -> None:
        if probed_group.get() is not None and rid.startswith(HEALTH_PROBE_PREFIX):
            self.failover.abort(AbortReq(rid=rid))  # SGLang would count the health probe as an aborted request
            return
        # The requests of a batch, or of a call with `n` > 1, have other ids than the one that the client gave.
        abort_one = partial(super().abort_request, **options)
        is_for_call = not (abort_all or options.get("exact_match"))
        for sub_rid in self.calls.abort(rid, self.rid_to_state) if is_for_call else []:
            endings.enter(partial(abort_one, sub_rid))
        abort_one(rid, abort_all)

    def create_abort_task(self, obj: Any, **_: Any) -> None:
        """Not needed: `OutcomeMiddleware` ends a stream when its client disconnects."""

    async def _handle_abort_finish_reason(self, out: Json, state: ReqState, is_stream: bool) -> Json | None:
        for plugin in self.plugins:
            if plugin.is_immediate_refusal(out["meta_info"]["finish_reason"]):
                is_stream = False  # SGLang then raises the error instead of streaming it
        aborted: Json | None = await super()._handle_abort_finish_reason(out, state, is_stream)
        outcome = _current_outcome.get()
        if aborted is None or outcome is None or outcome.delivered or not self.duties.refuses_invalid_streams:
            return aborted
        reason = aborted["meta_info"]["finish_reason"]
        if reason["status_code"] == 400:
            # The stream has sent nothing yet, so its client can get a real 400, for example for an invalid grammar.
            for sibling in list(outcome.rids):
                self.failover.abort(AbortReq(rid=sibling))
            raise _refused(InvalidRequestError(reason["message"]))
        return aborted

    async def _async_dispatch_to_scheduler(self, obj: Any) -> None:
        self._dispatch_to_scheduler(obj)

    async def open_session(self, obj: OpenSessionReqInput, request: fastapi.Request | None = None) -> str | None:
        """Like a request, this waits for a worker group, and retries on another group if the first one is lost."""
        session_id: str | None
        try:
            async with asyncio.timeout(OPEN_TIMEOUT_S):
                while True:
                    try:
                        session_id = await super().open_session(obj, request)
                        return session_id
                    except ConnectionError:
                        if not self.plan.kevlar.worker_groups:
                            raise
                        await asyncio.sleep(OPEN_RETRY_S)
        except TimeoutError:
            raise fastapi.HTTPException(503, f"no worker group has opened it for {OPEN_TIMEOUT_S:g} s") from None

    # ---- calls from `Failover` (`ResponseSink`) --------------------------------------------------------------------

    def config_value(self, name: str) -> Any:
        if name == "hicache_storage_backend":  # only GET /hicache/storage-backend asks, and it asks no group
            self._control.check_storage()
        return super().config_value(name)

    def control_reply(self, group: int, epoch: int, reply: Any) -> None:
        if not self._control.answer((group, epoch), reply):
            self._result_dispatcher(reply)

    def group_lost(self, group: int, epoch: int) -> None:
        self._control.group_lost((group, epoch))
        for session, opening in self.session_futures.items():
            if self.failover.sessions.is_in(session, group, epoch) and not opening.done():
                opening.set_exception(ConnectionError("its worker group was lost"))
        if self.enable_metrics:
            # Otherwise /metrics would keep showing the last values of the crashed ranks.
            forget_dead_processes(self.paths.prometheus)

    async def discard_kv(self, _: None = None) -> str | None:
        try:
            if self.others is not None and not self.others.is_first:
                return await self.others.ask_first("discard_kv", None)
            return await self._control.flush_under_load()
        except fastapi.HTTPException as error:
            return str(error.detail)

    def _flush_stored_kv(self, serving: Collection[int]) -> None:
        for plugin in self.plugins:
            plugin.flush_stored_kv(serving)

    async def prepare_group(self, channel: Channel) -> str | None:
        if self._is_first:
            if not channel.remote:
                # The sessions of an earlier frontend are unreachable, and would hold their KV forever.
                self.failover.groups.send(channel, CloseSessionsReq())
            self._control.continue_pipeline(channel)
            if (reason := await self._control.prepare(channel)) is not None:
                return reason
        for plugin in self.plugins:
            await plugin.prepare_group(channel)
        return None

    # ---- groups and shutdown ------------------------------------------------------------------------------------

    def count_ranks(self) -> int:
        """How many ranks all worker groups have, including lost ones."""
        local = self.plan.tp_size * self.plan.pp_size * len(self._local_groups.table.groups)
        return local + sum(plugin.count_ranks() for plugin in self.plugins)

    def _on_membership(self, event: Event) -> None:
        if isinstance(event, HangReported):
            self.failover.events.hang_reported(event.group, event.epoch, event.report)
        self.crash_dumps.on_membership(event)
        self.failover.on_event(event)
        self.history.look()

    async def sigterm_watchdog(self) -> None:
        """After a SIGTERM, wait until all requests have ended, then stop the HTTP server.

        The launcher sent the signal, and stops the worker groups after this process has exited.
        """
        while not self.gracefully_exit:
            await asyncio.sleep(0.25)
        # SGLang counts `rid_to_state` here, but every request with n > 1 leaves an entry in it forever.
        relayed = [each for plugin in self.plugins if (each := plugin.relayed_responses()) is not None]
        timeout_s = self.plan.kevlar.drain_timeout
        shutdown = GracefulShutdown(
            self.failover,
            self.plugins,
            self._count_generating,
            timeout_s,
            relayed,
            is_paused=lambda: self.is_pause,
            paths=self.paths,
            in_fleet=self.plan.kevlar.in_fleet,
            lifecycles=self._lifecycles if self.duties.watches_starts else tuple,
        )
        self._is_draining = True
        await shutdown.end(lambda: Stage.CUT.has_begun(self.paths))
        self.stop()
        shutdown.notify_clients()
        fail_unstarted_responses(shutdown.failure)
        await self.crash_dumps.finish()
        if self._server_stop_hook is not None:
            self._server_stop_hook()

    def _lifecycles(self) -> list[GroupLifecycle]:
        return [known.lifecycle for known in self.groups.all_known()]

    def stop(self) -> None:
        """Stop all tasks and threads of this object. The worker groups keep running."""
        for task in self.asyncio_tasks:
            task.cancel()
        self.long_prompts.threads.close()
        self.failover.close()
        self.groups.close()


def _has_grammar(request: Any) -> bool:
    params = request.sampling_params
    return bool(params.json_schema or params.regex or params.ebnf or params.structural_tag)


def _name_as_recorded(obj: GenerateReqInput | EmbeddingReqInput, outcome: RequestOutcome | None) -> None:
    """A request that resumes from a record keeps the id that its client knows."""
    if outcome is not None and (progress := outcome.kept or outcome.carried) is not None:
        progress.name(obj)


async def _never_disconnected() -> bool:
    """Saves SGLang's disconnect check after each output (0.1 ms). The middleware cancels the endpoint instead."""
    return False


def _refused(error: InvalidRequestError) -> InvalidRequestError:
    if (outcome := _current_outcome.get()) is not None:
        # SGLang may have begun a stream by now. With this outcome, the middleware sends a real error response.
        outcome.fail(Failure(400, str(error), "invalid"))
    return error
