"""Connects a scheduler to the persistent KV cache: its own pool, and the pools of other groups on this host."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING, Any

from sglang.srt.runtime_context import get_parallel

from sglang_kevlar.core.group_messages import COPIES_KV, KV_REUSE_TOKENS
from sglang_kevlar.kv.messages import CopiedKvOutput, CopyKvEarlyReq, ShadowPlanReq
from sglang_kevlar.kv.persistent.peer_copy import CopyKvReq, PeerPools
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
        #: None if no other pool can be read
        self.peers: PeerPools | None = None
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
        self.pool, self.peers = self._pool_start.take_over(scheduler)
        if self.pool is None:
            return False
        parallel = get_parallel()
        self._scheduler, self._pool, self._pipelined = scheduler, self.pool, parallel.pp_size > 1
        only_source = self.peers is None and not scheduler.enable_hierarchical_cache
        self.restores_lazily = only_source and parallel.attn_dp_size == 1 and not self._pipelined
        return True

    def self_checks(self) -> Mapping[str, Check]:
        return {"persistent-kv": partial(check_restore, self._scheduler, self._pool)}

    def add_init_info(self, info: dict[str, Any]) -> None:
        info[KV_REUSE_TOKENS]["persistent-kv"] = int(self._pool.allocator.size) * get_parallel().attn_dp_size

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


class PeerCopyConnector(KVConnector):
    """Copies the KV that a request lacks from the pools of other groups (`kv.persistent.peer_copy`)."""

    exposes_kv = True
    needs = ("persistent-kv",)

    _peers: PeerPools

    def __init__(self, persistent: PersistentKVConnector, replicated: Callable[[], Collection[int] | None]) -> None:
        """``persistent`` must be before this connector in the scheduler's list.

        ``replicated`` returns the groups that replicate their KV to this rank, or None while replication is off.
        """
        self._persistent, self._replicated = persistent, replicated
        #: messages that wait for the next step, because a plan in this step must be applied first
        self._deferred: Sequence[Any] = ()

    def handlers(self) -> Mapping[type, Handler]:
        # Only `rewrite_messages` makes a `CopyKvReq`, and then the connector is active on all ranks.
        return {
            CopyKvReq: lambda order: None if self._persistent.pool is None else self._peers.copy(order),
            # This arrives only if the connector that would have taken it is switched off.
            CopyKvEarlyReq: lambda request: CopiedKvOutput(rid=request.rid, missing=len(request.tokens)),
        }

    def start(self, scheduler: Scheduler) -> bool:
        if self._persistent.peers is None:
            return False
        self._scheduler, self._peers = scheduler, self._persistent.peers
        return True

    def add_init_info(self, info: dict[str, Any]) -> None:
        info[COPIES_KV] = True

    def rewrite_messages(self, messages: list[Any]) -> list[Any]:
        if not (messages or self._deferred or self._peers.early):
            return messages
        messages, self._deferred = self._peers.until_plan([*self._deferred, *messages])
        messages = self._peers.with_copies(messages, self._replicated())
        for reply in self._peers.early.take_replies():
            self._scheduler.send_to_frontend(reply)
        return messages

    def has_pending_work(self) -> bool:
        return bool(self._deferred or self._peers.early)

    def lockstep_types(self) -> tuple[type, ...]:
        return (CopyKvReq,)

    def on_idle(self) -> bool:
        return bool(self._deferred or self._peers.early)

    def switch_off(self) -> list[Any]:
        return [*self._deferred]
