"""The prefix cache: its slots, its eviction, and what identifies the KV of a request."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from sglang_kevlar.upstream.adapter import is_1_0_1

if TYPE_CHECKING:
    import torch

#: the methods of the tree that evict; the first argument of each says how much
EVICTIONS = ("evict", "evict_for_alloc", "evict_pool_shortfalls", "evict_until", "reclaim_jointly")
#: Attributes that only some classes of pools, allocators, radix trees and draft workers have, with what holds for the
#: others. A test finds each name in SGLang's source, because a renamed one would read as its default.
TRAITS: dict[str, Any] = {
    "components": {},
    "draft_kv_ring": None,
    "enable_mamba_extra_buffer": False,
    "follows_target_swa_ids": False,
    "gates_prefix_match": True,
    "request_scoped": False,
    "swa_req_ring": False,
    "swa_uses_full_indices": False,
}


def trait(owner: Any, name: str) -> Any:
    return getattr(owner, name, TRAITS[name])


def matched_slots(tree: Any, match: Any) -> torch.Tensor:
    """The slots of the prefix that ``tree.match_prefix`` has found, valid until the next allocation or eviction."""
    return tree.path_device_indices(match.last_device_node)[: match.device_prefix_len]


def has_radix_core(scheduler: Any) -> bool:
    """Whether the prefix cache is SGLang's own radix tree. Flags and plugins can choose other caches."""
    return not scheduler.disable_radix_cache and hasattr(scheduler.tree_cache, "tree_core")


def has_bigram_keys(tree: Any) -> bool:
    """Whether the keys are pairs of tokens. With EAGLE, the draft model's KV of a token depends on the next one."""
    return hasattr(tree, "tree_core") and bool(tree.tree_core.is_eagle)


def evict(tree: Any, tokens: int = 0, window_tokens: int = 0, states: int = 0) -> None:
    """Free at least so many slots of full attention, slots of sliding-window attention, and recurrent states."""
    from sglang.srt.mem_cache.base_prefix_cache import EvictParams

    windows = dict.fromkeys(tree._window_sub_pools_by_slot().values(), window_tokens) if window_tokens else {}
    tree.evict(EvictParams(num_tokens=tokens, window_num_tokens=windows, mamba_num=states))


def before_evictions(
    tree: Any, evict_first: Callable[[Callable[[], bool], Callable[[int], bool]], None]
) -> Callable[[], None]:
    """Call ``evict_first(is_short, evict_leaf)`` before the tree chooses what to evict. Returns what ends that.

    ``is_short()``: whether more slots of full attention must be freed. ``evict_leaf(node)`` takes an `unused_leaf`, and
    returns whether its slots were freed.
    """
    from sglang.srt.mem_cache.unified_cache.components import ComponentType

    evict_components, full = tree._evict_components, ComponentType.FULL

    def evict_in_order(request_by_type: dict[Any, int], tracker: dict[Any, int], **options: Any) -> None:
        def evict_leaf(node: int) -> bool:
            freed = tracker[full]
            tree._evict_leaf_with_backup(node, tracker)
            return tracker[full] > freed

        evict_first(lambda: tracker[full] < request_by_type[full], evict_leaf)
        evict_components(request_by_type, tracker, **options)

    tree._evict_components = evict_in_order
    return lambda: delattr(tree, "_evict_components")


def unused_leaf(tree: Any, key: Any, first: int) -> int | None:
    """The last node of ``key``, if it can be evicted, and has only tokens of ``key`` from position ``first`` on."""
    matched, node, _ = tree.tree_core.match_full_device_prefix(key)
    if matched <= first:
        return None
    (path,) = tree.tree_core.collect_path_info([node])
    if path[-1].num_children or path[-1].path_start < first or path[-1].path_end > matched:
        return None
    # The tree does not show its locks. A further lock on a locked node protects no further tokens.
    evictable, lock = tree.evictable_size(), tree.inc_lock_ref(node)
    was_locked = tree.evictable_size() == evictable
    tree.dec_lock_ref(node, lock.to_dec_params())
    return None if was_locked else int(node)


