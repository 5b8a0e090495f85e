"""Describes what the model of a rank keeps for a context, or says why that cannot be replicated."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from sglang.srt.arg_groups.overrides import resolving_view

from sglang_kevlar.kv.replication import support
from sglang_kevlar.kv.replication.description import Description, Part, Slots
from sglang_kevlar.kv.replication.pool_parts import classes_of, parts_of
from sglang_kevlar.kv.replication.undescribed import undescribed
from sglang_kevlar.upstream.adapter import kv_api

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler

logger = logging.getLogger(__name__)

#: the component of the radix tree that owns each kind of slots
_COMPONENTS = {Slots.FULL: "FullComponent", Slots.WINDOW: "SWAComponent", Slots.STATE: "MambaComponent"}


def describe(scheduler: Scheduler) -> Description:
    """Raises ValueError with the reason if the model's contexts cannot be replicated."""
    try:
        allocator = scheduler.token_to_kv_pool_allocator
        if refusal := support.decide(_setup(scheduler)).refusal:
            raise ValueError(refusal)
        description = describe_pool(allocator.get_kvcache(), draft_pool(scheduler))
        _check_tree(scheduler.tree_cache, allocator, description)
    except (AttributeError, LookupError, NotImplementedError) as error:
        raise ValueError(f"the KV pool of this SGLang release is not as expected ({error!r})") from error
    return description


def describe_pool(pool: Any, draft_pool: Any = None) -> Description:
    """``draft_pool`` is indexed by the slots of ``pool``."""
    parts = parts_of(pool)
    _check_parts(pool, pool, parts)
    if not any(part.slots is Slots.FULL for part in parts):
        raise ValueError("a model or pipeline stage without a layer of full attention is not supported")
    if draft_pool is not None:
        parts += _draft_parts(draft_pool, pool)
    ran_end_to_end = support.END_TO_END_POOLS.issuperset(classes_of(pool))
    return Description(parts, _capacity(pool, Slots.FULL), pool.dtype, ran_end_to_end)


def draft_pool(scheduler: Scheduler) -> Any:
    """None if the draft model keeps nothing that a prefix hit would find."""
    worker = None if scheduler.spec_algorithm.is_none() else kv_api.spec_worker(scheduler)
    # NGRAM has no draft model, and DFLY reads the KV of the target. A ring begins anew after a prefix hit.
    if worker is None or scheduler.spec_algorithm.is_ngram() or kv_api.trait(worker, "draft_kv_ring") is not None:
        return None
    return kv_api.draft_pool(worker)


def _draft_parts(draft: Any, target: Any) -> list[Part]:
    try:
        parts = parts_of(draft)
        if kv_api.trait(draft, "follows_target_swa_ids"):
            parts = [replace(part, slots=Slots.WINDOW) for part in parts]
        _check_parts(draft, target, parts)
    except ValueError as reason:
        logger.warning("The draft model's KV is not replicated: %s. A migrated request may decode more slowly.", reason)
        return []
    # The pool of a draft model refers to the recurrent states of the target model.
    return [replace(part, name=f"draft {part.name}", is_draft=True) for part in parts if part.slots is not Slots.STATE]


def _check_parts(pool: Any, target: Any, parts: list[Part]) -> None:
    """The parts must be all that ``pool`` keeps, and have a row for each slot of ``target``."""
    if names := undescribed(pool, [buffer for part in parts for buffer in part.buffers]):
        raise ValueError(f"the KV pool holds {', '.join(names)}, which a copy would lack")
    for part in parts:
        if part.slots is not Slots.STATE:
            # The first page is padding.
            slots = (_capacity(target, part.slots) // target.page_size + 1) * target.page_size
            if slots == target.page_size or any(len(buffer) * part.row_slots < slots for buffer in part.buffers):
                raise ValueError(
                    f"the {part.name} of a {type(pool).__name__} lacks a row for each of the model's slots"
                )


def _capacity(pool: Any, slots: Slots) -> int:
    """DeepSeek V4's pool has other names, and its ``size`` is that of the window."""
    names = ("full_size", "size") if slots is Slots.FULL else ("swa_size", "size_swa")
    return next((int(getattr(pool, name)) for name in names if hasattr(pool, name)), 0)


def setup_of(view: Any, model: Any, pools: tuple[str, ...]) -> support.Setup:
    """What is known before a rank starts. ``view``: the resolved flags. ``model``: SGLang's ``ModelConfig``."""
    flags = {name: getattr(view, name) for name in support.FLAGS if hasattr(view, name)}
    return support.Setup(
        pools=pools,
        flags=flags | {"attn_dp_size": view.attn_dp_size},
        environment=os.environ,
        architecture=(model.hf_config.architectures or [""])[0],
        is_generation=model.is_generation,
        is_encoder_decoder=model.is_encoder_decoder,
        is_multimodal=model.is_multimodal,
    )


def _setup(scheduler: Scheduler) -> support.Setup:
    allocator, tree = scheduler.token_to_kv_pool_allocator, scheduler.tree_cache
    setup = setup_of(resolving_view(scheduler.server_args), scheduler.model_config, classes_of(allocator.get_kvcache()))
    flags = {**setup.flags, "disable_radix_cache": not kv_api.has_radix_core(scheduler)}
    if not scheduler.spec_algorithm.is_none():
        flags["speculative_algorithm"] = scheduler.spec_algorithm.name  # the draft's checkpoint can change it
    if not kv_api.trait(tree, "enable_mamba_extra_buffer"):
        flags["mamba_radix_cache_strategy"] = "no_buffer"
    built = {
        "attention backend": _backends(scheduler.tp_worker.model_runner.attn_backend, set()),
        "allocator": [allocator],
        "request table": [scheduler.req_to_token_pool],
        "radix tree component": kv_api.trait(tree, "components").values(),
    }
    classes = {kind: tuple(type(each).__name__ for each in objects) for kind, objects in built.items()}
    return replace(setup, flags=flags, classes=classes)


def _backends(backend: Any, seen: set[int]) -> Iterator[Any]:
    """``backend``, and the backends that it wraps."""
    seen.add(id(backend))
    yield backend
    for value in vars(backend).values():
        for each in value if isinstance(value, list | tuple) else [value]:
            if id(each) not in seen and any(base.__name__ == "AttentionBackend" for base in type(each).__mro__):
                yield from _backends(each, seen)


def _check_tree(tree: Any, allocator: Any, description: Description) -> None:
    """A promotion fills exactly the slots that the radix tree asks of a prefix."""
    components = list(tree.components.values())
    needed = sorted({_COMPONENTS[part.slots] for part in description.parts if not part.is_draft})
    if (found := sorted(type(each).__name__ for each in components)) != needed:
        raise ValueError(
            f"the radix tree has {', '.join(found)}, but this rank's pool has parts for {', '.join(needed)}"
        )
    is_gated = all(kv_api.trait(each, "gates_prefix_match") for each in components)
    if not is_gated or kv_api.trait(allocator, "swa_req_ring"):
        raise ValueError("a sliding window that belongs to its request, and not to the radix tree, is not supported")
