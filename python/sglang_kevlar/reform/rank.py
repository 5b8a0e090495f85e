"""Lets a rank on a GPU outlive its epoch (``--reform on``).

The rank loads its weights before it joins an epoch. When the epoch ends because another rank has crashed, the rank
drops its scheduler, keeps the weights, and waits for the supervisor's next order.
"""

from __future__ import annotations

import gc
import logging
import os
import signal
import weakref
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from sglang.srt.managers.io_struct import FreezeGCReq

from sglang_kevlar.reform import communicators, device_aborts, teardown
from sglang_kevlar.reform.epoch_loop import EpochLoop
from sglang_kevlar.reform.policy import LEAVE
from sglang_kevlar.reform.retained_model import RetainedModel, why_not
from sglang_kevlar.runtime.bootstrap import Incarnation
from sglang_kevlar.worker.interfaces import Handler, RankPlugin
from sglang_kevlar.worker.rank import EpochFeatures, MakeFeatures, Rank

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler

logger = logging.getLogger(__name__)


def serve(rank: Rank, make_features: MakeFeatures) -> bool:
    """Serve one epoch after another, or a single epoch if the flags do not let the process outlive it.

    Returns whether the exit is clean.
    """
    sends = (
        "SGLang's KV transfer cannot be stopped without ending the process"
        if rank.membership.plan.transfers_kv
        else None
    )
    if (reason := sends or why_not(rank.server_args)) is not None:
        logger.info("Re-forming is off, so all ranks of the group restart when one crashes: %s", reason)
        return rank.serve(make_features)
    return SurvivingRank(rank, make_features).serve()


class SurvivingRank:
    """The state that this process keeps from one epoch to the next."""

    def __init__(self, rank: Rank, make_features: MakeFeatures) -> None:
        self._rank, self._make_features = rank, make_features
        self.loop = EpochLoop()
        #: Why the rank has left the epoch: "" if the supervisor asked it to, or an error. None while it has not left.
        self.left_because: str | None = None
        plan = rank.membership.plan
        if plan.spare_ranks:
            # Spare ranks take memory on some devices only. SGLang would refuse to start because of the imbalance.
            os.environ.setdefault("SGLANG_ENABLE_TP_MEMORY_INBALANCE_CHECK", "false")
        teardown.prepare()
        if plan.tp_size * plan.pp_size > 1:
            device_aborts.prepare()
        self._names = teardown.Names()
        self.model = RetainedModel()
        self.model.load(rank.server_args, rank.gpu_id, rank.tp_rank, rank.pp_rank)
        signal.signal(LEAVE, self.loop.on_signal)
        self._rescue = device_aborts.Rescue(LEAVE, lambda: self.loop.running, communicators.give_up)

    def serve(self) -> bool:
        gc.collect()
        gc.freeze()  # what exists now never becomes garbage, so the collections below scan only the scheduler's objects
        membership = self._rank.membership
        membership.status.send({"status": "loaded", "can_leave": True})
        while (incarnation := membership.next_epoch()) is not None:
            self.left_because = None
            scheduler = self._rank.run_scheduler(incarnation, self._features)
            if scheduler is None or self.left_because is None:
                return scheduler is not None and bool(scheduler.gracefully_exit)
            remains = weakref.ref(scheduler)
            self.model.unbind()
            teardown.retire(scheduler)
            self._names.free()
            del scheduler
            gc.collect()
            if remains() is not None:
                gc.unfreeze()  # a client may have frozen the scheduler's objects, too (``/freeze_gc``)
                gc.collect()
                gc.freeze()
            if remains() is not None:
                # The next epoch would allocate its KV pools while the old ones still take their memory.
                raise RuntimeError("the scheduler of the previous epoch is still referenced, and cannot be freed")
            communicators.finish()
            incarnation.send({"status": "left", "error": self.left_because})
        return True

    def _features(self, incarnation: Incarnation) -> EpochFeatures:
        connectors, plugins = self._make_features(incarnation)
        return EpochFeatures(connectors, [ReformPlugin(self), *plugins])


class ReformPlugin(RankPlugin):
    """Lets a scheduler end while its process survives."""

    def __init__(self, rank: SurvivingRank) -> None:
        self._rank = rank

    def handlers(self) -> Mapping[type, Handler]:
        return {FreezeGCReq: self._freeze_gc}

    def start(self, scheduler: Scheduler) -> bool:
        self._scheduler = scheduler
        return True

    def add_init_info(self, info: dict[str, Any]) -> None:
        info["startup_time"] = self._rank.model.seconds_for(info.get("startup_time") or {})

    def wrap_loop(self, loop: Callable[[], None]) -> Callable[[], None]:
        def run() -> None:
            self._rank.left_because = self._rank.loop.run(loop)

        return run

    def wrap_forward(self, run_batch: Callable[..., Any]) -> Callable[..., Any]:
        return partial(self._rank.loop.forward_pass, run_batch)

    def before_messages(self, messages: list[Any]) -> None:
        self._rank.model.observe(messages)

    def _freeze_gc(self, request: FreezeGCReq) -> None:
        # Permanent objects are frozen already, and the scheduler's own must be freed after the epoch. So only the
        # detokenizer gets the request.
        self._scheduler.ipc_channels.send_to_detokenizer.send_output(request, request)
