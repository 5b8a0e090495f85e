"""The scheduler of a rank's process, which SGLang makes: `KevlarScheduler` with what belongs to this epoch."""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from sglang.srt.runtime_context import get_exec
from sglang.srt.server_args import PortArgs, ServerArgs

from sglang_kevlar.core.group_messages import FOR_PROMPTS, KV_ADDRESS, WEIGHTS_AT, WEIGHTS_FROM, WEIGHTS_NAME
from sglang_kevlar.kv.persistent.peer_copy import PeerPools
from sglang_kevlar.kv.persistent.pool import PersistentPool
from sglang_kevlar.kv.persistent.standby_memory import StandbyUnavailableError
from sglang_kevlar.kv.persistent.startup import PoolStart
from sglang_kevlar.kv.replication import rank as shadow
from sglang_kevlar.kv.replication.links import LOOPBACK
from sglang_kevlar.kv.replication.promoter import Promoter
from sglang_kevlar.kv.replication.rank import RankShadow
from sglang_kevlar.runtime.bootstrap import Incarnation, describe
from sglang_kevlar.runtime.supervisor.commands import meeting_port
from sglang_kevlar.streams.shared_port import output_demux
from sglang_kevlar.weights.rank.loader import StartWeights
from sglang_kevlar.weights.rank.transfer import RankWeights
from sglang_kevlar.worker import replicas
from sglang_kevlar.worker.sampler_warmup import compile_sampler
from sglang_kevlar.worker.scheduler import KevlarScheduler

if TYPE_CHECKING:
    from sglang_kevlar.chaos.fault_injection import FaultInjectionServer
    from sglang_kevlar.kv.disaggregation.incoming import Incoming
    from sglang_kevlar.kv.disaggregation.outgoing import Outgoing

#: seconds in which the supervisor ends all ranks of an epoch that cannot be made ahead now
_ENDED_WITHIN = 10.0


@dataclass
class RankEpoch:
    """What the process has for one epoch."""

    incarnation: Incarnation
    rank: int
    weights: StartWeights
    #: orders to fail on purpose, if the launcher allows them
    orders: FaultInjectionServer | None
    #: None until it is made
    scheduler: RankScheduler | None = None


class RankScheduler(KevlarScheduler):
    def __init__(self, epoch: RankEpoch, server_args: ServerArgs, port_args: PortArgs) -> None:
        self._epoch = epoch
        incarnation = epoch.incarnation
        plan, paths, group = incarnation.plan, incarnation.paths, incarnation.group
        self.replica = (group, plan.kevlar.worker_groups)
        self.heartbeat = incarnation.heartbeat
        self.further_frontends = output_demux.further_frontends(plan, paths, group, incarnation.epoch)
        self.skips_detokenizer = bool(server_args.skip_tokenizer_init)
        self._computes_prompts = group < plan.kevlar.prefill_groups
        self._kept_pool = PoolStart(plan, paths, group, epoch.rank, incarnation)
        try:
            incarnation.label_metrics()
            replicas.place_gate(paths, group)
            with self._kept_pool.in_lasting_memory(server_args):
                super().__init__(server_args, port_args)
        except Exception as error:
            if incarnation.ahead and isinstance(error, StandbyUnavailableError | torch.OutOfMemoryError):
                incarnation.send({"status": "not now", "error": " ".join(str(error).split())[:300]})
                time.sleep(_ENDED_WITHIN)
                os._exit(1)
            incarnation.send({"status": "error", "error": describe(error)})
            raise
        replicas.note_open_gate(paths, group)
        epoch.scheduler = self
        self.heartbeat.idle()

    # --- what `KevlarScheduler` asks for while it is made, in this order

    def start_transfers(self) -> Outgoing | Incoming | None:
        plan = self._epoch.incarnation.plan
        if not plan.transfers_kv:
            return None
        from sglang_kevlar.kv.disaggregation.startup import start

        port = partial(meeting_port, plan, self._epoch.incarnation.group)
        return start(self, self._computes_prompts, plan.kevlar.advertise or LOOPBACK, port)

    def wait_for_turn(self) -> None:
        compile_sampler(self.device, get_exec().kernel.sampling_backend)
        if self._epoch.incarnation.ahead:
            self.compute_first_passes()
            self._epoch.incarnation.heartbeat.start()
            self._epoch.incarnation.wait_for_turn()
            self._epoch.weights.go_on()

    def take_over_pool(self) -> tuple[PersistentPool | None, PeerPools | None]:
        return self._kept_pool.take_over(self)

    def start_shadow(self) -> tuple[RankShadow | None, Promoter | None]:
        incarnation, orders = self._epoch.incarnation, self._epoch.orders
        place = (incarnation.group, incarnation.epoch, self._epoch.rank)
        return shadow.start(
            self, incarnation.plan, incarnation.paths, *place, None if orders is None else orders.frames
        )

    def make_weights(self) -> RankWeights | None:
        incarnation, rank = self._epoch.incarnation, self._epoch.rank
        place = (incarnation.group, incarnation.epoch)
        weights = self._epoch.weights
        return RankWeights(self, incarnation.plan, incarnation.paths, *place, rank, weights.offer(*place), weights.kept)

    # --- what the process wants to know, and to decide

    @property
    def orders(self) -> FaultInjectionServer | None:
        return self._epoch.orders

    def get_init_info(self) -> dict[str, Any]:
        said = super().get_init_info()
        weights = self._epoch.weights
        address = self._epoch.incarnation.plan.kevlar.advertise if self.transfers is not None else None
        return {
            **said,
            WEIGHTS_FROM: weights.origin(),
            WEIGHTS_AT: weights.endpoint,
            WEIGHTS_NAME: weights.kept.name if weights.kept is not None else "",
            FOR_PROMPTS: self._computes_prompts,
            KV_ADDRESS: address or "",
        }

    def ingest_requests(self, *args: Any, **kwargs: Any) -> list[Any]:
        if self._epoch.orders is not None:
            self._epoch.orders.obey(self.token_to_kv_pool_allocator)
        return super().ingest_requests(*args, **kwargs)
