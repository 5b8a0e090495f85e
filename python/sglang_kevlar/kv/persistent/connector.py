"""Connects a scheduler to its persistent KV pool (``--keep-kv on``)."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING, Any

from sglang.srt.runtime_context import get_parallel

from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.kv.messages import ShadowPlanReq
from sglang_kevlar.kv.persistent.pool import PersistentPool
from sglang_kevlar.kv.persistent.self_check import check_restore
from sglang_kevlar.kv.persistent.startup import PoolStart
from sglang_kevlar.worker.interfaces import Check, Handler, KVConnector
from sglang_kevlar.worker.messages import WEIGHT_WRITERS

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req, ScheduleBatch
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.server_args import ServerArgs


class PersistentKVConnector(KVConnector):
    """Restores the KV that the previous rank has left, and hashes new pages so that the next rank can restore them."""

    exposes_kv = True
    followed_by_requests = (ShadowPlanReq,)  # the first plan restores the cache, which takes a while
    needs = ("persistent-kv",)

    #: the same as `pool`, for the hooks of an active connector
    _pool: PersistentPool

    def __init__(self, pool_start: PoolStart, weight_fetches: tuple[type, ...] = ()) -> None:
        """``weight_fetches``: message types that change the weights, besides SGLang's own."""
        self._pool_start = pool_start
        self._weight_writers = (*WEIGHT_WRITERS, *weight_fetches)
        #: None before `start`, and if the pool cannot outlive the rank
        self.pool: PersistentPool | None = None
        #: Whether restored pages may enter the radix tree on demand. Must be False if anything else looks up the tree
        #: to find out which KV to load, or if the ranks do not see the same requests in the same step.
        self.restores_lazily = False
        self._pipelined = False
        #: what `PersistentPool.begin_pass` has returned for the pass that is being launched
        self._begun: Any = None

    def around_init(self, server_args: ServerArgs) -> AbstractContextManager[None]:
        return self._pool_start.in_persistent_memory(server_args)

    def handlers(self) -> Mapping[type, Handler]:
        return {ShadowPlanReq: self._on_plan}

    def start(self, scheduler: Scheduler) -> bool:
        self.pool = self._pool_start.take_over(scheduler)
        if self.pool is None:
            return False
        parallel = get_parallel()
        self._scheduler, self._pool, self._pipelined = scheduler, self.pool, parallel.pp_size > 1
        self.restores_lazily = not (scheduler.enable_hierarchical_cache or parallel.attn_dp_size > 1 or self._pipelined)
        return True

    def self_checks(self) -> Mapping[str, Check]:
        return {"persistent-kv": partial(check_restore, self._scheduler, self._pool)}

    def add_init_info(self, info: InitInfo) -> None:
        info.add_kv_reuse("persistent-kv", int(self._pool.allocator.size) * get_parallel().attn_dp_size)

    def _on_plan(self, plan: ShadowPlanReq) -> None:
        if self.pool is not None:
            self.pool.follow(plan.content, at_once=not self.restores_lazily)

    def lockstep_types(self) -> tuple[type, ...]:
        return (ShadowPlanReq,)  # the ranks compare which pages they can restore

    def before_messages(self, messages: list[Any]) -> None:
        if messages and any(isinstance(message, self._weight_writers) for message in messages):
            self._pool.follow("")

    def load_for_request(self, req: Req) -> None:
        self._pool.place_for(req)

    def before_schedule(self) -> None:
        self._pool.place_some()

    def before_forward(self, batch: ScheduleBatch) -> None:
        self._begun = self._pool.begin_pass(batch)

    def after_forward(self, batch: ScheduleBatch, result: Any) -> None:
        begun, self._begun = self._begun, None
        if self._pipelined:
            # The pages of all stages get their hashes before the first stage sends the tokens to the client.
            self._pool.end_pass(batch, result, begun)
        else:
            result.kevlar_begun = begun

    def before_result(self, batch: ScheduleBatch, result: Any) -> None:
        if not self._pipelined:
            self._pool.end_pass(batch, result, result.kevlar_begun)

    def after_flush(self) -> None:
        self._pool.clear()

    def switch_off(self) -> list[Any]:
        if self.pool is not None:
            self.pool.stop()
        self.pool = None
        self._pool_start.give_up()
        return []

    def on_crash(self) -> None:
        self._pool.after_exception()
