"""Upstream's scheduler with our additions.

It can continue a request that another group began, it writes heartbeats, and it works together with the shadow
(`shadow`) and with transfers of weights (`weights.rank`).
"""

from __future__ import annotations

import dataclasses
import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import torch
from sglang.srt.managers.schedule_batch import Req, ScheduleBatch
from sglang.srt.managers.scheduler_components.request_receiver import SchedulerRequestReceiver
from sglang.srt.runtime_context import get_parallel
from sglang.srt.server_args import PortArgs

from sglang_kevlar.core.group_messages import COPIES_KV, SHADOW_ENDPOINT
from sglang_kevlar.kv.messages import ShadowPlanReq
from sglang_kevlar.kv.persistent.peer_copy import CopyKvReq, PeerPools
from sglang_kevlar.kv.persistent.pool import PersistentPool
from sglang_kevlar.kv.persistent.prefetch import LOOK
from sglang_kevlar.kv.replication.exporter import Exporter
from sglang_kevlar.kv.replication.lookup import PromoteReq
from sglang_kevlar.kv.replication.promoter import Promoter
from sglang_kevlar.kv.replication.rank import RankShadow
from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatWriter
from sglang_kevlar.streams.shared_port.output_demux import FurtherFrontends, ToDetokenizer, ToOwners
from sglang_kevlar.upstream import contract
from sglang_kevlar.upstream.adapter import flags_api, kv_api, scheduler_api
from sglang_kevlar.upstream.sampling_guard import mark_results
from sglang_kevlar.weights.messages import MAY_CHANGE_WEIGHTS, FetchWeightsReq, ServeWeightsReq
from sglang_kevlar.weights.rank.transfer import RankWeights
from sglang_kevlar.worker.dp_attention import DpAttentionRouter
from sglang_kevlar.worker.forced_decode import ForcedDecode
from sglang_kevlar.worker.intake import GuardedIntake, guard_payloads, guard_profiler
from sglang_kevlar.worker.messages import (
    REQUESTS,
    CloseSessionsReq,
    ResumedGenerateReqInput,
    StartedReqOutput,
    register_wire_types,
)
from sglang_kevlar.worker.poison_bisect import PoisonBisect
from sglang_kevlar.worker.resume import ResumingScheduler
from sglang_kevlar.worker.warmup import compute_first_passes

logger = logging.getLogger(__name__)

#: All ranks follow one of these at the same time, because they compare what they have.
_TOGETHER = (CopyKvReq, PromoteReq, ShadowPlanReq)


@dataclasses.dataclass(kw_only=True, slots=True, frozen=True)
class PromotingReceiver(SchedulerRequestReceiver):  # type: ignore[misc]
    """Upstream's receiver of requests, which can insert messages of ours before they are sent on to all ranks."""

    promote: Callable[[list[Any]], list[Any]]
    #: what gives requests to the parts of the group, if attention is data-parallel
    parts: DpAttentionRouter | None = None

    def _pull_raw_reqs(self) -> list[Any] | None:
        # `super()` without arguments does not work here, because the decorator makes a second class with slots.
        messages: list[Any] | None = SchedulerRequestReceiver._pull_raw_reqs(self)
        # Only the first stage of a pipeline inserts messages. The later stages get them from it.
        if messages is None or get_parallel().pp_rank > 0 or self.parts is not None:
            return messages
        return self.promote(messages)

    def _broadcast_reqs_across_ranks(self, recv_reqs: list[Any] | None, local_reqs: list[Any] | None = None) -> Any:
        if self.parts is None or get_parallel().pp_rank > 0:
            return SchedulerRequestReceiver._broadcast_reqs_across_ranks(self, recv_reqs, local_reqs)
        return self.parts.share(recv_reqs, local_reqs or [], self.promote)


