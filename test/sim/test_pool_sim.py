"""The persistent KV cache after ranks are killed between any two writes (`pool_world`).

Replay one run with ``python test/sim/campaign.py --world pool --seed N``.
"""

from __future__ import annotations

import numpy as np
import pytest

from kevlar_testing.sim import device_pool_world
from kevlar_testing.sim.device_pool_world import DeviceRank
from kevlar_testing.sim.pool_world import Rank, agree, simulate
from kevlar_testing.sim.seeds import assert_bug_is_detected, simulate_from_run_seed
from sglang_kevlar.kv.persistent.page_hashes import HASH_BYTES, PageHashTable, Written, hashes_behind, words_of

pytestmark = pytest.mark.gate

SEEDS = 12


on_both = pytest.mark.parametrize("simulate", [simulate, device_pool_world.simulate], ids=["CPU", "GPU"])


@on_both
def test_restored_kv_is_correct_and_identical_on_all_ranks(simulate):
    worlds = [simulate(seed) for seed in range(SEEDS)]
    assert sum(world.faults.counts["kill"] for world in worlds) > 20 * SEEDS
    assert sum(world.kept for world in worlds) > 100 * SEEDS, "pages that were judged"


@on_both
def test_invariants_hold_for_the_seeds_of_this_run(simulate):
    simulate_from_run_seed(simulate, 12)


# Mutation tests: each omits or reorders one step of the write protocol, and the invariants must catch it.


def test_hashes_that_outlive_an_allocation_are_noticed(monkeypatch):
    allocate = PageHashTable.allocate

    def keep_hashes(table, pages):
        before = table._hashes.copy()
        allocate(table, pages)
        table._hashes[:] = before

    monkeypatch.setattr(PageHashTable, "allocate", keep_hashes)
    assert_bug_is_detected(simulate, "has not the KV")


def test_a_hash_for_a_page_that_a_later_pass_writes_is_noticed(monkeypatch):
    keep = PageHashTable.keep
    monkeypatch.setattr(PageHashTable, "keep", lambda table, written, _: keep(table, written, 2**62))
    assert_bug_is_detected(simulate, "has not the KV", first=12)


def test_a_hash_before_the_end_of_the_pass_is_noticed(monkeypatch):
    begin_pass = Rank._begin_pass

    def hash_first(rank):
        hash_pages, calls = rank._hash_pages, []
        rank._hash_pages = lambda *call: calls.append(call)
        end_pass = begin_pass(rank)

        def end_with_hashes():
            sequences = [(s, len(s.slots) - 1, len(s.slots)) for s in rank._running if s.slots]
            hash_pages(sequences, rank.table.allocations)
            end_pass()

        return end_with_hashes

    monkeypatch.setattr(Rank, "_begin_pass", hash_first)
    assert_bug_is_detected(simulate, "has not the KV")


def test_a_hash_before_its_tokens_is_noticed(monkeypatch):
    keep = PageHashTable.keep

    def hashes_first(table, written, allocations):
        ours = table.allocated[written.pages] <= allocations
        found = hashes_behind(written.before, written.tokens)
        table._hashes[written.pages[ours]] = words_of(found)[ours]
        keep(table, written, allocations)

    monkeypatch.setattr(PageHashTable, "keep", hashes_first)
    assert_bug_is_detected(simulate, "has not the KV|trees differ")


def test_ranks_that_do_not_compare_their_pages_are_noticed(monkeypatch):
    monkeypatch.setattr(PageHashTable, "agree", lambda table, least: None)
    assert_bug_is_detected(simulate, "trees differ")


def test_unchecked_page_numbers_are_noticed(monkeypatch):
    monkeypatch.setattr(PageHashTable, "compare", lambda *_: None)
    assert_bug_is_detected(device_pool_world.simulate, "has not the KV|trees differ")


def test_a_page_number_written_after_the_kv_is_noticed(monkeypatch):
    """As if a stream other than the forward stream wrote the number."""
    launch, put = DeviceRank._launch, DeviceRank._put

    def put_later(rank, array, slot, value):
        late = rank.__dict__.setdefault("late", [])
        late.append((array, slot, value)) if array is rank.numbers else put(rank, array, slot, value)

    def launch_before(rank, written):
        wait = launch(rank, written)
        for each in rank.__dict__.pop("late", []):
            put(rank, *each)
        return wait

    monkeypatch.setattr(DeviceRank, "_put", put_later)
    monkeypatch.setattr(DeviceRank, "_launch", launch_before)
    assert_bug_is_detected(device_pool_world.simulate, "has not the KV")


def test_a_stale_hash_with_a_new_page_number_is_noticed(monkeypatch):
    def begin_without_clearing(table, pages, numbers):
        table.allocated[pages] = numbers

    monkeypatch.setattr(PageHashTable, "begin", begin_without_clearing)
    assert_bug_is_detected(device_pool_world.simulate, "has not the KV|trees differ")


def test_a_hash_for_a_pass_that_has_not_ended_is_noticed(monkeypatch):
    monkeypatch.setattr(DeviceRank, "_run_device", lambda rank, until: None)
    assert_bug_is_detected(device_pool_world.simulate, "has not the KV")


def test_ranks_agree_on_the_parent_of_each_page():
    """On only one rank, page 2 was hashed again, with a different parent page that holds the same KV."""
    namespace, tokens = bytes([1]) * HASH_BYTES, np.arange(3)[:, None]
    tables = [PageHashTable(lambda size, _: bytearray(size), 6, 1) for _ in range(2)]
    for table in tables:
        table.allocate(np.array([1, 2, 3, 4]))
        table.keep(Written(namespace, np.array([1, 2, 3]), tokens), 1)
        table.keep(Written(namespace, np.array([4]), tokens[:1]), 1)
    again = Written(tables[0].hash_of(4), np.array([2]), tokens[1:2], page_before=4)
    tables[0].keep(again, 1)

    def paths():
        return [[path.pages.tolist() for path in table.paths([namespace])] for table in tables]

    assert paths()[0] != paths()[1]
    agree(tables)
    assert paths()[0] == paths()[1] and sorted(map(len, paths()[0])) == [1, 3]


def test_a_partly_written_hash_is_invalid():
    memory = np.zeros(1000, np.uint64)
    used = [0]

    def take(size, *_):
        begin, used[0] = used[0], used[0] + size
        return memoryview(memory).cast("B")[begin : used[0]]

    table = PageHashTable(take, 4, 1)
    table._hashes[1, 1] = 5
    assert len(table) == 0 and table.hash_of(1) is None and list(table.paths([bytes(16)])) == []
