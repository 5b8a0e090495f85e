"""SGLang's scheduler with failover support: it resumes other groups' requests, writes heartbeats and guards its input.

This is the only subclass of SGLang's scheduler, apart from its base in `scheduler_api`. Features join through the
hooks in `worker.interfaces`. The methods are in the order in which SGLang calls them.
"""

from __future__ import annotations

import dataclasses
import logging
import math
import socket
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from http import HTTPStatus
from typing import Any

import msgspec
import torch
from sglang.srt.managers.io_struct import (
    AbortReq,
    CloseSessionReqInput,
    TokenizedEmbeddingReqInput,
    TokenizedGenerateReqInput,
    UpdateWeightFromDiskReqInput,
)
from sglang.srt.managers.schedule_batch import Req, ScheduleBatch
from sglang.srt.managers.scheduler_components.output_streamer import SchedulerOutputStreamer
from sglang.srt.managers.scheduler_pp_mixin import _pp_can_skip_output_comm
from sglang.srt.managers.utils import GenerationBatchResult
from sglang.srt.runtime_context import get_exec, get_parallel, get_schedule, get_serving
from sglang.srt.server_args import PortArgs, ServerArgs
from sglang.srt.utils.common import TypeBasedDispatcher

from sglang_kevlar.core import clock
from sglang_kevlar.core.batch_sizes import BATCH_LIMIT, BatchSize, LastBatches
from sglang_kevlar.core.causes import ErrorKind, facts_of, kind_of_error
from sglang_kevlar.core.evidence import BlameVerdict, FailureFacts
from sglang_kevlar.core.feature_switches import Switch
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.prefill_time import Prefill, PrefillTime
from sglang_kevlar.core.queue_rules import QUEUE_FLAG_NAMES, QueueRules
from sglang_kevlar.core.resumability import non_resumable_reason
from sglang_kevlar.core.step_times import hardware_name
from sglang_kevlar.runtime.bootstrap import describe
from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatWriter
from sglang_kevlar.upstream import contract
from sglang_kevlar.upstream.adapter import scheduler_api
from sglang_kevlar.upstream.profiler_spans import record_only_while_profiling
from sglang_kevlar.upstream.request_hooks import add_stop_hooks
from sglang_kevlar.upstream.sampling_guard import check_parameters, has_kernels, mark_results, watch_for_markers
from sglang_kevlar.worker import forced_decode, resume
from sglang_kevlar.worker.batch_limiter import BatchTracker, batch_rules, limited
from sglang_kevlar.worker.blame import feature_of
from sglang_kevlar.worker.channels import DpAttentionReceiver, RewritingReceiver
from sglang_kevlar.worker.dp_attention import DpAttentionRouter
from sglang_kevlar.worker.forced_decode import ForcedDecode, ForcedOutputStreamer, tokens_to_keep
from sglang_kevlar.worker.guarded_requests import place_embeddings
from sglang_kevlar.worker.intake import GuardedIntake, guard_payloads, guard_profiler
from sglang_kevlar.worker.interfaces import Check, Crash, Handler, KVConnector, RankPlugin, SchedulerHooks, StepHooks
from sglang_kevlar.worker.messages import (
    MISSING_ADAPTER,
    REQUESTS,
    CloseSessionsReq,
    ResumedGenerateReqInput,
    StartedReqOutput,
    SwitchFeaturesReq,
    feature_of_suspects,
    intake_s,
    is_audit_probe,
    is_probe,
    register_wire_types,
    resume_of,
)
from sglang_kevlar.worker.pass_times import PassTimes
from sglang_kevlar.worker.poison_bisect import PoisonBisect, Trial, batch_at, for_replay, suspects_of
from sglang_kevlar.worker.pool_reserve import leave_reserve
from sglang_kevlar.worker.probe_metrics import ProbeMetrics, without_probes
from sglang_kevlar.worker.queue_reporter import REPORT_INTERVAL_S, QueueReporter
from sglang_kevlar.worker.replicas import as_replica
from sglang_kevlar.worker.sampler_warmup import compile_sampler
from sglang_kevlar.worker.sampling_checks import check_forced_decode, check_sampling_guard, check_sampling_kernel
from sglang_kevlar.worker.self_check import NextStepReq, SelfCheck, can_check
from sglang_kevlar.worker.stuck_watch import StuckWatch, raise_if_stuck
from sglang_kevlar.worker.switches import RankSwitches
from sglang_kevlar.worker.trace import Trace
from sglang_kevlar.worker.warmup import warm_up
from sglang_kevlar.worker.weights_id import loaded_weights_id

logger = logging.getLogger(__name__)


class _NoHeartbeat:
    """The heartbeat of a scheduler that no supervisor watches."""

    def forward(self, tokens: int, usual_s: float = 0.0, expected_s: float = 0.0) -> None: ...

    def schedule(self, tokens: int, expected_s: float) -> None: ...

    def wait_for_device(self, is_waiting: bool) -> None: ...

    def batches(self, record: LastBatches | None) -> None: ...

    def crash(self, facts: FailureFacts) -> None: ...

    def control(self) -> None: ...

    def wait(self) -> None: ...

    def idle(self) -> None: ...


#: The methods that run in every step call this class by name. `super()` has no cache in Python 3.11, and searches the
#: dictionaries of SGLang's many mixins, which the forward pass has just evicted from the CPU's caches.
_Base = scheduler_api.Scheduler


