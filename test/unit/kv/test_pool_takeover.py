"""A restarted rank rebuilds the radix tree from the persistent KV cache. Tree and allocator are SGLang's own."""

from __future__ import annotations

import random
import time
from array import array
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from kevlar_testing.fakes.scheduler_fakes import TextRequest
from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.mem_cache.allocator import PagedTokenToKVPoolAllocator, TokenToKVPoolAllocator  # noqa: E402
from sglang.srt.mem_cache.base_prefix_cache import EvictParams, MatchPrefixParams  # noqa: E402
from sglang.srt.mem_cache.cache_init_params import CacheInitParams  # noqa: E402
from sglang.srt.mem_cache.radix_cache import RadixKey  # noqa: E402
from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache  # noqa: E402

from sglang_kevlar.kv.persistent.memory import PoolMemory  # noqa: E402
from sglang_kevlar.kv.persistent.namespaces import Namespace  # noqa: E402
from sglang_kevlar.kv.persistent.page_hashes import Written, rows_of  # noqa: E402
from sglang_kevlar.kv.persistent.pool import PersistentPool  # noqa: E402
from sglang_kevlar.runtime.processes import persistent_memory  # noqa: E402
from sglang_kevlar.upstream.adapter import kv_api  # noqa: E402

SLOTS = 400
NAMESPACES = [Namespace("weights", None, None), Namespace("weights", None, "salt")]


def full_attention_only() -> dict[str, Any]:
    from sglang.srt.mem_cache.kv.plan import TREE_TOKEN, TreeSlot

    return {"tree_slots": (TreeSlot(component="FULL", family=TREE_TOKEN),)}


