"""Connects a scheduler to the weights feature: weights and adapters that outlive an epoch, and transfers."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.kv.messages import ShadowPlanReq
from sglang_kevlar.runtime.bootstrap import Incarnation
from sglang_kevlar.upstream import contract
from sglang_kevlar.weights.adapter_replay import ADAPTER_CHANGES
from sglang_kevlar.weights.messages import FetchWeightsReq, ServeWeightsReq
from sglang_kevlar.weights.rank.adapter_copies import AdapterCopies
from sglang_kevlar.weights.rank.adapters import RankAdapters
from sglang_kevlar.weights.rank.changes import REPORTED_CHANGES
from sglang_kevlar.weights.rank.loader import StartWeights
from sglang_kevlar.weights.rank.transfer import RankWeights
from sglang_kevlar.worker.interfaces import Handler, RankPlugin

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.server_args import ServerArgs


class WeightsPlugin(RankPlugin):
    changes_model = (FetchWeightsReq,)

    _transfers: RankWeights

    def __init__(self, loader: StartWeights, incarnation: Incarnation, rank: int) -> None:
        """``loader`` belongs to the process, and may have served earlier epochs."""
        self._loader, self._incarnation, self._rank = loader, incarnation, rank
        self._changes = loader.changes
        # Checked now, because `worker.rank` replaces SGLang's class `Scheduler` during the construction.
        self._copies_adapters = contract.holds("adapter-copies")
        loader.begin(ahead=incarnation.ahead)

    def around_init(self, server_args: ServerArgs) -> AbstractContextManager[None]:
        has_lora = server_args.enable_lora or server_args.lora_paths
        if not has_lora or not self._copies_adapters or self._changes.adapters is not None:
            return nullcontext()
        plan, copies = self._incarnation.plan, AdapterCopies(self._incarnation.paths.adapters, self._incarnation.group)
        on_one_host = len(plan.ranks) == plan.tp_size * plan.pp_size
        self._changes.adapters = RankAdapters(copies, self._rank, self._rank // plan.tp_size, on_one_host)
        return self._changes.adapters.installed()

    def handlers(self) -> Mapping[type, Handler]:
        return {
            **({} if self._changes.adapters is None else self._changes.adapters.handlers()),
            ServeWeightsReq: lambda request: self._transfers.serve(request),
            FetchWeightsReq: lambda request: self._transfers.fetch(request),
            ShadowPlanReq: lambda plan: self._transfers.follow(plan.content),
        }

    def on_promoted(self) -> None:
        self._loader.promote()

    def start(self, scheduler: Scheduler) -> bool:
        incarnation, loader = self._incarnation, self._loader
        place = (incarnation.group, incarnation.epoch)
        self._scheduler = scheduler
        if not scheduler.is_reused:
            self._changes.forget()
        self._transfers = RankWeights(
            scheduler, incarnation.plan, incarnation.paths, *place, self._rank, loader.offer(*place), loader.gpu_weights
        )
        if self._changes.adapters is not None:
            self._changes.adapters.start(scheduler)
        return True

    def reported_after_reset(self) -> tuple[type, ...]:
        return REPORTED_CHANGES if self._changes.adapters is None else (*REPORTED_CHANGES, *ADAPTER_CHANGES)

    def add_init_info(self, info: InitInfo) -> None:
        loader = self._loader
        info.weights_from = loader.origin()
        info.weights_at = loader.endpoint
        info.weights_name = loader.weights_name
        if self._scheduler.is_reused:
            self._changes.report(info, [*self._scheduler.tp_worker.model_runner.weight_updater._model_update_group])
        if waited_s := loader.take_daemon_wait_s():
            timings = info.startup_time or {}
            info.startup_time = {**timings, "load_weight": timings.get("load_weight", 0.0) + waited_s}

    def before_messages(self, messages: list[Any]) -> None:
        self._loader.preload.before(messages)
        self._changes.observe(messages)
        self._transfers.before(messages)

    def after_messages(self) -> None:
        if (reply := self._transfers.poll()) is not None:
            self._scheduler.send_to_frontend(reply)

    def has_pending_work(self) -> bool:
        return self._transfers.needs_polling

    def on_weights_update_failed(self) -> None:
        self._changes.on_update_failed()
        self._transfers.failed()

    def close(self) -> None:
        self._transfers.stop()