def tokens_asked_for(amount: Any) -> int:
    """The slots of full attention in the first argument of one of `EVICTIONS`."""
    from sglang.srt.mem_cache.kv.alloc.demand import KVDemand

    return int(amount.full_tokens if isinstance(amount, KVDemand) else amount.num_tokens)


def is_keyed_by_tokens(req: Any) -> bool:
    """Whether the request's tokens, ``extra_key`` and ``cache_salt`` are all that the radix tree compares.

    A bidirectional prefix is computed whole, so its KV is never taken from a cache.
    """
    return req.mm_cache_proof is None and not req.media_prefix_identity.boundaries and req.bidir_prefix_len < 0


def has_only_tokens(request: Any) -> bool:
    """Whether a tokenized request has no input but its token ids, and computes their KV in the ordinary way."""
    others = (request.input_embeds, request.mm_inputs, request.positional_embed_overrides, request.session_params)
    return (
        all(each is None for each in (*others, request.multi_item_delimiter_indices)) and request.bidir_prefix_len < 0
    )


def fields_to_skip_insertion() -> dict[str, Any]:
    """The fields of a tokenized request that may use the radix tree's KV, but adds none. SGLang marks the warm-up
    requests of PD disaggregation this way."""
    from sglang.srt.disaggregation.mode import FAKE_BOOTSTRAP_HOST

    return {"bootstrap_host": FAKE_BOOTSTRAP_HOST}


def spec_worker(scheduler: Any) -> Any:
    """The worker of speculative decoding, or None if this rank has none."""
    return scheduler.draft_worker if is_1_0_1() else scheduler.spec_worker


def draft_pool(worker: Any) -> Any:
    """The KV pool of a `spec_worker`'s draft model. None unless it has its own, with the slots of the target's pool."""
    has_target_slots = is_1_0_1() or worker.token_indexed_draft_runners()
    return worker.primary_draft_kv_pool if has_target_slots else None


def has_packed_pages(pool: Any) -> bool:
    """Whether this is an MLA pool whose pages keep the parts of a token's KV apart, so that a row is not a token."""
    return bool(getattr(pool, "mla_seg_page_layout", False))


def kv_formats(resolved: Any) -> str:
    """The flags that change the format of some KV without changing the pool's ``dtype``."""
    if is_1_0_1():
        return ""
    return f"{resolved.kv_cache_dtype_skip_layers} {resolved.enable_bf16_indexer} {resolved.hicache_mamba_dtype}"


def refresh_derived_weights(updater: Any) -> None:
    """Renew what the target model has cached of its weights, after they were overwritten without its loader."""
    if is_1_0_1():
        return
    from sglang.srt.model_executor.model_runner_components.weight_updater import _DirectWeightUpdateRefreshable

    for _, runner in updater._select_runners("target"):
        for module in runner.model.modules():
            if isinstance(module, _DirectWeightUpdateRefreshable):
                module._refresh_after_direct_weight_update()


def daemon_lookup() -> tuple[Any, str]:
    """The class that asks a weight cache daemon for weights, and the name of the method that does.

    The class has a ``socket_path``. The method takes a ``device_config``, and returns None if there is no daemon.
    """
    if is_1_0_1():
        from sglang.srt.weight_cache.ipc_loader import WeightCacheModelLoader

        return WeightCacheModelLoader, "_fetch_from_cache"
    from sglang.srt.weight_cache.sources.local_daemon import LocalDaemonSource

    return LocalDaemonSource, "discover_publication"


