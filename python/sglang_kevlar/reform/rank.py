"""Lets a rank on a GPU outlive its epoch (``--reform on``).

The rank loads its weights before it joins an epoch. When the epoch ends because another rank died, it drops its
scheduler, keeps the weights, and waits for the next order.
"""

from __future__ import annotations

import gc
import logging
import os
import signal
import weakref
from functools import partial
from typing import TYPE_CHECKING, Any

from sglang.srt.server_args import PortArgs, ServerArgs

from sglang_kevlar.reform import communicators, device_aborts, teardown
from sglang_kevlar.reform.epoch_loop import EpochLoop
from sglang_kevlar.reform.policy import LEAVE
from sglang_kevlar.reform.retained_model import RetainedModel, why_not
from sglang_kevlar.worker.rank_scheduler import RankEpoch, RankScheduler

if TYPE_CHECKING:
    from sglang_kevlar.worker.rank import Rank

logger = logging.getLogger(__name__)


def serve(rank: Rank, server_args: ServerArgs, gpu_id: int) -> bool:
    """Serve in one epoch after the other, or in a single one if the process cannot go on behind it.

    Returns whether the process ended as it should.
    """
    sends = "SGLang's transfer of KV ends only with its process" if rank.membership.plan.transfers_kv else None
    if (reason := sends or why_not(server_args)) is not None:
        logger.info("When one rank dies, all ranks of the group start again: %s", reason)
        return rank.serve(server_args, gpu_id)
    return SurvivingRank(rank, server_args, gpu_id).serve()


class SurvivingRank:
    """What this process keeps from one epoch to the next."""

    def __init__(self, rank: Rank, server_args: ServerArgs, gpu_id: int) -> None:
        self._rank, self._server_args, self._gpu_id = rank, server_args, gpu_id
        self.loop = EpochLoop()
        #: why the rank has left the epoch: "" if it was asked to, or an error. None while it has not left.
        self.left_because: str | None = None
        plan = rank.membership.plan
        if plan.spare_ranks:
            # Spare ranks take memory on some devices only. Upstream would refuse to start because of the difference.
            os.environ.setdefault("SGLANG_ENABLE_TP_MEMORY_INBALANCE_CHECK", "false")
        teardown.prepare()
        if plan.tp_size * plan.pp_size > 1:
            device_aborts.prepare()
        self._names = teardown.Names()
        self.kept = RetainedModel()
        self.kept.load(server_args, gpu_id, rank.tp_rank, rank.pp_rank)
        signal.signal(LEAVE, self.loop.on_signal)
        self._rescue = device_aborts.Rescue(LEAVE, lambda: self.loop.running, communicators.give_up)

    def serve(self) -> bool:
        gc.collect()
        gc.freeze()  # what exists now is never garbage; below we look for what is left of a scheduler
        membership = self._rank.membership
        membership.status.send({"status": "loaded", "can_leave": True})
        while (incarnation := membership.next_epoch()) is not None:
            self.left_because = None
            kind = partial(LeavingScheduler, self)
            scheduler = self._rank.run_scheduler(kind, self._server_args, incarnation, self._gpu_id)
            if scheduler is None or self.left_because is None:
                return scheduler is not None and bool(scheduler.gracefully_exit)
            remains = weakref.ref(scheduler)
            self._retire(scheduler)
            del scheduler
            gc.collect()
            if remains() is not None:
                gc.unfreeze()  # a client may have frozen the scheduler's objects, too (``/freeze_gc``)
                gc.collect()
                gc.freeze()
            if remains() is not None:
                # The next epoch would need memory for its KV pools while the old ones are still there.
                raise RuntimeError("the scheduler of the last epoch is still held by something")
            communicators.finish()
            incarnation.send({"status": "left", "error": self.left_because})
        return True

    def _retire(self, scheduler: RankScheduler) -> None:
        self.kept.unbind()
        teardown.retire(scheduler, scheduler.orders)
        self._names.free()


class LeavingScheduler(RankScheduler):
    """Can end although its process goes on."""

    def __init__(self, lasting: SurvivingRank, epoch: RankEpoch, server_args: ServerArgs, port_args: PortArgs) -> None:
        self._lasting = lasting
        super().__init__(epoch, server_args, port_args)

    def get_init_info(self) -> dict[str, Any]:
        said = super().get_init_info()
        return {**said, "startup_time": self._lasting.kept.seconds_for(said.get("startup_time") or {})}

    def run_event_loop(self) -> None:
        self._lasting.left_because = self._lasting.loop.run(super().run_event_loop)

    def process_input_requests(self, recv_reqs: list[Any]) -> None:
        self._lasting.kept.observe(recv_reqs)
        super().process_input_requests(recv_reqs)

    def run_batch(self, *args: Any, **kwargs: Any) -> Any:
        return self._lasting.loop.forward_pass(super().run_batch, *args, **kwargs)

    def handle_freeze_gc(self, recv_req: Any) -> None:
        # Objects that stay for ever are frozen already. The scheduler's own are freed after the epoch. So only the
        # detokenizer gets the request.
        self.ipc_channels.send_to_detokenizer.send_output(recv_req, recv_req)