class KevlarScheduler(ResumingScheduler):
    """The scheduler of a rank. In a rank's process it is a `RankScheduler`, which overrides what stands alone here."""

    #: None in tests
    heartbeat: HeartbeatWriter | None = None
    #: the frontends behind the first one; None if there are none
    further_frontends: FurtherFrontends | None = None
    #: whether frontends get token ids, so that there is no detokenizer in between
    skips_detokenizer: bool = False
    #: what makes the KV outlive this process, if anything does
    pool: PersistentPool | None = None
    #: what copies KV from other groups on this host, if anything does
    neighbours: PeerPools | None = None
    #: whether this rank belongs to a later stage of a pipeline, which gets its work from the stage before
    _later_stage = False
    #: how many parts the group has, each with requests of its own
    _parts = 1
    #: whether the last pass computed first tokens
    _extended = False
    #: messages for the next step, because one of this step has to be followed first
    _next_messages: Sequence[Any] = ()

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        from sglang_kevlar.features.messages import wire_types

        register_wire_types(*wire_types())
        self.shadow: RankShadow | None = None
        self._promoter: Promoter | None = None
        #: what copies KV to the shadow, if this process does that
        self._exporter: Exporter | None = None
        self.weights: RankWeights | None = None
        super().__init__(*args, **kwargs)
        #: How many tokens each batch has that may be running now. The deadline for a step is computed from their sum,
        #: because a step may have to wait for the batch before it, and in a pipeline for all microbatches.
        parallel = get_parallel()
        depth = parallel.pp_size + parallel.pp_async_batch_depth if parallel.pp_size > 1 else 2
        self._in_flight: deque[int] = deque(maxlen=depth)
        self._later_stage = parallel.pp_rank > 0
        self._parts = parallel.attn_dp_size
        if contract.holds("sampling-guard"):
            mark_results(self.model_worker, scheduler_api.when_sampled)
        self._forced = ForcedDecode(self.model_worker)
        guard_payloads(self.tp_worker, self.weight_updater.tp_cpu_group)
        self.wait_for_turn()
        self.pool, self.neighbours = self.take_over_pool()
        self.shadow, self._promoter = self.start_shadow()
        self._exporter = None if self.shadow is None else self.shadow.exporter
        self.weights = self.make_weights()

    def wait_for_turn(self) -> None:
        """Wait while the epoch before this one still serves. All that follows uses what that one uses.

        A scheduler in a test is alone.
        """

    def take_over_pool(self) -> tuple[PersistentPool | None, PeerPools | None]:
        """Use the KV that an earlier rank has left. In a test there is none."""
        return None, None

    def start_shadow(self) -> tuple[RankShadow | None, Promoter | None]:
        """Start this rank's part of the shadow. A scheduler in a test has none."""
        return None, None

    def make_weights(self) -> RankWeights | None:
        """This rank's part in copying weights between groups."""
        return None

    def get_init_info(self) -> dict[str, Any]:
        said: dict[str, Any] = super().get_init_info()
        reads = self.neighbours is not None and self.neighbours.are_readable
        said[COPIES_KV] = reads or self.transfers is not None
        return said if self.shadow is None else {**said, SHADOW_ENDPOINT: self.shadow.endpoint}

    def init_profiler(self) -> None:
        if contract.holds("profiler-guard"):
            guard_profiler(self, super().init_profiler)
        else:
            super().init_profiler()

    # --- messages, and the first report of a request

    def init_request_dispatcher(self) -> None:
        super().init_request_dispatcher()
        dispatch: Any = self._request_dispatcher
        # These parts are made later. A rank gets such a message only if it has the part: the first rank has inserted it
        # then, and so all ranks have one, or a frontend has sent it.
        dispatch += scheduler_api.TypeBasedDispatcher(
            [
                (ResumedGenerateReqInput, self.handle_resumed_request),
                (CloseSessionsReq, self.close_sessions),
                (CopyKvReq, lambda order: self.neighbours.copy(order)),  # type: ignore[union-attr]
                (PromoteReq, lambda promote: self._promoter.apply(promote)),  # type: ignore[union-attr]
                (ShadowPlanReq, self._follow_shadow_plan),
                (ServeWeightsReq, lambda request: self.weights.serve(request)),  # type: ignore[union-attr]
                (FetchWeightsReq, lambda request: self.weights.fetch(request)),  # type: ignore[union-attr]
            ]
        )
        parallel = get_parallel()
        self._request_dispatcher: Any = GuardedIntake(dispatch, self, parallel.tp_size * parallel.pp_size)

    def _report_started(self, batch: ScheduleBatch) -> None:
        """Tell the frontend which requests are about to run here for the first time.

        It has to know before they run: if this scheduler dies now, one of them may be the cause. For a request from
        another group, the report also says how many tokens are computed again, because they are not in the cache.
        """
        for req in batch.reqs:
            if "kevlar_started" not in req.__dict__:
                req.kevlar_started = True
                context = req.__dict__.pop("kevlar_resumed_context", None)
                recomputed = 0 if context is None else context - kv_api.cached_prefix(req)
                report = StartedReqOutput(rid=req.rid, recomputed_tokens=recomputed)
                self.ipc_channels.send_to_tokenizer.send_output(report, req)
                if self._exporter is not None:
                    self._exporter.begin(req)

    # --- data-parallel attention

    def init_ipc_channels(self, port_args: PortArgs) -> None:
        self._port_args = port_args
        # Only the first rank receives messages. Where attention is data-parallel, upstream lets the first rank of each
        # part do that, and they would take messages from each other.
        alone = f".part{get_parallel().attn_dp_rank}" if get_parallel().attn_dp_rank else ""
        inputs = {field: getattr(port_args, field) + alone for field in flags_api.SCHEDULER_INPUTS}
        super().init_ipc_channels(dataclasses.replace(port_args, **inputs))
        channels: Any = self.ipc_channels  # type: ignore[has-type]
        to_detokenizer = ToDetokenizer(channels.send_to_detokenizer.socket)
        self.ipc_channels = channels = dataclasses.replace(channels, send_to_detokenizer=to_detokenizer)
        if self.further_frontends is None or channels.send_to_tokenizer.socket is None:
            return
        owners = ToOwners(channels.send_to_tokenizer.socket, self.further_frontends)
        self.ipc_channels = dataclasses.replace(
            channels,
            send_to_tokenizer=owners,
            send_to_detokenizer=owners if self.skips_detokenizer else to_detokenizer,
        )
        if not alone:
            for address in self.further_frontends.requests:
                channels.recv_from_tokenizer.connect(address)

    def init_idle_sleeper(self) -> None:
        super().init_idle_sleeper()
        if get_parallel().attn_dp_rank:
            self.idle_sleeper = None  # this rank waits for the first one

    # --- the shadow

    def init_request_receiver(self) -> None:
        super().init_request_receiver()
        parts = DpAttentionRouter(self._port_args.instance_id) if get_parallel().attn_dp_size > 1 else None
        plain: SchedulerRequestReceiver = self.request_receiver  # type: ignore[has-type]
        fields = {field.name: getattr(plain, field.name) for field in dataclasses.fields(plain)}
        self.request_receiver = PromotingReceiver(**fields, promote=self._with_promotions, parts=parts)

    def _with_promotions(self, messages: list[Any]) -> list[Any]:
        if self.neighbours is not None:
            messages, self._next_messages = self.neighbours.until_plan([*self._next_messages, *messages])
            messages = self.neighbours.with_copies(messages)
            for answer in self.neighbours.early.answers():
                self.ipc_channels.send_to_tokenizer.send_output(answer)
        if self.shadow is None:
            return messages
        if not messages and not self.shadow.awaited and self._may_promote_ahead():
            return list(self.shadow.promotions_ahead())
        messages = self.shadow.with_promotions(messages)
        for answer in self.shadow.awaited.answers():
            self.ipc_channels.send_to_tokenizer.send_output(answer)
        return messages

    def _may_promote_ahead(self) -> bool:
        """Whether KV can be copied from the shadow before a request needs it.

        That is so while nothing runs or waits, and the KV pool exists. A paused engine may have released it.
        """
        return not (scheduler_api.is_paused(self) or self.weight_updater.offload_tags) and bool(self.is_fully_idle())

    def _follow_shadow_plan(self, plan: ShadowPlanReq) -> None:
        if self.pool is not None:
            # Copies from elsewhere are for what the tree lacks.
            alone = self.neighbours is None and self.shadow is None and not self.enable_hierarchical_cache
            self.pool.follow(plan.content, at_once=not alone or self._parts > 1 or get_parallel().pp_size > 1)
        if self.weights is not None:
            self.weights.follow(plan.content)
        if self.shadow is not None:
            self.shadow.follow(plan)

    def flush_cache(self, empty_cache: bool = True, **options: Any) -> bool:
        flushed = bool(super().flush_cache(empty_cache, **options))
        if flushed and self.pool is not None:
            self.pool.clear()
        if flushed and self.shadow is not None:
            self.shadow.flushed()
        return flushed

    def wants_result_early(self) -> bool:
        # On a CPU nothing runs beside a pass, so the next one would only hold up the first tokens of the last one.
        return bool(self.device == "cpu" and self._parts == 1 and self._extended)

    def process_batch_result(self, batch: ScheduleBatch, result: Any) -> None:
        if self.pool is not None or self.shadow is not None or self._promoter is not None:
            self._wait_for_pass(result)
        if self.pool is not None and get_parallel().pp_size == 1:
            self.pool.end_pass(batch, result, result.kevlar_begun)
        if self._exporter is not None:
            self._exporter.before_result(batch)
        if self._promoter is not None:
            self._promoter.auditor.before_result(batch)
        super().process_batch_result(batch, result)
        self._forced.check(batch)
        if self._exporter is not None:
            self._exporter.after_result(batch)

    def _wait_for_pass(self, result: Any) -> None:
        """Wait until the forward pass has ended, as upstream does right after this.

        If another rank has died, the pass may have computed nonsense, which must not be copied to the shadow. A rank
        that leaves its epoch is interrupted here at the latest.
        """
        if result.copy_done is not None:
            result.copy_done.synchronize()
        elif self.device == "cuda" and get_parallel().pp_size == 1:  # the loop of a pipeline has waited
            torch.cuda.current_stream().synchronize()

    # --- heartbeat

    def run_batch(self, batch: ScheduleBatch, *args: Any, **kwargs: Any) -> Any:
        # The last batch does not say so later: if no other requests run, the next decode step has changed its mode.
        self._extended = bool(batch.forward_mode.is_extend())
        if self._extended:
            self._report_started(batch)
        if self.heartbeat is not None:
            self._in_flight.append(self._tokens_of(batch))
            self.heartbeat.forward(sum(self._in_flight))
        begun: Any = None if self.pool is None else self.pool.begin_pass(batch)
        with self._forced.in_step(batch):
            result = super().run_batch(batch, *args, **kwargs)
        if self.pool is not None:
            if get_parallel().pp_size > 1:
                # The pages of all stages get their hashes before the first one sends the tokens to the client.
                self.pool.end_pass(batch, result, begun)
            else:
                result.kevlar_begun = begun
        return result

    def _tokens_of(self, batch: ScheduleBatch) -> int:
        """How many tokens a pass computes. Where attention is data-parallel, each part waits for all others."""
        if self._parts > 1 and batch.global_num_tokens:
            return int(sum(batch.global_num_tokens))
        extend = batch.forward_mode.is_extend() and batch.extend_num_tokens
        return int(extend or self.step_tokens * len(batch.reqs))

    # A later stage of a pipeline waits for the stage before it, which may be busy with something that this rank does
    # not know of. So it says that it waits, and has no deadline then. The first stage waits for the last one, and its
    # deadline covers all stages.

    def ingest_requests(self, *args: Any, **kwargs: Any) -> list[Any]:
        if self.trial is not None:
            messages = self.trial.turn()
            self.process_input_requests(messages)
            return messages
        if self._later_stage and self.heartbeat is not None:
            self.heartbeat.wait()
        received: list[Any] = super().ingest_requests(*args, **kwargs)
        planned = any(isinstance(message, ShadowPlanReq) for message in received)
        if planned and self._parts == 1 and get_parallel().pp_size == 1:
            # Moved requests come right behind the first plan, which takes a while. One pass then computes them all.
            received += super().ingest_requests(*args, **kwargs)
        elif self.pool is not None:
            self.pool.place_some()
        return received

    def find_context(self, req: Req) -> None:
        if self.pool is not None:
            self.pool.place_for(req)

    def compute_first_passes(self) -> None:
        compute_first_passes(self, super().run_event_loop)

    def run_event_loop(self) -> None:
        loop = super().run_event_loop
        try:
            loop()
        except Exception as error:
            if self.pool is not None:
                self.pool.after_exception()
            try:
                PoisonBisect(self, loop).run(error)
            except Exception:
                logger.exception("whether the scheduler ends of a request cannot be found out")
            raise error

    def _pp_recv_proxy_tensors(self) -> Any:
        if self._later_stage and self.heartbeat is not None:
            self.heartbeat.wait()
        return super()._pp_recv_proxy_tensors()

    def process_input_requests(self, recv_reqs: list[Any]) -> None:
        if self.heartbeat is not None and not all(isinstance(recv_req, REQUESTS) for recv_req in recv_reqs):
            self.heartbeat.control()
        if self.pool is not None and any(isinstance(recv_req, MAY_CHANGE_WEIGHTS) for recv_req in recv_reqs):
            self.pool.follow("")
        together = (PromoteReq if self.pool is None else _TOGETHER, self.NAMES_STORED_KV if self._has_storage else ())
        if any(isinstance(recv_req, together) for recv_req in recv_reqs):
            self.let_stages_meet(recv_reqs)
        if self.weights is not None:
            self.weights.before(recv_reqs)
        super().process_input_requests(recv_reqs)
        if self.weights is not None and (answer := self.weights.turn()) is not None:
            self.ipc_channels.send_to_tokenizer.send_output(answer)
        # Scheduling the new requests has a deadline, too. If no batch comes of them, the loop reports that it is idle.
        if self.heartbeat is not None and (recv_reqs or (self._later_stage and self._in_flight)):
            self.heartbeat.forward(sum(self._in_flight))

    def on_idle(self) -> None:
        self._beat_idle()
        if self.trial is not None:
            return  # upstream would miss the memory of the requests that are left out
        if self._exporter is not None:
            self._exporter.idle()
        if self.shadow is not None and self.shadow.awaited:
            time.sleep(LOOK)  # the thread that receives copies needs the interpreter meanwhile
        elif not self._next_messages and (self.neighbours is None or not self.neighbours.early):  # or this would wait
            super().on_idle()

    def _record_scheduler_state_for_paused_engine(self) -> None:
        # Upstream calls this in each turn of a paused engine, and does not call `on_idle` then.
        self._beat_idle()
        super()._record_scheduler_state_for_paused_engine()

    def _beat_idle(self) -> None:
        if self.heartbeat is not None:
            self._in_flight.clear()
            self.heartbeat.idle()
