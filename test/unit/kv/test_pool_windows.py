"""Which prefixes of a sliding-window model can be reused."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from sglang_cpu import torchvision_shim

torchvision_shim.install()
pytest.importorskip("sglang")

from sglang.srt.mem_cache.allocator.swa import SWATokenToKVPoolAllocator  # noqa: E402
from sglang.srt.mem_cache.base_swa_memory_pool import BaseSWAKVPool  # noqa: E402
from sglang.srt.mem_cache.unified_cache.components import ComponentType  # noqa: E402

from sglang_kevlar.kv.persistent.page_hashes import PageHashTable, Written, hashes_behind, rows_of, words_of  # noqa: E402
from sglang_kevlar.kv.persistent.sliding_windows import SlidingWindows  # noqa: E402

SIZE, WINDOWS, NEEDED = 100, 40, 4


class Memory:
    """Fake persistent memory: a rank finds the pieces of its predecessor."""

    def __init__(self) -> None:
        self.pieces: dict[str, bytearray] = {}
        self.kv: list[np.ndarray] = []

    def take(self, size: int, what: str) -> bytearray:
        return self.pieces.setdefault(what, bytearray(size))


class Pool(BaseSWAKVPool):
    """The only part of the pool that SGLang's allocator uses."""

    full_kv_pool = swa_kv_pool = None
    swa_req_ring_size = None

    def __init__(self) -> None:
        pass

    def register_mapping(self, mapping: torch.Tensor) -> None:
        self.full_to_swa_index_mapping = mapping

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(name)


Pool.__abstractmethods__ = frozenset()


class Rank:
    def __init__(self, memory: Memory) -> None:
        self.allocator = SWATokenToKVPoolAllocator(SIZE, WINDOWS, 1, torch.float32, "cpu", Pool(), False)
        scheduler: Any = SimpleNamespace(
            page_size=1, token_to_kv_pool_allocator=self.allocator, tree_cache=SimpleNamespace(sliding_window_size=4)
        )
        self.windows = SlidingWindows(scheduler, memory, None)  # type: ignore[arg-type]

    def serve(self) -> Rank:
        self.windows.begin_pass(None)  # type: ignore[arg-type]
        return self

    def take_over(self, *paths: torch.Tensor, had: int = 0) -> list[tuple[int, int, int]]:
        """The insertions into the tree: begin, end, and the number of tokens without a window.

        Later paths share ``had`` tokens with the first.
        """
        found = []

        def insert(had: int, end: int, component_evicted_seqlens: dict[ComponentType, int]) -> None:
            found.append((had, end, component_evicted_seqlens[ComponentType.SWA]))

        self.windows.begin_takeover(lambda numbers: numbers)
        for number, path in enumerate(paths):
            self.windows.insert(path.numpy(), had if number else 0, insert)
        self.windows.end_takeover()
        return found


@pytest.fixture
def memory() -> Memory:
    return Memory()


def test_restarted_rank_restores_the_surviving_windows(memory: Memory) -> None:
    rank = Rank(memory).serve()
    long, short = rank.allocator.alloc(20), rank.allocator.alloc(3)
    rank.allocator.free_swa(long[:12])
    before = rank.allocator.full_to_swa_index_mapping.clone()
    after = Rank(memory)
    assert after.take_over(long, short) == [(0, 20, 12), (0, 3, 0)]
    assert torch.equal(after.allocator.full_to_swa_index_mapping, before)
    assert after.allocator.swa_available_size() == WINDOWS - 8 - 3


def test_prefix_with_an_incomplete_window_is_not_reused(memory: Memory) -> None:
    rank = Rank(memory).serve()
    slots = rank.allocator.alloc(20)
    rank.allocator.free_swa(slots[:7])
    rank.allocator.free_swa(slots[11:17])
    after = Rank(memory)
    assert after.take_over(slots) == [(0, 11, 7)]
    assert after.allocator.swa_available_size() == WINDOWS - 4


