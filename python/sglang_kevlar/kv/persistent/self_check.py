"""The self-check of the persistent KV pool."""

from __future__ import annotations

from typing import TYPE_CHECKING

from sglang.srt.mem_cache.radix_cache import RadixKey

from sglang_kevlar.kv.common.insertion import cached_slots
from sglang_kevlar.kv.common.keys import CHECK_CONTENT
from sglang_kevlar.kv.persistent.pool import PersistentPool
from sglang_kevlar.upstream.adapter import kv_api
from sglang_kevlar.worker.interfaces import CheckSteps
from sglang_kevlar.worker.self_check import CannotCheckError, WrongResultError, greedy, prompt_for, run_one

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler


def check_restore(scheduler: Scheduler, pool: PersistentPool) -> CheckSteps:
    """The radix tree that is rebuilt from the page hashes must have the slots that SGLang's own tree had."""
    prompt = prompt_for(scheduler)
    pool.follow(CHECK_CONTENT)
    try:
        req = yield from run_one(greedy(prompt, 3))
        if not kv_api.has_radix_core(scheduler):
            raise CannotCheckError("the prefix cache is not SGLang's radix tree")
        context = prompt + req.output_ids[:2]
        before = cached_slots(scheduler.tree_cache, RadixKey(context)).tolist()
        scheduler.empty_radix_tree()
        pool.begin_anew()
        pool.follow(CHECK_CONTENT)
        after = cached_slots(scheduler.tree_cache, RadixKey(context)).tolist()
        yield []  # a host cache may be writing the restored pages
    finally:
        pool.clear()
        pool.begin_anew()
    if after[: len(before)] != before:
        raise WrongResultError(f"the {len(after)} restored slots are not the {len(before)} that held the request's KV")
