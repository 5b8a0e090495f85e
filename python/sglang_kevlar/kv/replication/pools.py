"""Describes SGLang's pools. A pool that is not listed here may keep state that a copy would lose, and is refused."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from sglang.srt.mem_cache import memory_pool

from sglang_kevlar.kv.persistent import speculation
from sglang_kevlar.kv.persistent.allocation import buffers_of
from sglang_kevlar.kv.replication.description import Description, Part, Slots
from sglang_kevlar.worker.kv_pools import is_plain_pool

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler


def describe(scheduler: Scheduler) -> Description:
    """Raises ValueError with the reason if the model's contexts cannot be replicated."""
    if not speculation.is_known(scheduler.server_args) or scheduler.spec_algorithm.name == "FROZEN_KV_MTP":
        raise ValueError(f"the KV of this kind of {scheduler.spec_algorithm.name} draft model is not supported")
    if scheduler.model_config.is_encoder_decoder:
        raise ValueError("an encoder's KV is not keyed by tokens")
    return describe_pool(scheduler.token_to_kv_pool_allocator.get_kvcache(), speculation.draft_pool(scheduler))


def describe_pool(pool: Any, draft_pool: Any = None) -> Description:
    """``draft_pool`` has the same slots as ``pool``."""
    parts = _parts_of(pool)
    if draft_pool is not None:
        # A draft model's pool refers to the recurrent states of the target model.
        rows = [part for part in _parts_of(draft_pool) if part.slots is not Slots.STATE]
        parts += [replace(part, name=f"draft {part.name}", is_draft=True) for part in rows]
    return Description(parts, int(pool.size), pool.dtype)


def _parts_of(pool: Any) -> list[Part]:
    if type(pool).__name__ == "HybridLinearKVPool":
        states = [state for _, state, *_ in pool.mamba_pool._iter_transfer_state_entries()]
        return [*_parts_of(pool.full_kv_pool), Part("recurrent state", Slots.STATE, states)]
    if type(pool).__name__ == "SWAKVPool":
        window = [replace(part, name="sliding window", slots=Slots.WINDOW) for part in _parts_of(pool.swa_kv_pool)]
        return [*_parts_of(pool.full_kv_pool), *window]
    if not is_plain_pool(pool):
        raise ValueError(f"KV in a {type(pool).__name__} is not supported")
    is_mla = type(pool) is memory_pool.MLATokenToKVPool
    if not is_mla and pool.kv_cache_layout != "nhd":
        raise ValueError(f"the KV layout {pool.kv_cache_layout!r} is not supported")
    if not is_mla and pool.is_quantized_kv_cache:
        raise ValueError(f"KV that is quantised ({pool.quant_method.name}) is not supported")
    return [Part("KV", Slots.FULL, buffers_of(pool), is_shared=is_mla)]