def test_peer_group_can_use_the_same_prefixes(memory: Memory) -> None:
    rank = Rank(memory).serve()
    slots = rank.allocator.alloc(20)
    source: Any = SimpleNamespace(view=memory, pages=slots.numpy())
    assert rank.windows.usable(source) == 20
    rank.allocator.free_swa(slots[17:])
    assert rank.windows.usable(source) == 17
    rank.allocator.free_swa(slots[3:17])
    assert rank.windows.usable(source) == 3
    rank.allocator.free_swa(slots[:1])
    assert rank.windows.usable(source) == 0


def test_peer_reads_a_crashed_ranks_windows_until_the_restore(memory: Memory) -> None:
    rank = Rank(memory).serve()
    kept, lost = rank.allocator.alloc(10), rank.allocator.alloc(10)
    sources: list[Any] = [SimpleNamespace(view=memory, pages=slots.numpy()) for slots in (kept, lost)]
    after = Rank(memory)
    assert [after.windows.usable(source) for source in sources] == [10, 10]
    after.take_over(kept)
    assert [after.windows.usable(source) for source in sources] == [10, 0]


def test_start_without_restore_discards_the_windows(memory: Memory) -> None:
    slots = Rank(memory).serve().allocator.alloc(10)
    after = Rank(memory)
    other = after.allocator.alloc(4)
    after.serve()
    assert after.windows.usable(SimpleNamespace(view=memory, pages=slots[4:].numpy())) == 0  # type: ignore[arg-type]
    after.allocator.free(other)
    assert after.take_over(slots) == []


@pytest.mark.parametrize("freed", [0, 1])
def test_duplicate_page_with_a_window_is_preferred(memory: Memory, freed: int) -> None:
    """Two requests that start together compute their common prefix twice. One of the copies is then freed."""
    rank = Rank(memory).serve()
    both = [rank.allocator.alloc(10), rank.allocator.alloc(10)]
    rank.allocator.free_swa(both[freed])
    namespace, tokens = b"r" * 16, np.arange(10)
    hashes = PageHashTable(memory.take, SIZE + 1, 1)
    for slots in both:
        hashes.keep(Written(namespace, slots.numpy(), rows_of(tokens, 1, 0)), 0)
    expected = both[1 - freed].tolist()
    there = rank.windows.better_pages(memory)  # type: ignore[arg-type]
    assert hashes.find(words_of(hashes_behind(namespace, tokens[:, None])), there).tolist() == expected
    (path,) = hashes.paths([namespace], Rank(memory).windows.better_pages())
    assert path.pages.tolist() == expected


def test_a_window_may_begin_in_a_prefix_that_two_paths_share(memory: Memory) -> None:
    rank = Rank(memory).serve()
    long, short = rank.allocator.alloc(20), rank.allocator.alloc(3)
    rank.allocator.free_swa(torch.cat([long[:8], long[10:15]]))
    after = Rank(memory)
    assert after.take_over(long, torch.cat([long[:10], short]), had=10) == [(0, 10, 8), (10, 20, 15), (10, 13, 8)]
    assert (after.allocator.full_to_swa_index_mapping[long[8:10]] > 0).all()


def test_children_of_a_page_without_a_window_are_found_through_its_duplicate(memory: Memory) -> None:
    rank = Rank(memory).serve()
    first, second = rank.allocator.alloc(10), rank.allocator.alloc(12)
    rank.allocator.free_swa(second[:10])
    namespace = b"r" * 16
    hashes = PageHashTable(memory.take, SIZE + 1, 1)
    for slots in (first, second):
        hashes.keep(Written(namespace, slots.numpy(), rows_of(np.arange(len(slots)), 1, 0)), 0)
    (path,) = hashes.paths([namespace], Rank(memory).windows.better_pages())
    assert path.pages.tolist() == [*first.tolist(), *second[10:].tolist()]