def replace_daemon_watchdog(watch: Callable[..., None]) -> None:
    """Call ``watch(client, pid, fatal=...)`` in place of SGLang's watchdog, once a daemon's weights are mapped.

    ``client`` is of the class of `daemon_lookup`. Without ``fatal``, the weights outlive the daemon.
    """
    client_class, name = daemon_lookup()
    if is_1_0_1():
        client_class._start_daemon_liveness_watchdog = watch
        return
    from sglang.srt.weight_cache import legacy_ipc
    from sglang.srt.weight_cache.sources import local_daemon

    look_up = getattr(client_class, name)

    def look_up_and_watch(client: Any, **options: Any) -> Any:
        # SGLang's watchdog is a function that does not know the client.
        for module in (legacy_ipc, local_daemon):
            module.start_daemon_liveness_watchdog = partial(watch, client)
        return look_up(client, **options)

    setattr(client_class, name, look_up_and_watch)


def name_daemon_checkpoint(name: str) -> None:
    """Make a daemon and its rank identify their checkpoint by ``name``, and not by its path."""
    from sglang.srt.weight_cache import config

    if is_1_0_1():
        from sglang.srt.weight_cache import ipc_loader as loader
    else:
        from sglang.srt.weight_cache import snapshot_loader as loader
    config.path_checkpoint_id = loader.path_checkpoint_id = lambda: name


@contextmanager
def loading_alone() -> Iterator[None]:
    """Inside this context, a rank loads its weights without waiting for the other ranks."""
    if is_1_0_1():
        yield
        return
    from sglang.srt.distributed import bootstrap
    from sglang.srt.model_executor.model_runner_components import load_model_utils
    from sglang.srt.weight_cache import snapshot_loader

    with (
        patch.object(bootstrap, "_prewarm_nccl", lambda: None),
        patch.object(load_model_utils, "resolve_load_group", lambda _: None),
        patch.object(snapshot_loader, "resolve_load_group", lambda _: None),
    ):
        yield


def state_grid(page_size: int) -> int:
    """The interval in tokens at which SGLang snapshots the recurrent state of a decoding request."""
    from sglang.srt.runtime_context import mamba_track_grid

    return int(mamba_track_grid(page_size))


def expected_pools(view: Any, model: Any) -> tuple[str, ...]:
    """The class of the KV pool that a rank will build, and that of its full-attention layers if it is another.

    ``view``: the resolved flags. ``model``: SGLang's ``ModelConfig``. This follows the choices of
    ``KVCacheConfigurator``, which needs a loaded model, for the flags that KV cache replication accepts. Empty if the
    classes are unknown.
    """
    from sglang.srt.configs import model_config as configs
    from sglang.srt.configs.hybrid_arch import mambaish_config

    config = model.hf_config
    if configs.uses_compressed_kv_attention(config):
        return ("Ernie5_5TokenToKVPool" if model.mla_layer_ids else "DeepSeekV4TokenToKVPool",)
    if model.attention_arch == configs.AttentionArch.MLA:
        rows = "DSATokenToKVPool" if configs.is_deepseek_dsa(config) else "MLATokenToKVPool"
    else:
        rows = "PageMajorMHATokenToKVPool" if view.enable_page_major_kv_layout else "MHATokenToKVPool"
    if model.is_hybrid_swa:
        return "SWAKVPool", rows
    if configs.is_minimax_sparse(config):
        algorithm = view.speculative_algorithm
        is_packed = configs.uses_minimax_m3_packed_nvfp4_kv(model.quantization, speculative_algorithm=algorithm)
        return ("MiniMaxM3Nvfp4KVPool" if is_packed else "MiniMaxSparseKVPool",)
    if configs.is_unlimited_ocr_v2(config):
        return ("UnlimitedOCRV2KVPool",)
    return (_pool_with_states(config), rows) if mambaish_config(model) else (rows,)


def _pool_with_states(config: Any) -> str:
    from sglang.srt.configs.nemotron_shortcut import sdsa_index_head_dim
    from sglang.srt.layers.attention.qsa.config import parse_qsa_profile

    if sdsa_index_head_dim(config) is not None:
        return "SdsaTokenToKVPool"
    return "HybridLinearKVPool" if parse_qsa_profile(config) is None else "QSATokenToKVPool"