class Pool(PersistentPool):
    """The pool of one rank, without KV buffers."""

    def __init__(self, path: str, page: int, slots: int = SLOTS) -> None:
        kind = PagedTokenToKVPoolAllocator if page > 1 else TokenToKVPoolAllocator
        size = [slots, page] if page > 1 else [slots]
        allocator = kind(*size, torch.float32, "cpu", SimpleNamespace(), False)
        self.tree = UnifiedRadixCache(
            CacheInitParams(
                disable=False,
                req_to_token_pool=None,  # type: ignore[arg-type]
                token_to_kv_pool_allocator=allocator,
                page_size=page,
                **full_attention_only(),
            )
        )
        scheduler: Any = SimpleNamespace(page_size=page, tree_cache=self.tree, token_to_kv_pool_allocator=allocator)
        super().__init__(scheduler, PoolMemory(path), lambda numbers: numbers)
        self._begin("model")
        self._watch_allocations()

    def _give_out(self, slots: torch.Tensor) -> None:
        self._hashes.allocate(slots.numpy() // self.page)

    def write(self, namespace: Namespace, tokens: np.ndarray, before: np.ndarray) -> np.ndarray:
        """Write as a forward pass does whose cached prefix is the pages ``before``. Returns all pages of the
        context."""
        slots = self.allocator.alloc(len(tokens) - len(before) * self.page)
        pages = slots.numpy()[:: self.page] // self.page
        behind = self._hashes.hash_of(before[-1]) if len(before) else self._namespaces.add(namespace)
        assert behind is not None
        rows = rows_of(tokens[len(before) * self.page :], self.page, 0)
        self._hashes.keep(Written(behind, pages, rows), self._hashes.allocations)
        return np.concatenate([before, pages])

    def cached(self, namespace: Namespace, tokens: np.ndarray) -> list[int]:
        key = RadixKey(array("q", tokens.tobytes()), namespace.extra_key, cache_salt=namespace.cache_salt)
        return kv_api.matched_slots(self.tree, self.tree.match_prefix(MatchPrefixParams(key=key))).tolist()


@pytest.fixture
def path(tmp_path):
    persistent_memory.create(f"{tmp_path}/pools", ["g0.rank0"])
    return f"{tmp_path}/pools/g0.rank0"


def written(pool: Pool, draw: random.Random, left: int) -> list[tuple[Namespace, np.ndarray, np.ndarray]]:
    """Write contexts with shared prefixes until few slots are ``left``. Returns each one's namespace, tokens, pages."""
    contexts: list[tuple[Namespace, np.ndarray, np.ndarray]] = []
    while pool.allocator.available_size() > left:
        namespace, tokens, pages = draw.choice(NAMESPACES), np.empty(0, np.int64), np.empty(0, np.int64)
        if contexts and draw.random() < 0.7:
            namespace, tokens, pages = draw.choice(contexts)
            shared = draw.randrange(len(pages) + 1)
            tokens, pages = tokens[: shared * pool.page], pages[:shared]
        # With so few different tokens, the same KV is often computed twice.
        own = np.array([draw.randrange(2) for _ in range(draw.randrange(1, 50 // pool.page) * pool.page)])
        tokens = np.append(tokens, own)
        contexts.append((namespace, tokens, pool.write(namespace, tokens, pages)))

    return contexts


@pytest.mark.parametrize("page", [1, 4])
@pytest.mark.parametrize("seed", range(5))
def test_restarted_rank_restores_all_prefixes_and_leaks_no_slot(path, page, seed):
    draw, pool = random.Random(seed), Pool(path, page)
    contexts = written(pool, draw, 60)
    after = Pool(path, page)
    after.follow("weights")
    assert after.allocator.available_size() + after.tree.evictable_size() == SLOTS
    for namespace, tokens, _ in contexts:
        slots = np.array(after.cached(namespace, tokens))
        assert len(slots) == len(tokens)
        assert (after._hashes._tokens[slots // page, slots % page] == tokens).all()


def test_most_recently_used_prefix_is_evicted_last(path):
    pool = Pool(path, 1)
    order = random.Random(0).sample(range(10), 10)
    for number in order:
        pool.write(NAMESPACES[0], np.arange(30) + 100 * number, np.empty(0, int))
    after = Pool(path, 1)
    after.follow("weights")
    for count in range(1, 10):
        after.tree.evict(EvictParams(num_tokens=30))
        keys = [RadixKey(array("q", [100 * number])) for number in order]
        left = [after.tree.tree_core.match_full_device_prefix(key)[0] for key in keys]
        assert left == [0] * count + [1] * (10 - count)


@pytest.mark.slow
@pytest.mark.parametrize(("length", "page"), [(250, 1), (2000, 1), (16_000, 1), (2000, 16)])
def test_time_to_restore_a_million_tokens(path, length, page):
    slots, draw = 1_000_000, np.random.default_rng(0)
    pool = Pool(path, page, slots)
    pool.allocator.free_pages = torch.from_numpy(draw.permutation(slots // page) + 1)  # as after long service
    while pool.allocator.available_size() >= length:
        pool.write(NAMESPACES[0], draw.integers(0, 1 << 40, length), np.empty(0, int))
    began = time.monotonic()
    after = Pool(path, page, slots)
    after.follow("weights", at_once=False)
    wait_for_progress = time.monotonic()
    while after._rest is not None:
        after.place_some()
    print(
        f"contexts of {length} tokens in pages of {page}: requests go on after {wait_for_progress - began:.2f} s,",
        end=" ",
    )
    print(f"and steps take {time.monotonic() - wait_for_progress:.2f} s longer")
    assert after.tree.evictable_size() == slots // length * length


def request(namespace: Namespace, tokens: np.ndarray) -> Any:
    """A request with the fields that a pool reads."""
    fields = dict.fromkeys(["input_embeds", "positional_embed_overrides", "beam_group", "session"])
    fields |= {"extra_key": namespace.extra_key, "cache_salt": namespace.cache_salt, "skip_radix_cache_insert": False}
    return TextRequest(
        origin_input_ids=array("q", tokens.tobytes()),
        output_ids=array("q"),
        sampling_params=SimpleNamespace(custom_params=None),
        **fields,
    )


@pytest.mark.parametrize("page", [1, 4])
@pytest.mark.parametrize("seed", range(12))
def test_requests_hit_their_prefix_while_the_tree_is_rebuilt_between_steps(path, page, seed):
    draw, pool = random.Random(seed), Pool(path, page, 4000)
    contexts = written(pool, draw, 60 if seed % 2 else 2000)
    after = Pool(path, page, 4000)
    after.follow("weights", at_once=False)
    assert after._rest is not None
    evicted = False
    while after._rest is not None:
        assert after.allocator.available_size() + after.tree.evictable_size() == 4000
        namespace, tokens, _ = draw.choice(contexts)
        after.place_for(request(namespace, tokens))
        slots = np.array(after.cached(namespace, tokens), int)
        assert evicted or len(slots) == len(tokens)
        held = after._hashes._tokens[slots // page, slots % page]
        assert (held == tokens[: len(slots)]).all()
        if draw.random() < 0.3:
            wanted = draw.randrange(page, 800, page)
            after.allocator.evict_to_free_tokens(after.tree, wanted)
            slots = after.allocator.alloc(wanted)
            evicted = True
            assert slots is not None, "what was left holds no memory that is needed"
            after.allocator.free(slots)
        after.place_some()
    assert after.allocator.available_size() + after.tree.evictable_size() == 4000
    assert "evict" not in vars(after.tree)
