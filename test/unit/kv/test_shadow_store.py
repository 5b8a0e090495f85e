"""The shadow store returns exactly the bytes that were put in, or nothing."""

from __future__ import annotations

import sys
import threading
import time
from array import array

import numpy as np
import pytest
from msgspec.structs import replace

from kevlar_testing.fakes.shadow_blocks import BLOCK, ORIGIN, content, names, parcel, put, tokens
from kevlar_testing.invariants import check_invariants
from sglang_kevlar.kv.replication import store as store_module
from sglang_kevlar.kv.replication.protocol import Run
from sglang_kevlar.kv.replication.store import DamagedBlockError, ShadowStore


def holds(store: ShadowStore, keys: list[bytes]) -> int:
    """How many blocks a pin finds, all of which have the right bytes."""
    there = store.pin(keys)
    assert np.array_equal(store.memory[there], [content(key) for key in keys[: len(there)]] or store.memory[:0])
    store.unpin(keys[: len(there)])
    check_invariants(store)
    return len(there)


def flip(store: ShadowStore, key: bytes) -> None:
    """Flip a bit of a stored block."""
    store.memory[store._index.get(key).slot, BLOCK // 2] ^= 1


def test_stored_block_is_unaffected_when_the_source_overwrites_its_copy():
    store = ShadowStore(8, BLOCK)
    keys = names("a", 3)
    data = np.stack([content(key) for key in keys])
    assert store.put(parcel(keys, data), data) == []
    data[:] = 0
    assert put(store, names("a", 5)[2:], parent=keys[1]) == []
    assert put(store, [b"b"], parent=b"a1") == []
    assert holds(store, names("a", 6)) == 5
    assert holds(store, [b"a0", b"a1", b"b"]) == 3
    assert holds(store, [b"a2", b"a3"]) == 2
    assert holds(store, [b"never", b"a0"]) == 0
    assert store.count([*keys, b"never"]) == 3 and store.count([b"never", *keys]) == 0
    assert store.take_dropped() == []


def test_blocks_without_capacity_or_parent_are_reported_missing():
    store = ShadowStore(4, BLOCK)
    # The source assumes that the store holds the parent.
    assert put(store, names("a", 3), parent=b"unknown") == [b"unknown", *names("a", 3)]
    assert put(store, names("a", 3)) == [] and len(store.pin(names("a", 3))) == 3
    assert put(store, names("b", 3)) == [b"b1", b"b2"]
    assert store.take_dropped() == [], "what is pinned cannot be evicted, nor an own ancestor"
    store.unpin(names("a", 3))
    assert put(store, names("c", 2)) == []
    assert store.take_dropped() == [b"b0", b"a2"], "least recently used first"
    assert store.take_dropped() == []
    assert store.evicted == 2
    assert holds(store, names("a", 3)) == 2 and holds(store, names("c", 2)) == 2


def test_store_works_without_huge_pages(monkeypatch):
    monkeypatch.setattr(store_module.mmap, "MADV_HUGEPAGE", -1)  # which the kernel does not know
    store = ShadowStore(8, BLOCK)
    put(store, names("a", 3))
    assert holds(store, names("a", 3)) == 3


@pytest.mark.parametrize("part_blocks", [1, 2, 3])
@pytest.mark.parametrize("damaged", [0, 1, 2])
def test_block_damaged_in_transit_is_dropped_with_its_successors(monkeypatch, damaged, part_blocks):
    monkeypatch.setattr(store_module, "PART_BYTES", part_blocks * BLOCK)
    store = ShadowStore(8, BLOCK)
    keys = names("a", 3)
    data = np.stack([content(key) for key in keys])
    sent = parcel(keys, data)
    data[damaged, 7] ^= 128
    with pytest.raises(DamagedBlockError):
        store.put(sent, data)
    assert len(store) == damaged == holds(store, keys)
    assert put(store, keys) == [] and holds(store, keys) == 3


def test_the_parts_of_a_large_parcel_are_written_at_the_same_time(monkeypatch):
    monkeypatch.setattr(store_module, "PART_BYTES", BLOCK)
    all_are_writing, checksums = threading.Barrier(4, timeout=30), store_module.checksums

    def checksums_of_part(blocks):
        all_are_writing.wait()
        return checksums(blocks)

    monkeypatch.setattr(store_module, "checksums", checksums_of_part)
    store, keys = ShadowStore(8, BLOCK), names("a", 4)
    assert put(store, keys) == [] and holds(store, keys) == 4


def test_running_requests_are_listed_longest_first_with_their_tokens():
    store = ShadowStore(16, BLOCK)
    put(store, names("long", 4)[:2], request=b"a")
    put(store, names("long", 4)[2:], parent=b"long1", request=b"a")
    put(store, names("short", 2), request=b"b")
    put(store, names("idle", 6))
    assert store.running() == [(b"a", b"long3", 4), (b"b", b"short1", 2)]
    assert store.sequence(b"long3") == (names("long", 4), array("q", tokens(names("long", 4))), ORIGIN)
    assert store.sequence(b"gone") is None
    store.end(b"a")
    assert store.running() == [(b"b", b"short1", 2)]
    assert store.newest(3) == [b"idle5", b"idle4", b"idle3"] and len(store.newest(100)) == 12


@pytest.mark.parametrize("damaged", [0, 1, 2])
def test_a_block_damaged_in_memory_is_never_found_and_can_be_sent_again(damaged):
    store = ShadowStore(8, BLOCK)
    keys = names("a", 3)
    put(store, keys, request=b"r")
    flip(store, keys[damaged])
    assert holds(store, keys) == damaged == len(store)
    assert sorted(store.take_dropped()) == keys[damaged:]
    assert put(store, keys[damaged:], parent=keys[damaged - 1] if damaged else None, request=b"r") == []
    assert holds(store, keys) == 3


def test_pinned_damaged_block_stays_but_is_not_found_by_other_lookups():
    store = ShadowStore(8, BLOCK)
    keys = names("a", 3)
    put(store, keys)
    assert len(store.pin(keys)) == 3
    flip(store, keys[1])
    assert len(store.pin(keys)) == 1
    check_invariants(store)
    store.unpin(keys[:1])
    store.unpin(keys)
    assert holds(store, keys) == 1
    assert len(store) == 1 and store.take_dropped() == [b"a2", b"a1"]


def test_pinned_blocks_survive_a_clear_only_until_they_are_unpinned():
    store = ShadowStore(2, BLOCK)
    keys = names("a", 2)
    put(store, keys)
    there = store.pin(keys)
    store.clear()
    assert put(store, [b"x"]) == [b"x"]
    assert np.array_equal(store.memory[there], [content(key) for key in keys])
    store.unpin(keys)
    assert len(store) == 0, "a flush discards corrupt KV, which no later request may find"
    assert put(store, [b"x"]) == []
    store.clear()
    assert len(store) == 0 and store.clears == 2
    check_invariants(store)


def test_blocks_are_not_evicted_while_they_are_verified(monkeypatch):
    store = ShadowStore(4, BLOCK)
    keys = names("a", 4)
    put(store, keys)
    check = store.count_intact

    def other_comes(*blocks):
        assert put(store, [b"x"]) == [b"x"]
        return check(*blocks)

    monkeypatch.setattr(store, "count_intact", other_comes)
    assert len(store.pin(keys)) == 4
    store.unpin(keys)
    assert put(store, [b"x"]) == []


def test_concurrent_put_and_pin_return_correct_bytes():
    """The store is small, so slots are reused constantly; some bytes get corrupted."""
    store = ShadowStore(24, BLOCK)
    chains = [names(f"c{number}-", 6) for number in range(8)]
    errors: list[BaseException] = []
    stop = threading.Event()

    def putting() -> None:
        rng = np.random.default_rng(1)
        try:
            while not stop.is_set():
                keys = chains[rng.integers(len(chains))]
                request = b"r%d" % rng.integers(3) if rng.integers(2) else None
                put(store, keys[: rng.integers(1, 7)], request=request)
                if rng.integers(4) == 0:
                    store.end(b"r%d" % rng.integers(3))
                store.take_dropped()
        except BaseException as error:
            errors.append(error)

    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    thread = threading.Thread(target=putting)
    thread.start()
    rng = np.random.default_rng(2)
    found = turn = 0
    end = time.monotonic() + 120
    try:
        # Run until enough blocks were found, however little CPU time the other thread gets.
        while found < 300 and time.monotonic() < end:
            turn += 1
            keys = chains[rng.integers(len(chains))]
            there = store.pin(keys)
            count = len(there)
            if count:
                found += 1
                assert np.array_equal(store.memory[there], [content(key) for key in keys[:count]])
                if turn % 7 == 0:
                    # The block is pinned, so the slot is still its own; the corrupt content must never be found.
                    flip(store, keys[count - 1])
            store.unpin(keys[:count])
            if turn % 500 == 0:
                store.clear()
    finally:
        stop.set()
        thread.join()
        sys.setswitchinterval(before)
    assert not errors and found == 300
    check_invariants(store)
    store.clear()
    assert len(store) == 0


@pytest.mark.parametrize("write_bytes", [1, 2 * BLOCK, 100 * BLOCK])
def test_each_run_of_a_parcel_is_stored_or_refused_by_itself(monkeypatch, write_bytes):
    monkeypatch.setattr(store_module, "WRITE_BYTES", write_bytes)
    store, (one, other, orphan) = ShadowStore(8, BLOCK), (names(name, 3) for name in "abc")
    put(store, one[:2])
    runs = [Run(2, one[0], ORIGIN, b"a"), Run(2, orphan[0], ORIGIN, b"c"), Run(3, None, ORIGIN, b"b")]
    keys = [*one[1:], *orphan[1:], *other]
    data = np.stack([content(key) for key in keys])
    assert store.put(replace(parcel(keys, data), runs=runs), data, b"source ") == orphan
    assert [holds(store, each) for each in (one, other, orphan)] == [3, 3, 0]
    assert store.running() == [(b"source a", b"a2", 3), (b"source b", b"b2", 3)]


def test_a_block_may_evict_an_earlier_one_of_its_parcel():
    store, keys = ShadowStore(2, BLOCK), names("a", 3)
    data = np.stack([content(key) for key in keys])
    assert store.put(replace(parcel(keys, data), runs=[Run(1, None, ORIGIN)] * 3), data) == []
    assert [holds(store, [key]) for key in keys] == [0, 1, 1] and store.take_dropped() == keys[:1]
