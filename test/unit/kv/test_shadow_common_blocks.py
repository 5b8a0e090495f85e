"""Ranks agree on the blocks that they use, and a shared store does not change while they read it."""

from __future__ import annotations

import os
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from kevlar_testing.fakes.shadow_blocks import BLOCK, content, names, put
from kevlar_testing.invariants import check_invariants
from sglang_kevlar.kv.replication import common_blocks
from sglang_kevlar.kv.replication.common_blocks import CommonBlocks
from sglang_kevlar.kv.replication.store import ShadowStore
from sglang_kevlar.runtime.processes import linux

KEYS = names("a", 6)


class Ranks:
    """An all-reduce between threads, one for each rank."""

    def __init__(self, count: int) -> None:
        self._met = threading.Barrier(count, timeout=10)
        self._said: list[np.ndarray] = []

    def least(self, numbers: np.ndarray) -> np.ndarray:
        self._said.append(numbers)
        self._met.wait()
        found = np.min(self._said, axis=0)
        if self._met.wait() == 0:
            self._said.clear()
        self._met.wait()
        return found


def shared_store(capacity: int) -> ShadowStore:
    descriptor = linux.memory_file("store")
    os.ftruncate(descriptor, capacity * BLOCK)
    store = ShadowStore(capacity, BLOCK, descriptor)
    weakref.finalize(store, os.close, descriptor)
    return store


def read(blocks: CommonBlocks, pause: float) -> list[bytes]:
    with blocks.held(KEYS) as there:
        time.sleep(pause)
        found = [block.tobytes() for block in blocks.read(there)]
    if blocks._shared and blocks._store is not None:
        put(blocks._store, names("new", 6))  # evicts all earlier blocks
    return found


def all_read(ranks: list[CommonBlocks]) -> list[list[bytes]]:
    """Read on all ranks concurrently. The first rank finishes first."""
    with ThreadPoolExecutor(len(ranks)) as pool:
        return list(pool.map(read, ranks, [0.05 * number for number in range(len(ranks))]))


def test_ranks_use_only_the_blocks_that_all_of_them_have() -> None:
    stores = [shared_store(8) for _ in range(3)]
    least = Ranks(3).least
    for store, count in zip(stores, (6, 2, 4), strict=True):
        put(store, KEYS[:count])
    ranks = [CommonBlocks(store, BLOCK, False, 0, 1, least) for store in stores]
    assert all_read(ranks) == [[content(key).tobytes() for key in KEYS[:2]]] * 3
    put(stores[1], KEYS)
    assert all_read(ranks) == [[content(key).tobytes() for key in KEYS[:4]]] * 3
    stores[2].clear()
    assert all_read(ranks) == [[]] * 3


@pytest.mark.parametrize("stages", [1, 2])
def test_ranks_with_the_same_kv_share_one_store(stages: int) -> None:
    """The first rank of each stage owns the store, and blocks stay pinned until the other ranks have read them."""
    stores = [shared_store(6) for _ in range(stages)]
    least = Ranks(3 * stages).least
    ranks = [
        CommonBlocks(store if rank == 0 else None, BLOCK, True, stage, stages, least)
        for stage, store in enumerate(stores)
        for rank in range(3)
    ]
    for store in stores:
        put(store, KEYS[:4])
    assert all_read(ranks) == [[content(key).tobytes() for key in KEYS[:4]]] * 3 * stages
    for store in stores:
        put(store, KEYS[:4])
    stores[-1].clear()
    assert all_read(ranks) == [[]] * 3 * stages
    for store in stores:
        check_invariants(store)


@pytest.mark.parametrize("verified_blocks", [1, 3, 8])
@pytest.mark.parametrize("shared", [False, True])
def test_a_round_ends_at_a_block_that_one_rank_finds_damaged(monkeypatch, shared: bool, verified_blocks: int) -> None:
    monkeypatch.setattr(common_blocks, "VERIFY_BYTES", verified_blocks * BLOCK)

    def stage(blocks: CommonBlocks) -> list[bytes]:
        reserved, out = blocks.reserve(KEYS), np.empty((len(KEYS), BLOCK), np.uint8)
        return [block.tobytes() for block in out[: blocks.release(reserved, blocks.copy(reserved, 0, out))]]

    stores, least = [shared_store(8), None if shared else ShadowStore(8, BLOCK)], Ranks(2).least
    for store in [each for each in stores if each is not None]:
        put(store, KEYS)
    stores[0].memory[4, 0] ^= 1
    with ThreadPoolExecutor(2) as ranks:
        found = list(ranks.map(stage, [CommonBlocks(store, BLOCK, shared, 0, 1, least) for store in stores]))
    assert found == [[content(key).tobytes() for key in KEYS[:4]]] * 2 and stores[0].count(KEYS) == 4
    stores[0].clear()
    assert len(stores[0]) == 0, "a block is still pinned"


def test_a_rank_finds_no_block_if_the_owner_of_its_store_has_just_crashed() -> None:
    no_such_pid = 1 << 30
    blocks = CommonBlocks(None, BLOCK, True, 0, 1, lambda _: np.array([[1, no_such_pid, 3, 0]]))
    assert blocks.copy(blocks.reserve(KEYS[:1]), 0, np.empty((1, BLOCK), np.uint8)) == 0
    with blocks.held(KEYS[:1]) as slots:
        assert slots == []
