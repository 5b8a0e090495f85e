"""See `v1_0.kv_api`. In SGLang 0.5.21 a request and a match hold the slots of their prefix."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

from sglang_kevlar.upstream.v0_5.flags_api import IS_0_5_21
from sglang_kevlar.upstream.v1_0 import kv_api as newest

if TYPE_CHECKING:
    import torch

EVICTIONS = ("evict", "evict_for_alloc")
#: The tree of 0.5.21 does not show whether a node is a leaf.
CAN_EVICT_LEAVES = False
#: In 0.5.21, a chunked prefill that skips insertion does not advance.
CAN_SKIP_INSERTION = not IS_0_5_21
DESCRIBES_POOLS = False
TRAITS = newest.TRAITS
trait = newest.trait
before_evictions = newest.before_evictions
unused_leaf = newest.unused_leaf
name_daemon_checkpoint = newest.name_daemon_checkpoint
loading_alone = nullcontext
has_packed_pages = newest.has_packed_pages


def cached_prefix(req: Any) -> int:
    return len(req.prefix_indices) if IS_0_5_21 else int(req.prefix_len)


def matched_slots(tree: Any, match: Any) -> torch.Tensor:
    if IS_0_5_21:
        return match.device_indices
    return tree.path_device_indices(match.last_device_node)[: match.device_prefix_len]


def has_radix_core(scheduler: Any) -> bool:
    return not scheduler.disable_radix_cache and hasattr(scheduler.tree_cache, "tree_core")


def has_bigram_keys(tree: Any) -> bool:
    return bool(getattr(getattr(tree, "tree_core", None), "is_eagle", False))


def evict(tree: Any, tokens: int = 0, window_tokens: int = 0, states: int = 0) -> None:
    from sglang.srt.mem_cache.base_prefix_cache import EvictParams

    tree.evict(EvictParams(num_tokens=tokens, swa_num_tokens=window_tokens, mamba_num=states))


def tokens_asked_for(amount: Any) -> int:
    return int(amount.num_tokens)


def is_keyed_by_tokens(req: Any) -> bool:
    return True


def has_only_tokens(request: Any) -> bool:
    others = (request.input_embeds, request.mm_inputs, request.positional_embed_overrides, request.session_params)
    return all(each is None for each in (*others, request.multi_item_delimiter_indices))


def fields_to_skip_insertion() -> dict[str, Any]:
    from sglang.srt.disaggregation.utils import FAKE_BOOTSTRAP_HOST

    return {"bootstrap_host": FAKE_BOOTSTRAP_HOST}


def spec_worker(scheduler: Any) -> Any:
    return scheduler.draft_worker


def draft_pool(worker: Any) -> Any:
    return worker.primary_draft_kv_pool


def kv_formats(resolved: Any) -> str:
    return ""


def refresh_derived_weights(updater: Any) -> None:
    pass


def daemon_lookup() -> tuple[Any, str]:
    from sglang.srt.weight_cache.ipc_loader import IpcModelLoader

    return IpcModelLoader, "_fetch_from_cache"


def replace_daemon_watchdog(watch: Callable[..., None]) -> None:
    client_class, _ = daemon_lookup()
    client_class._start_daemon_liveness_watchdog = watch


def state_grid(page_size: int) -> int:
    raise ValueError("recurrent states need SGLang 1.0")


def expected_pools(view: Any, model: Any) -> tuple[str, ...]:
    return ()
