"""Lets a rank on a GPU outlive its epoch (``--reform on``).

The rank loads its weights before it joins an epoch. When the epoch ends because another rank has crashed, the rank
drops its scheduler, keeps the weights, and waits for the supervisor's next order.
"""

from __future__ import annotations

import gc
import os
import signal
import weakref
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from sglang.srt.managers.io_struct import FreezeGCReq

from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.rank_reuse import communicators, device_aborts, teardown
from sglang_kevlar.rank_reuse.epoch_loop import EpochLoop
from sglang_kevlar.rank_reuse.reform_method import LEAVE
from sglang_kevlar.rank_reuse.retained_model import RetainedModel, why_not
from sglang_kevlar.runtime.bootstrap import Incarnation
from sglang_kevlar.worker.interfaces import Handler, RankPlugin
from sglang_kevlar.worker.rank import Rank

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler


def why_no_reform(rank: Rank) -> str | None:
    if rank.membership.plan.transfers_kv:
        return "SGLang's KV transfer cannot be stopped without ending the process"
    return why_not(rank.server_args)


class ReformPlugin(RankPlugin):
    """Lets a scheduler end while its process survives. It belongs to the process, and joins each of its epochs."""

    def __init__(self, rank: Rank) -> None:
        """Loads the weights."""
        self._loop = EpochLoop()
        #: Why the rank has left the epoch: "" if the supervisor asked it to, or an error. None while it has not left.
        self.left_because: str | None = None
        self._scheduler: Any = None
        plan = rank.membership.plan
        if plan.spare_ranks:
            # Spare ranks take memory on some devices only. SGLang would refuse to start because of the imbalance.
            os.environ.setdefault("SGLANG_ENABLE_TP_MEMORY_INBALANCE_CHECK", "false")
        teardown.prepare()
        if plan.tp_size * plan.pp_size > 1:
            device_aborts.prepare()
        self._names = teardown.Names()
        self._model = RetainedModel()
        self._model.load(rank.server_args, rank.gpu_id, rank.tp_rank, rank.pp_rank)
        signal.signal(LEAVE, self._loop.on_signal)
        self._rescue = device_aborts.Rescue(LEAVE, lambda: self._loop.running, communicators.give_up)

    def leave(self, incarnation: Incarnation) -> None:
        """Free the scheduler, which nothing else may reference any more, and tell the supervisor."""
        remains = weakref.ref(self._scheduler)
        self._model.unbind()
        teardown.retire(self._scheduler)
        self._names.free()
        self._scheduler = None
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
        self.left_because = None

    def handlers(self) -> Mapping[type, Handler]:
        return {FreezeGCReq: self._freeze_gc}

    def start(self, scheduler: Scheduler) -> bool:
        self._scheduler = scheduler
        return True

    def add_init_info(self, info: InitInfo) -> None:
        info.startup_time = self._model.seconds_for(info.startup_time or {})

    def wrap_loop(self, loop: Callable[[], None]) -> Callable[[], None]:
        def run() -> None:
            self.left_because = self._loop.run(loop)

        return run

    def wrap_forward(self, run_batch: Callable[..., Any]) -> Callable[..., Any]:
        return partial(self._loop.forward_pass, run_batch)

    def before_messages(self, messages: list[Any]) -> None:
        self._model.observe(messages)

    def _freeze_gc(self, request: FreezeGCReq) -> None:
        # Permanent objects are frozen already, and the scheduler's own must be freed after the epoch. So only the
        # detokenizer gets the request.
        self._scheduler.ipc_channels.send_to_detokenizer.send_output(request, request)
