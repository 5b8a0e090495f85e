"""Persistent memory: what a restarted rank recognizes as valid, and what it discards."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest

from sglang_kevlar.kv.persistent.memory import PoolMemory, disown, restored_tokens
from sglang_kevlar.kv.persistent.namespaces import NAMESPACES_BYTES, Namespace, NamespaceTable
from sglang_kevlar.kv.persistent.page_hashes import HASH_BYTES, PageHashTable, Written
from sglang_kevlar.runtime.processes import persistent_memory

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).parent.with_name("programs")
WORDS = 1000
KEPT = np.arange(WORDS, dtype=np.uint64)


@pytest.fixture
def path(tmp_path):
    descriptors = persistent_memory.create(f"{tmp_path}/pools", ["g0.rank0"])
    yield f"{tmp_path}/pools/g0.rank0"
    for descriptor in descriptors:
        os.close(descriptor)


def open_pieces(path, words=WORDS):
    memory = PoolMemory(path)
    return memory, np.frombuffer(memory.take(words * 8, "kv"), np.uint64)


def test_memory_survives_a_killed_process(path):
    program = PROGRAMS / "fill_pool_and_crash.py"
    assert subprocess.run([sys.executable, program, path]).returncode == -9
    memory, found = open_pieces(path)
    assert memory.recognise("model") and memory.budget == 77
    assert (found == KEPT).all()


@pytest.mark.parametrize(("owner", "words"), [("other model", WORDS), ("model", WORDS - 1)])
def test_different_owner_or_size_invalidates_the_memory_permanently(path, owner, words):
    memory, kept = open_pieces(path)
    assert not memory.recognise("model")
    memory.sign()
    kept[:] = KEPT
    assert not open_pieces(path, words)[0].recognise(owner)
    # The rank with the other layout may have written to the memory and crashed before it signed.
    assert not open_pieces(path)[0].recognise("model")


@pytest.mark.parametrize(("proven", "afresh"), [(True, False), (False, False), (True, True)])
def test_unproven_restore_or_fresh_start_frees_all_memory(path, proven, afresh):
    memory, kept = open_pieces(path)
    memory.recognise("model")
    memory.sign()
    kept[:], memory.budget = KEPT, 77
    memory.prove(False)
    if proven:
        memory.prove(True)
    stays = proven and not afresh
    memory = PoolMemory(path, afresh)
    found = np.frombuffer(memory.take(WORDS * 8, "kv"), np.uint64)
    assert memory.recognise("model") == stays and memory.budget == (77 if stays else 0)
    assert found.any() == stays


def test_flush_invalidates_the_persistent_kv(path):
    disown(path)  # no rank has used the memory yet
    memory, _ = open_pieces(path)
    memory.recognise("model")
    memory.sign()
    assert restored_tokens(path) == 0

    starting, _ = open_pieces(path)
    assert starting.recognise("model")
    disown(path)
    assert not starting.is_signed and restored_tokens(path) is None
    starting.sign_again()
    starting.count_restored(7)
    assert starting.is_signed and restored_tokens(path) == 7

    disown(path)
    assert not open_pieces(path)[0].recognise("model")


def test_smaller_pool_frees_the_excess_memory(path):
    memory, kept = open_pieces(path, 1 << 20)
    kept[:] = 1
    memory.sign()
    memory, _ = open_pieces(path)
    memory.sign()
    assert os.stat(path).st_blocks * 512 < 1 << 20


def test_namespaces_are_found_by_their_hashes():
    memory = bytearray(NAMESPACES_BYTES)
    namespaces = NamespaceTable(memory)
    origins = [(None, None), ("adapter", None), ("adapter", "täglich\ud800"), (None, "adapter")]
    pairs = [Namespace(content, *origin) for content in ("0", "1") for origin in origins]
    hashes = {namespaces.add(pair): pair for pair in pairs * 2}
    assert len(hashes) == len(pairs)
    assert NamespaceTable(memory).read() == hashes


def test_full_namespace_table_keeps_existing_namespaces(caplog):
    memory = bytearray(NAMESPACES_BYTES)
    namespaces = NamespaceTable(memory)
    hashes = [namespaces.add(Namespace("0", None, f"{number:01000000}")) for number in range(20)]
    assert [record.message for record in caplog.records if "not persisted for now" in record.message] != []
    assert len(caplog.records) == 1
    assert all(hashes[:4]) and not any(hashes[4:])
    assert list(NamespaceTable(memory).read()) == hashes[:4]
    assert namespaces.add(Namespace("0", None, "short")) is not None
    namespaces.clear()
    assert namespaces.add(Namespace("0", None, f"{0:01000000}")) is not None and len(NamespaceTable(memory).read()) == 1


def test_namespaces_without_pages_are_dropped_for_new_ones():
    """However many cache salts arrive, the namespaces of the existing KV stay readable."""
    memory, reader_saw = bytearray(NAMESPACES_BYTES // 512), {}
    namespaces, reader = NamespaceTable(memory), NamespaceTable(memory)
    recent = []

    def begun(hashes):
        return np.array([each in recent for each in hashes])

    for number in range(1500):
        namespaces.compact_if_full(begun)
        namespace = Namespace("0", None, f"{number}")
        recent = [*recent[-99:], namespaces.add(namespace)]
        reader_saw = reader.read()
        assert reader_saw[recent[-1]] == namespace
    assert all(recent) and NamespaceTable(memory).read().keys() >= set(recent)
    assert len(reader_saw) < 600


def test_table_reports_which_namespaces_have_pages():
    hashes = PageHashTable(lambda size, _: bytearray(size), 10, 1)
    before = [bytes([number]) * HASH_BYTES for number in range(1, 4)]
    for page, namespace in enumerate(before):
        hashes.keep(Written(namespace, np.array([page]), np.array([[5]])), 0)
    hashes.forget(np.array([1]))
    assert hashes.begun([*before, b"x" * HASH_BYTES]).tolist() == [True, False, True, False]


def cost(function) -> float:
    """CPU time of the fastest of five calls."""
    times = []
    for _ in range(5):
        began = time.thread_time()
        function()
        times.append(time.thread_time() - began)
    return min(times)


def test_a_search_for_many_hashes_takes_little_longer_than_one_for_few():
    hashes = PageHashTable(lambda size, _: bytearray(size), 1_000_000, 1)
    chance = np.random.default_rng(0)
    hashes._hashes[:] = chance.integers(1, 1 << 63, hashes._hashes.shape)
    wanted = hashes._hashes[chance.choice(1_000_000, 100_000, replace=False)].copy()
    assert (hashes._search(wanted) >= 0).all()
    assert cost(lambda: hashes._search(wanted)) < 16 * cost(lambda: hashes._search(wanted[:100]))


def test_restore_does_not_scan_all_pages_for_each_salt():
    def takeover(salts: int):
        namespaces = [Namespace("0", None, str(number)).hash for number in range(salts)]
        hashes = PageHashTable(lambda size, _: bytearray(size), 20_000, 1)
        parts = np.arange(20_000).reshape(salts, -1)
        for namespace, part in zip(namespaces, parts, strict=True):
            hashes.keep(Written(namespace, part, part[:, None]), 0)
        assert len(list(hashes.paths(namespaces))) == salts
        return lambda: list(hashes.paths(namespaces))

    assert cost(takeover(20_000)) < 50 * cost(takeover(100))


def test_children_are_found_after_their_parent_page_has_moved():
    """A parent page may have been reused, while another page has the same KV."""
    hashes = PageHashTable(lambda size, _: bytearray(size), 1000, 1)
    namespace, draw = b"r" * HASH_BYTES, np.random.default_rng(0)
    first, second = draw.permutation(np.arange(1, 1000))[:800].reshape(2, -1)
    for pages in (first, second):
        hashes.keep(Written(namespace, pages, np.arange(400)[:, None]), 0)
    hashes.allocate(np.append(first[:100], second[200:]))
    paths = {path.pages[-1]: path.pages for path in hashes.paths([namespace])}
    assert paths[first[-1]].tolist() == [*second[:100], *first[100:]]
    assert sorted(paths) == sorted([first[-1], second[199]])