class KevlarScheduler(_Base):
    heartbeat: HeartbeatWriter | _NoHeartbeat = _NoHeartbeat()
    #: Not None during warm-up and poison bisection. The scheduler then runs the trial's requests and receives nothing.
    trial: Trial | None = None
    #: the LoRA adapters that other groups have and this group could not load: the error for their requests, by id
    missing_adapters: Mapping[str, str] = {}

    #: whether the constructor has run before on this object (`construct_again`)
    is_reused = False
    #: None if no supervisor restarts this rank, so that all features stay as they are
    _switches: RankSwitches | None = None
    #: not None from the construction until the group is ready
    _self_check: SelfCheck | None = None
    _report_ready: Callable[[dict[str, Any]], None]
    #: what plugins defer to the next step, and what connectors had deferred when they were switched off
    _deferred: Sequence[Any] = ()

    #: the features whose `start` has returned True; `_features` is always the first list followed by the second
    _connectors: Sequence[KVConnector] = ()
    _plugins: Sequence[RankPlugin] = ()
    _features: Sequence[SchedulerHooks] = ()
    _hooks = StepHooks()
    #: True while an iteration without a message needs no intake: the scheduler is busy, and no work is pending
    is_quiet = False
    #: whether an active connector has `KVConnector.exposes_kv`
    _exposes_kv = False
    _followed_by_requests: tuple[type, ...] = ()
    #: Until this monotonic time, the heartbeat holds for further decode steps, and no queue report is due.
    _steady_until = 0.0
    #: whether a hung GPU can be told from a slow one; a rank of another host may be compiling a kernel unseen
    _reports_device_waits = False

    #: whether this rank is in a later pipeline stage, and so gets its work from the previous stage
    _later_stage = False
    #: the number of DP attention ranks, each of which has its own requests
    _dp_size = 1
    _dp_router: DpAttentionRouter | None = None
    #: the message that SGLang is turning into a `Req` right now
    _arriving: Any = None
    #: None if this rank records no metrics
    _probe_metrics: ProbeMetrics | None = None
    #: None if this rank sends no outputs, and until the group is ready
    _queue_reporter: QueueReporter | None = None
    _stuck_watch: StuckWatch | None = None
    #: the requests that are out of the waiting queue while SGLang chooses a prefill batch; empty at all other times
    _outranked: Sequence[Req] = ()
    #: None while batches have SGLang's sizes, as they have until the group is ready
    batch_limit: BatchSize | None = None

    send_output_work: Any
    pp_outputs: Any

    # --- construction

    def __init__(
        self,
        server_args: ServerArgs,
        port_args: PortArgs,
        *,
        connectors: Sequence[KVConnector] = (),
        plugins: Sequence[RankPlugin] = (),
        heartbeat: HeartbeatWriter | None = None,
        switches: RankSwitches | None = None,
        replica: tuple[int, int] = (0, 1),
        hang_timeout_s: float = math.inf,
        wait_for_promotion: Callable[[], None] | None = None,
    ) -> None:
        """
        Args:
            server_args, port_args: As for SGLang's scheduler.
            connectors, plugins: The features of this epoch.
            heartbeat: Where the loop reports its phase, so that a hang can be told from a long forward pass.
            switches: Which optional features are off, and which have passed the self-check.
            replica: This worker group's number, and the number of groups.
            hang_timeout_s: How long requests may wait without any batch, before the scheduler may count as stuck.
            wait_for_promotion: Makes this a warm standby. Called after warm-up; returns when the serving epoch is over.
        """
        register_wire_types()
        self._all_connectors, self._all_plugins = connectors, plugins
        self._followed_by_requests = tuple(kind for each in connectors for kind in each.followed_by_requests)
        self._replica, self._switches = replica, switches
        self._hang_timeout_s = hang_timeout_s
        if heartbeat is not None:
            self.heartbeat = heartbeat
        with ExitStack() as stack:
            for feature in (*connectors, *plugins):
                stack.enter_context(feature.around_init(server_args))
            super().__init__(server_args, port_args)
            if not self.is_reused:
                loaded_weights_id.agree()
            if switches is not None:
                switches.load()
            self.set_features([each for each in connectors if not each.exposes_kv and each.start(self)])
            self._init_failover()
            if wait_for_promotion is not None:
                self._stand_by(wait_for_promotion)
            # From here on, the rank may use memory and addresses that the previous epoch has used.
            started = [each for each in connectors if each.exposes_kv and self._start_connector(each)]
            self.set_features([*self._connectors, *started], [each for each in plugins if each.start(self)])
        for plugin in self._plugins:
            self.run_batch = plugin.wrap_forward(self.run_batch)  # type: ignore[method-assign]
        if switches is not None:
            self._begin_self_check(switches, was_standby=wait_for_promotion is not None)

    def construct_again(self, *args: Any, **options: Any) -> KevlarScheduler:
        """Begin another epoch with this object. A plugin's `around_init` has to make SGLang keep the model."""
        for name in vars(self).keys() & vars(KevlarScheduler).keys():
            delattr(self, name)  # the class has its default
        self.is_reused = True
        KevlarScheduler.__init__(self, *args, **options)
        return self

    def _stand_by(self, wait_for_promotion: Callable[[], None]) -> None:
        self.warm_up()
        wait_for_promotion()
        if self._switches is not None:
            self._switches.load()  # a feature may have ended the previous epoch
        for plugin in self._all_plugins:
            plugin.on_promoted()

    def _begin_self_check(self, switches: RankSwitches, was_standby: bool) -> None:
        readiness_checks = [*filter(None, (plugin.readiness_check() for plugin in self._plugins))]
        may_check = not was_standby and contract.holds("self-check") and can_check(self)
        if readiness_checks or (may_check and self._due_checks()):
            self._self_check = SelfCheck(self, switches, self._due_checks, readiness_checks)
        else:
            self.switch_off_unproven()

    def check_again(self, feature: str) -> None:
        """All ranks call this in `start`: the result of the feature's last self-check is needed, and is gone."""
        if self._switches is not None and self._switches.has_passed(feature):
            self._switches.set(feature, Switch("checking"))

    def _start_connector(self, connector: KVConnector) -> bool:
        if not all(map(contract.holds, connector.needs)):
            connector.switch_off()
            return False
        try:
            return connector.start(self)
        except Exception as error:
            self._blame(feature_of(error), error, is_serving=False)
            raise

    def _due_checks(self) -> dict[str, Check]:
        assert self._switches is not None
        checks: dict[str, Check] = {}
        if self.device == "cuda" and has_kernels():  # first, so that the guard is checked without them if they fail
            checks["sampling-kernel"] = partial(check_sampling_kernel, self.device, self.model_config.vocab_size)
        checks["sampling-guard"] = partial(check_sampling_guard, self)
        if contract.holds("forced-decode") and forced_decode.is_useful(self):
            checks["forced-decode"] = partial(check_forced_decode, self)
        for feature in self._features:
            checks |= feature.self_checks()
        return {name: check for name, check in checks.items() if self._switches.is_unchecked(name)}

    def _init_failover(self) -> None:
        parallel = get_parallel()
        depth = parallel.pp_size + parallel.pp_async_batch_depth if parallel.pp_size > 1 else 2
        #: The token counts of the batches that may be running now. A step's deadline is computed from their sum,
        #: because a step may have to wait for the previous batch, and in a pipeline for all microbatches.
        self._running_batch_tokens: deque[int] = deque(maxlen=depth)
        self._pass_times = PassTimes()
        self.batches = BatchTracker(self.heartbeat.batches)
        self._reports_device_waits = self.device == "cuda" and self.server_args.nnodes == 1
        self._later_stage = parallel.pp_rank > 0
        self._dp_size = parallel.attn_dp_size
        if contract.holds("sampling-guard") and not self.is_reused:  # the model worker is wrapped already
            mark_results(self.active_worker)
        flags = {name: getattr(get_schedule(), name) for name in QUEUE_FLAG_NAMES}
        self._queue_rules = QueueRules.from_flags(flags, self._dp_size)
        if contract.holds("streams-first"):
            scheduler_api.before_queue_is_sorted(self, self._hide_outranked)
        self._forced = self.output_streamer.forced = ForcedDecode(self.active_worker)
        guard_payloads(self.tp_worker, self.weight_updater.tp_cpu_group)
        record_only_while_profiling(GenerationBatchResult)
        compile_sampler(self.device, get_exec().kernel.sampling_backend)
        if contract.holds("probe-metrics"):
            self.load_inquirer: Any = without_probes(self.load_inquirer)
        if contract.holds("probe-metrics") and self.metrics_reporter.enable_metrics:
            self._probe_metrics = ProbeMetrics(self.metrics_reporter)

    def set_features(self, connectors: Sequence[KVConnector], plugins: Sequence[RankPlugin] = ()) -> None:
        """Call the hooks of these started features from now on, and of no others."""
        self._connectors, self._plugins, self._features = connectors, plugins, (*connectors, *plugins)
        self._hooks, self.is_quiet = StepHooks(connectors, plugins), False
        self._exposes_kv = any(connector.exposes_kv for connector in connectors)

    def set_switches(self, switches: Mapping[str, Switch]) -> None:
        """All ranks call this in the same step. It never turns a feature on."""
        assert self._switches is not None
        for feature, switch in switches.items():
            self._switches.set(feature, switch)
        stopped = [each for each in self._connectors if not all(map(contract.holds, each.needs))]
        self.set_features([each for each in self._connectors if each not in stopped], self._plugins)
        for connector in stopped:
            self._deferred = [*connector.switch_off(), *self._deferred]
        if BATCH_LIMIT in switches:
            self._follow_batch_limit()
            self._retry_admission()

    def _follow_batch_limit(self) -> None:
        self.batch_limit = None if self._switches is None else self._switches.batch_limit or None

    def switch_off_unproven(self) -> None:
        """All ranks call this before they serve: after the self-check, or in its place."""
        assert self._switches is not None
        for name in [name for feature in self._features for name in feature.unproven_features()]:
            if (verdict := self._switches.verdict_without_proof(name)) is not None:
                self.set_switches({name: verdict})

    def warm_up(self) -> None:
        with self.without_metrics():
            warm_up(self, super().run_event_loop)

    def without_metrics(self) -> AbstractContextManager[None]:
        return nullcontext() if self._probe_metrics is None else self._probe_metrics.muted()

    def init_ipc_channels(self, port_args: PortArgs, *args: Any) -> None:
        self._port_args = port_args
        # Only the first rank receives messages. With DP attention, SGLang connects the first rank of each DP rank, and
        # these would take messages from each other. So the others get addresses to which nothing is sent.
        suffix = f".part{get_parallel().attn_dp_rank}" if get_parallel().attn_dp_rank else ""
        address = port_args.scheduler_input_ipc_name + suffix
        super().init_ipc_channels(dataclasses.replace(port_args, scheduler_input_ipc_name=address), *args)
        channels: Any = self.ipc_channels  # type: ignore[has-type]
        for plugin in self._all_plugins:
            channels = plugin.wrap_channels(channels)
        self.ipc_channels = channels

    def init_idle_sleeper(self) -> None:
        super().init_idle_sleeper()
        if get_parallel().attn_dp_rank:
            self.idle_sleeper = None  # this rank waits for the first rank's broadcast, not on a socket

    def init_metrics_reporter(self) -> None:
        with as_replica(*self._replica):
            super().init_metrics_reporter()

    def init_kv_events_publisher(self) -> None:
        with as_replica(*self._replica):
            super().init_kv_events_publisher()

    def init_load_publisher(self) -> None:
        with as_replica(*self._replica):
            super().init_load_publisher()

    def init_profiler(self) -> None:
        if contract.holds("profiler-guard"):
            guard_profiler(self, super().init_profiler, self._outside_pass)
        else:
            super().init_profiler()

    @contextmanager
    def _outside_pass(self) -> Iterator[None]:
        """Work for an earlier control request, between a pass's heartbeat and its launch."""
        self.heartbeat.control()
        try:
            yield
        finally:
            self._report_passes()

    def init_request_dispatcher(self) -> None:
        super().init_request_dispatcher()
        handlers: defaultdict[type, list[Handler]] = defaultdict(list)
        handlers[ResumedGenerateReqInput].append(self.handle_resumed_request)
        handlers[CloseSessionsReq].append(self.close_sessions)
        handlers[UpdateWeightFromDiskReqInput].append(partial(self._update_from_disk, self._request_dispatcher))
        handlers[SwitchFeaturesReq].append(lambda order: self.set_switches(order.switches))
        for feature in (*self._all_connectors, *self._all_plugins):
            for kind, handler in feature.handlers().items():
                handlers[kind].append(handler)
        dispatch = TypeBasedDispatcher(
            [(kind, each[0] if len(each) == 1 else partial(_call_all, each)) for kind, each in handlers.items()]
        )
        dispatch += self._request_dispatcher  # adds SGLang's handlers for the types that have none yet
        parallel = get_parallel()
        changes_model = tuple(kind for plugin in self._all_plugins for kind in plugin.changes_model)
        self._request_dispatcher: Any = GuardedIntake(
            dispatch, self, parallel.tp_size * parallel.pp_size, changes_model
        )

    def init_request_receiver(self) -> None:
        super().init_request_receiver()
        original: Any = self.request_receiver  # type: ignore[has-type]
        if get_parallel().attn_dp_size > 1:
            self._dp_router = DpAttentionRouter(self._port_args.instance_id, self._stored_tokens)
            self.request_receiver: Any = DpAttentionReceiver(original, intake=self, router=self._dp_router)
        else:
            self.request_receiver = RewritingReceiver(original, intake=self)

    def get_output_streamer_class(self) -> type[SchedulerOutputStreamer]:
        return ForcedOutputStreamer

    def get_init_info(self) -> dict[str, Any]:
        upstream_info = super().get_init_info()
        info = InitInfo.read(upstream_info)
        info.request_places = self.max_running_requests
        info.kv_reuse_tokens = {}
        info.queue_rules = self._queue_rules
        # The groups of a server agree in all other flags that matter to their speed.
        layout = {"tp_size": get_parallel().tp_size, "pp_size": get_parallel().pp_size}
        info.gpu_name = torch.cuda.get_device_name() if self.device == "cuda" else ""
        info.hardware = hardware_name(info.gpu_name or socket.gethostname(), layout)
        info.weights_id = loaded_weights_id.value
        info.describe_caches(vars(self))
        if self._self_check is not None:
            return info.added_to(upstream_info)  # features report once, when it has ended
        for feature in self._features:
            feature.add_init_info(info)
        if self._switches is not None:
            info.switches = self._switches.switches
            if not contract.moved(BATCH_LIMIT):
                info.batch_rules = batch_rules(self)
        return info.added_to(upstream_info)

    def when_ready(self, init_info: dict[str, Any], report: Callable[[dict[str, Any]], None]) -> None:
        """Call ``report`` now, or with a new init info when the self-check has ended."""
        self._report_ready = report
        if self._self_check is None:
            self._become_ready(init_info)

    def _become_ready(self, init_info: dict[str, Any]) -> None:
        if self.ipc_channels.send_to_tokenizer.socket is not None:
            self._queue_reporter = QueueReporter(get_parallel().attn_dp_rank)
            waits_for_other_workers = self.server_args.disaggregation_mode != "null"
            if contract.holds("stuck-watch") and contract.holds("streams-first") and not waits_for_other_workers:
                self._stuck_watch = StuckWatch(self._hang_timeout_s)
        self._follow_batch_limit()
        self._report_ready(init_info)

    # --- the loop

    def run_event_loop(self) -> None:
        loop: Callable[[], None] = self._run_until_crash
        for plugin in self._plugins:
            loop = plugin.wrap_loop(loop)
        loop()

    def _run_until_crash(self) -> None:
        loop = super().run_event_loop
        try:
            loop()
        except Exception as error:
            facts = facts_of(error, describe(error))
            self.heartbeat.crash(facts)  # at once, because the process may not survive the bisection
            crash = self._examine(error, loop)
            if crash.verdict is BlameVerdict.REQUEST:
                self.heartbeat.crash(msgspec.structs.replace(facts, is_poison=True, diagnosis=None))
            for plugin in self._plugins:
                plugin.after_crash(crash)
            raise error

    def _examine(self, error: Exception, loop: Callable[[], None]) -> Crash:
        """Find out who is to blame for the loop's exception, and tell the supervisor or the frontend."""
        kind = kind_of_error(describe(error))
        crash = Crash([Trace.of(error)])
        self.batches.on_crash(batch_at(error), has_lost_peer=kind is ErrorKind.PEER_LOSS)
        for connector in self._connectors:
            connector.on_crash()
        if self._self_check is not None:
            # A kernel's error surfaces later, in the code that waits for it.
            checked = self._self_check.feature
            self._blame(checked if "kernel" in checked else feature_of(error) or checked, error, is_serving=False)
            return crash
        if kind is ErrorKind.DEVICE:
            return crash._replace(verdict=BlameVerdict.DEVICE)
        if kind is ErrorKind.MEMORY:  # its traceback says nothing, but a request may reproduce it
            crash, _ = self._find_poison(error, loop)
            return crash
        if (feature := feature_of(error)) is not None:
            self._blame(feature, error, is_serving=True)
            return crash._replace(verdict=BlameVerdict.FEATURE)
        # A probe is a request like any other, so it leaves no more damage than a client's does.
        crash, audit = self._find_poison(error, loop)
        self._blame(audit, error, is_serving=True)
        return crash

    def _find_poison(self, error: Exception, loop: Callable[[], None]) -> tuple[Crash, str | None]:
        """Report the request that has caused ``error``. Also returns a feature if that may be its probe.

        Unless the search identifies a client's request, a probe in the batch takes the blame: if that is wrong, an
        audit is off for a while, whereas a client's request would be refused.
        """
        suspects = suspects_of(error)
        bisect = PoisonBisect(self, loop, lambda trace: all(each.may_blame_request(trace) for each in self._plugins))
        try:
            with self.without_metrics():
                poison = bisect.run(error)
            suspects = suspects if poison is None else [poison]
        except Exception as failure:
            logger.exception("Could not determine whether a request crashed the scheduler.")
            bisect.traces.append(Trace.of(failure))
        return Crash([Trace.of(error), *bisect.traces], bisect.verdict), feature_of_suspects(suspects)

    def _blame(self, feature: str | None, error: Exception, is_serving: bool) -> None:
        has_other_cause = kind_of_error(describe(error)) in (ErrorKind.PEER_LOSS, ErrorKind.DEVICE)
        if feature and self._switches is not None and not has_other_cause:
            self._switches.blame(feature, describe(error), is_serving)

    def stop_exposing_kv(self) -> None:
        """Keep all KV that is computed from now on out of the persistent cache and the replicas."""
        self.set_features([each for each in self._connectors if not each.exposes_kv], self._plugins)

    def close_epoch(self) -> None:
        """Stop the features, and close the sockets. Only a process that outlives its epoch calls this."""
        if self._self_check is not None:
            self._self_check.close()
        for feature in (*self._all_connectors, *self._all_plugins):
            feature.close()
        self.is_initializing = False
        self.cur_batch_for_debug = None  # or SGLang's watchdog would take the wait for a hang
        if self.load_snapshot_writer is not None:
            self.load_snapshot_writer.close()
        channels = self.ipc_channels
        sockets = [
            channels.recv_from_tokenizer,
            channels.send_to_tokenizer.socket,
            channels.send_to_detokenizer.socket,
            channels.send_metrics_from_scheduler,
        ]
        for context in {each.context for each in sockets if each is not None}:
            context.destroy(linger=0)

    # --- receiving messages
    #
    # A later pipeline stage waits for the previous stage, which may be busy with work that this rank does not know of.
    # So it reports that it waits, and has no deadline meanwhile. The first stage waits for the last one, and its
    # deadline covers all stages.

    def ingest_requests(self, *args: Any, **kwargs: Any) -> list[Any]:
        for hook in self._hooks.before_step:
            hook()
        if self.trial is not None:
            messages = self.trial.step()
            self.process_input_requests(messages)
            return messages
        if self._later_stage:
            self.heartbeat.wait()
        received: list[Any] = _Base.ingest_requests(self, *args, **kwargs)
        more_follow = received and _has_any(received, self._followed_by_requests)
        if more_follow and self._dp_size == 1 and get_parallel().pp_size == 1:
            received += super().ingest_requests(*args, **kwargs)
        else:
            for hook in self._hooks.before_schedule:
                hook()
        return received

    def _pp_recv_proxy_tensors(self) -> Any:
        if self._later_stage:
            self.heartbeat.wait()
        return super()._pp_recv_proxy_tensors()

    def _stored_tokens(self, request: Any) -> int:
        return max((connector.stored_tokens(request) for connector in self._connectors), default=0)

    def own_messages(self) -> list[Any]:
        if self._self_check is not None:
            return [NextStepReq()] if self.is_fully_idle() else []
        return [message for plugin in self._plugins for message in plugin.own_messages()]

    def rewrite_messages(self, messages: list[Any]) -> list[Any]:
        self.is_quiet = False  # a connector may keep a message for a later step
        if self._deferred:
            messages, self._deferred = [*self._deferred, *messages], ()
        for plugin in self._plugins:
            messages, deferred = plugin.defer_messages(messages)
            self._deferred = [*deferred, *self._deferred]
        for connector in self._connectors:
            messages = connector.rewrite_messages(messages)
        return messages

    def process_input_requests(self, recv_reqs: list[Any]) -> None:
        if self.is_quiet and not recv_reqs:
            _Base.process_input_requests(self, recv_reqs)
        else:
            self._steady_until = 0.0
            recv_reqs = self._with_self_check(recv_reqs)
            with self._intake(recv_reqs):
                super().process_input_requests(recv_reqs)
        # Scheduling the new requests has a deadline, too. If they yield no batch, the loop reports that it is idle.
        if recv_reqs:
            self._report_scheduling(recv_reqs)
        elif self._later_stage and self._running_batch_tokens:
            self._report_passes()

    def _report_scheduling(self, messages: list[Any]) -> None:
        self.heartbeat.schedule(sum(self._running_batch_tokens), intake_s(messages, self._pass_times.scheduling_s))

    def _report_passes(self) -> None:
        self.heartbeat.forward(sum(self._running_batch_tokens), self._pass_times.usual_s, self._pass_times.expected_s)

    def _with_self_check(self, recv_reqs: list[Any]) -> list[Any]:
        """Replace a `NextStepReq` by the requests of the self-check's next step."""
        if self._self_check is not None and _has_any(recv_reqs, (NextStepReq,)):
            self._release_next_stage(recv_reqs)
            requests = self._self_check.next_step()
            if requests is None:
                self._self_check = None
                self._become_ready(self.get_init_info())
            recv_reqs = [*(requests or ()), *(each for each in recv_reqs if not isinstance(each, NextStepReq))]
        return recv_reqs

    @contextmanager
    def _intake(self, recv_reqs: list[Any]) -> Iterator[None]:
        in_lockstep = False
        if recv_reqs and not all(isinstance(recv_req, REQUESTS) for recv_req in recv_reqs):
            self.heartbeat.control()
            raise_if_stuck(recv_reqs)
            in_lockstep = any(_has_any(recv_reqs, connector.lockstep_types()) for connector in self._connectors)
        elif recv_reqs:
            self._report_scheduling(recv_reqs)
        for feature in self._features:
            feature.before_messages(recv_reqs)
        if in_lockstep:
            self._release_next_stage(recv_reqs)
        yield
        for feature in self._features:
            feature.after_messages()
        has_work = self._self_check is not None or self._deferred or any(ask() for ask in self._hooks.has_pending_work)
        self.is_quiet = not has_work

    def _release_next_stage(self, messages: list[Any]) -> None:
        """Send the next pipeline stage all that it needs to reach this step's ``messages``.

        A stage gets messages, and the sampled tokens of earlier passes, from the previous stage. SGLang's loop forwards
        both only after it has handled the messages, so a handler with a collective over all stages would deadlock.
        """
        if self.pp_group.is_last_rank:
            return
        self.relay_messages_now(messages)
        self._pp_commit_comm_work(self.send_output_work)
        self.send_output_work = self._pp_send_output_to_next_stage(
            0, self.mbs, self.last_rank_comm_queue, self.pp_outputs
        )
        self.pp_outputs = None
        if self.pp_group.is_first_rank:
            self._release_last_stage()

    def _release_last_stage(self) -> None:
        """Receive the sampled tokens of the microbatches in flight, and keep them for the steps that process them.

        The last stage sends a microbatch's tokens ``pp_size - 1`` steps before the first stage asks for them, and
        cannot finish its next step until then.
        """
        slot = next(slot for slot, batch in enumerate(self.running_mbs) if batch is self.running_batch)
        slots = [(slot + ahead) % len(self.mbs) for ahead in range(1, get_parallel().pp_size)]
        with_output = [at for at in slots if self.mbs[at] is not None and not _pp_can_skip_output_comm(self.mbs[at])]
        sent = [at for at in with_output if not scheduler_api.keeps_result_local(self, at)]
        # SGLang reads its inbox first, so tokens that an earlier step has received keep their order.
        outputs = [self._pp_recv_dict_from_prev_stage() for _ in sent]
        self._pp_tensor_dict_inbox["output"].extend(outputs)

    def send_to_frontend(self, message: Any) -> None:
        self.ipc_channels.send_to_tokenizer.send_output(message)

    # --- queueing new and resumed requests

    def handle_resumed_request(self, recv_req: ResumedGenerateReqInput) -> None:
        """Queue a request that another group began. If it cannot be resumed, only this request fails."""
        if reason := non_resumable_reason(recv_req):
            self.ipc_channels.send_to_tokenizer.send_output(resume.refusal(recv_req, reason), recv_req)
        else:
            self.handle_generate_request(recv_req)

    def handle_generate_request(self, recv_req: TokenizedGenerateReqInput, **more: Any) -> None:
        if self._reject_without_adapter(recv_req):
            return
        with self._attaching(recv_req):
            if recv_req.input_embeds is not None and recv_req.session_params is None:
                place_embeddings(recv_req, self.tp_worker.model_runner.model, get_parallel().pp_rank == 0)
            super().handle_generate_request(recv_req, **more)

    def handle_embedding_request(self, recv_req: TokenizedEmbeddingReqInput, **more: Any) -> None:
        if self._reject_without_adapter(recv_req):
            return
        with self._attaching(recv_req):
            super().handle_embedding_request(recv_req, **more)

    def _reject_without_adapter(self, recv_req: Any) -> bool:
        """SGLang would queue a request whose adapter is missing, and crash when it forms the next batch."""
        if not self.missing_adapters or (why := self.missing_adapters.get(recv_req.lora_id)) is None:
            return False
        # SGLang answers 400 too if it cannot reload an adapter. With a 5xx, a gateway would avoid the whole server.
        reason = {"type": "abort", "status_code": HTTPStatus.BAD_REQUEST, "message": why, "err_type": MISSING_ADAPTER}
        self.ipc_channels.send_to_tokenizer.send_output(AbortReq(rid=recv_req.rid, finished_reason=reason), recv_req)
        return True

    @contextmanager
    def _attaching(self, message: Any) -> Iterator[None]:
        """Attach ``message`` to the `Req` that SGLang makes of it, for resuming and for poison bisection."""
        queued_for_grammar = len(self.grammar_manager.grammar_queue)
        self._arriving = message
        try:
            yield
        finally:
            self._arriving = None
        # If the request's grammar is still being compiled, SGLang calls `_add_request_to_queue` later.
        for req in self.grammar_manager.grammar_queue[queued_for_grammar:]:
            req.kevlar_message, req.kevlar_resume = for_replay(message), resume_of(message)

    def _add_request_to_queue(self, req: Req, is_retracted: bool = False) -> None:
        check_parameters(req)
        if req.sampling_params.ignore_eos:
            leave_reserve(req, self.max_total_num_tokens, self.page_size)
        add_stop_hooks(req)
        if is_probe(req):
            req.priority = None  # the lowest, whatever --default-priority-value is, so it preempts no client
        state = req.__dict__.pop("kevlar_resume", None)
        if self._arriving is not None:
            req.kevlar_message, state = for_replay(self._arriving), resume_of(self._arriving)
        if self.trial is not None:
            self.trial.begin(req)
        if self._self_check is not None and not is_retracted:
            self._self_check.reqs.append(req)
        if self._probe_metrics is not None:
            self._probe_metrics.on_queued(req)
        if state is None:
            self.load_kv_for(req)
        elif req.to_finish is None:
            resume.resume_or_abort(req, state, self)
        super()._add_request_to_queue(req, is_retracted)
        if state is not None and self.waiting_queue and self.waiting_queue[-1] is req:
            resume.move_last_to_front(self.waiting_queue)
        if self._queue_reporter is not None:
            self._queue_reporter.on_queued(req)
            self._steady_until = 0.0
        follows_probe = bool(self.waiting_queue) and is_probe(self.waiting_queue[0])
        if not is_retracted and (resume.was_accepted(req) or follows_probe):
            self._retry_admission()

    def abort_request(self, recv_req: AbortReq) -> Any:
        self._retry_admission()
        return super().abort_request(recv_req)

    def _retry_admission(self) -> None:
        """Once a request has not fit, SGLang tries no other until a running one ends. A move changes which is first."""
        self.running_batch.batch_is_full = False

    def load_kv_for(self, req: Req) -> None:
        for connector in self._connectors:
            connector.load_for_request(req)

    def begin_forced_decode(self, req: Req) -> None:
        """If only the last few delivered tokens lack KV, compute it by decoding (`worker.forced_decode`)."""
        if contract.holds("forced-decode") and (keep := tokens_to_keep(req, self)) is not None:
            self._forced.begin(req, keep)

    def _abort_on_queued_limit(self, recv_req: Req) -> bool:
        # --max-queued-requests limits new requests. A request that any group has accepted before is never rejected,
        # and is not displaced by a request of higher priority. A probe takes no client's place. Health probes count
        # among themselves, because a client can imitate one.
        def is_exempt(req: Req) -> bool:
            return resume.was_accepted(req) or is_audit_probe(req) or is_probe(req) != is_probe(recv_req)

        if self.max_queued_requests is None or is_exempt(recv_req):
            return False
        accepted = [req for req in self.waiting_queue if is_exempt(req)]
        scheduler_api.set_queue(self.waiting_queue, [req for req in self.waiting_queue if not is_exempt(req)])
        try:
            return bool(super()._abort_on_queued_limit(recv_req))
        finally:
            scheduler_api.set_queue(self.waiting_queue, [*accepted, *self.waiting_queue])

    def _poll_timeout_aborts(self) -> list[Any]:
        """The messages that timeouts cause. SGLang broadcasts them to the ranks that have this rank's requests."""
        messages: list[Any] = _Base._poll_timeout_aborts(self)
        if messages:
            # SGLANG_REQ_WAITING_TIMEOUT sheds load, and must not end a response that has begun.
            begun = {req.rid for req in self.waiting_queue if req.retracted_stain}
            messages = [abort for abort in messages if abort.rid not in begun]
        if self._stuck_watch is not None and self._stuck_watch.messages:
            messages = [*messages, self._stuck_watch.messages.pop()]
        return messages

    # --- control requests

    def close_sessions(self, _: CloseSessionsReq) -> None:
        for name in list(self.session_controller.sessions):
            self.close_session(CloseSessionReqInput(session_id=name))

    def flush_cache(self, empty_cache: bool = True, **options: Any) -> bool:
        for connector in self._connectors:
            connector.before_flush()
        flushed = bool(super().flush_cache(empty_cache, **options))
        if flushed:
            for connector in self._connectors:
                connector.after_flush()
        return flushed

    def empty_radix_tree(self) -> None:
        """For self-checks: forget all cached KV as a crash does, without telling the connectors."""
        super().flush_cache(empty_cache=False)

    def _update_from_disk(self, update: Handler, request: UpdateWeightFromDiskReqInput) -> Any:
        return loaded_weights_id.update_from_disk(request, update, self.tp_worker.model_runner.model_config)

    def on_weights_update_failed(self) -> None:
        for plugin in self._plugins:
            plugin.on_weights_update_failed()

    # --- forward passes

    def get_new_batch_prefill(self, *args: Any, **kwargs: Any) -> Any:
        try:
            if self.batch_limit is None:
                return _Base.get_new_batch_prefill(self, *args, **kwargs)
            with limited(self, self.batch_limit):
                return super().get_new_batch_prefill(*args, **kwargs)
        finally:
            if self._outranked:
                scheduler_api.set_queue(self.waiting_queue, [*self.waiting_queue, *self._outranked])
                self._outranked = ()

    def _hide_outranked(self) -> None:
        self._outranked = resume.outranked(self.waiting_queue, self._queue_rules)
        if hidden := set(self._outranked):
            scheduler_api.set_queue(self.waiting_queue, [req for req in self.waiting_queue if req not in hidden])

    def run_batch(self, batch: ScheduleBatch, *args: Any, **kwargs: Any) -> Any:
        now = clock.monotonic()
        if now < self._steady_until and batch.forward_mode.is_decode():
            self._pass_times.on_untimed_launch()
        else:
            self._observe_pass(batch, now)
        for hook in self._hooks.before_forward:
            hook(batch)
        if self._forced.is_active:
            with self._forced.in_step(batch):
                result = super().run_batch(batch, *args, **kwargs)
        else:
            result = _Base.run_batch(self, batch, *args, **kwargs)
        for hook in self._hooks.after_forward:
            hook(batch, result)
        return result

    def _observe_pass(self, batch: ScheduleBatch, now: float) -> None:
        """Time the pass that begins, and write its heartbeat. A decode step stands for those until the next report."""
        # Noted now: if no other requests run, the next decode step reuses this batch object and changes its mode.
        is_prefill = batch.forward_mode.is_extend()
        # On a CPU nothing overlaps with a forward pass, so the next pass would only delay the prefill's first tokens.
        self.wants_result_early = is_prefill and self.device == "cpu" and self._dp_size == 1
        next_at = now + REPORT_INTERVAL_S
        if (reporter := self._queue_reporter) is not None:
            if is_prefill:
                reporter.on_prefill(batch)
            if now >= reporter.due_at:
                reporter.report(self, now)
            next_at = min(next_at, reporter.due_at)
        self.batches.on_launch(batch, is_prefill)
        prefill = self._begin_prefill(batch) if is_prefill else None
        kind, tokens, context = self._describe_pass(batch, is_prefill)
        self._running_batch_tokens.append(tokens)
        self._pass_times.on_launch(kind, tokens, context, now, prefill)
        self._report_passes()
        # The next steps inherit this deadline, so a prefill must have no part in it. And the deadline must not depend
        # on what other DP ranks or pipeline stages do next.
        is_steady = not is_prefill and self._pass_times.usual_s > 0 and max(self._running_batch_tokens) <= 2 * tokens
        self._steady_until = next_at if is_steady and self._dp_size == 1 and not self._later_stage else 0.0

    def _begin_prefill(self, batch: ScheduleBatch) -> Prefill:
        self._report_started(batch)
        self.is_quiet = False  # the pass may make buffers grow, which a feature watches
        if self.waiting_queue and resume.was_accepted(self.waiting_queue[0]):
            self._retry_admission()  # once this batch runs, SGLang reserves less for it
        if self._probe_metrics is not None:
            self._probe_metrics.before_prefill(batch)
        return Prefill.of(batch.prefix_lens, batch.extend_lens)

    def _describe_pass(self, batch: ScheduleBatch, is_prefill: bool) -> tuple[str | None, int, int]:
        """The kind of a forward pass (`PassTimes.on_launch`), the tokens that it computes, and its longest context."""
        tokens = (is_prefill and batch.extend_num_tokens) or self.step_tokens * len(batch.reqs)
        has_media = is_prefill and any(req.multimodal_inputs is not None for req in batch.reqs)
        if self._dp_size > 1:  # each DP rank waits for all others
            tokens = sum(batch.global_num_tokens) if batch.global_num_tokens else tokens
            is_prefill = is_prefill or batch.is_extend_in_batch
        reqs = batch.reqs if is_prefill else batch.reqs[:1]  # in a decode step, the oldest request stands for all
        context = max((len(req.origin_input_ids) + len(req.output_ids) for req in reqs), default=0)
        return None if has_media else "prefill" if is_prefill else "decode", int(tokens), context

    @property
    def prefill_time(self) -> PrefillTime:
        return self._pass_times.prefill_time

    def _report_started(self, batch: ScheduleBatch) -> None:
        """Tell the frontend which requests are about to run here for the first time.

        The frontend must know before they run: if this scheduler crashes now, one of them may be the cause. For a
        resumed request, the report also says how many tokens are recomputed because they are not in the cache.
        """
        for req in batch.reqs:
            if "kevlar_started" not in req.__dict__:
                req.kevlar_started = True
                context = req.__dict__.pop("kevlar_resumed_context", None)
                recomputed = 0 if context is None else context - req.prefix_len
                report = self._send_started(req, recomputed, is_repeated=False)
                if context is not None:
                    self.ipc_channels.send_to_detokenizer.send_output(report, req)
                for connector in self._connectors:
                    connector.on_request_started(req)

    def record_weight_version_change(self, new_version: str | None) -> None:
        super().record_weight_version_change(new_version)
        for req in {*self.collect_inflight_reqs(), *self.waiting_queue, self.chunked_req}:
            if req is not None and "kevlar_started" in req.__dict__:
                self._send_started(req, recomputed_tokens=0, is_repeated=True)

    def _send_started(self, req: Req, recomputed_tokens: int, is_repeated: bool) -> StartedReqOutput:
        report = StartedReqOutput(
            rid=req.rid,
            recomputed_tokens=recomputed_tokens,
            weight_version=get_serving().weight_version,
            # A resumed request may have yet to decode its last delivered tokens again.
            first_token=max(len(req.output_ids), req.send_token_offset),
            is_repeated=is_repeated,
        )
        self.ipc_channels.send_to_tokenizer.send_output(report, req)
        return report

    def process_batch_result(self, batch: ScheduleBatch, result: Any) -> None:
        # SGLang waits for the forward pass only later. If another rank has crashed, the pass may have computed garbage,
        # which must not be replicated. A rank that leaves its epoch is interrupted here at the latest.
        if self._reports_device_waits:
            self.heartbeat.wait_for_device(True)
        if result.copy_done is not None:
            result.copy_done.synchronize()
        elif self._exposes_kv and self.device == "cuda" and get_parallel().pp_size == 1:
            torch.cuda.current_stream().synchronize()  # a pipeline has waited already
        if self._reports_device_waits:
            self.heartbeat.wait_for_device(False)
        self._pass_times.on_result(clock.monotonic())
        if isinstance(result, GenerationBatchResult) and isinstance(result.next_token_ids, torch.Tensor):
            watch_for_markers(batch.reqs, result.next_token_ids.tolist())
        if self.batches.awaits_result:
            self.batches.on_result(batch)
        for hook in self._hooks.before_result:
            hook(batch, result)
        if self._probe_metrics is not None and self._probe_metrics.running:
            with self._probe_metrics.around_result(batch, result):
                super().process_batch_result(batch, result)
        else:
            _Base.process_batch_result(self, batch, result)
        if self._forced.is_active:
            self._forced.check(batch)

    # --- idle

    def is_fully_idle(self, for_health_check: bool = False, **more: bool) -> bool:
        if not for_health_check:
            for connector in self._connectors:
                if connector.has_transfers():
                    return False  # a flush would free slots that another group reads or writes
        return bool(super().is_fully_idle(for_health_check, **more))

    def on_idle(self) -> None:
        self._report_idle()
        if self.trial is not None:
            return  # SGLang's leak check would miss the memory of the requests that the trial has dropped
        if self._queue_reporter is not None:
            self._queue_reporter.on_idle(self, clock.monotonic())
        has_work = self._self_check is not None or bool(self._deferred)
        has_work = has_work or any(connector.on_idle() for connector in reversed(self._connectors))
        if self._stuck_watch is not None and not has_work:
            self._stuck_watch.on_idle(self, clock.monotonic())
        if self._dp_router is not None:
            has_work = self._dp_router.on_idle(has_work, would_sleep=self.idle_sleeper is not None)
        if not has_work:  # else the scheduler must not block on its socket
            super().on_idle()

    def _record_scheduler_state_for_paused_engine(self) -> None:
        # A paused engine calls this in each loop iteration, instead of `on_idle`.
        self._report_idle()
        if self._stuck_watch is not None:
            self._stuck_watch.restart()
        super()._record_scheduler_state_for_paused_engine()

    def _report_idle(self) -> None:
        self.is_quiet, self._steady_until = False, 0.0
        self._running_batch_tokens.clear()
        self._pass_times.on_idle()
        self.batches.on_idle()
        self.heartbeat.idle()


def _has_any(messages: list[Any], kinds: tuple[type, ...]) -> bool:
    return any(isinstance(message, kinds) for message in messages)


def _call_all(handlers: list[Handler], message: Any) -> None:
    for handler in handlers:
        handler(message)
