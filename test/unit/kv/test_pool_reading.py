"""A group finds a migrated request's KV through the peer's request table, and copies it."""

from __future__ import annotations

import os
import weakref

import numpy as np
import pytest
import shadow_world
from test_copier import NAMESPACE, PAGES, Rank, kv

from sglang_kevlar.kv.persistent.memory import disown
from sglang_kevlar.kv.persistent.namespaces import Namespace
from sglang_kevlar.kv.persistent.page_hashes import hashes_behind, rows_of
from sglang_kevlar.kv.persistent.reader import PoolReader
from sglang_kevlar.runtime.processes import persistent_memory

A = list(range(100, 180))
B = [*A[:40], *range(500, 540)]


@pytest.fixture(params=[1, 4])
def rank(request, tmp_path):
    (descriptor,) = persistent_memory.create(str(tmp_path), ["pool"])
    yield Rank(f"{tmp_path}/pool", request.param)
    os.close(descriptor)


def found(rank, tokens, namespace=NAMESPACE):
    """How many tokens of this context the reader finds. Their hashes are right, and so is the KV that it copies."""
    rows = rows_of(np.array(tokens), rank.page, 0)
    reader = PoolReader(rank.memory.path, None, rank.page, 0)
    pages, hashes = reader.of_request(namespace.hash, rows)
    assert hashes.tobytes() == b"".join(hashes_behind(namespace.hash, rows[: len(hashes)]))
    own = [np.zeros_like(buffer) for buffer in rank.kv]
    # Some destination pages are contiguous, and some are not.
    ours = np.concatenate([np.arange(9, 9 + len(pages) // 2), np.arange(PAGES - 1, 0, -2)])[: len(pages)]
    assert reader.copy(hashes, own, ours, pages) == len(pages)
    for position in range(len(pages) * rank.page):
        slot = ours[position // rank.page] * rank.page + position % rank.page
        for buffer in own:
            assert buffer[slot].tobytes() == kv(tokens[: position + 1], buffer.shape[1])
    return len(pages) * rank.page


def test_request_with_the_longest_matching_prefix_is_found(rank):
    assert found(rank, A) == 0
    rank.run("b", B)
    assert found(rank, A) == 0, "another request, which only begins alike"
    rank.run("a", A[:60])
    rank.run("c", [1, 2, 3, 4])
    assert found(rank, A) == 60
    rank.run("a", A[60:])
    rank.end("a")
    assert found(rank, A) == 80 and found(rank, A[:48]) == 48
    assert found(rank, A, Namespace("weights", "another adapter", "salt")) == 0


def test_reallocated_pages_do_not_match(rank):
    rank.run("a", A)
    rank.end("a")
    rank.evict("a")
    assert found(rank, A) == 0
    rank.run("b", B)
    assert found(rank, B) == 80


def test_pages_that_have_moved_are_searched_for(rank):
    rank.run("a", A)
    reader = PoolReader(rank.memory.path, None, rank.page, 0)
    pages, hashes = reader.of_request(NAMESPACE.hash, rows_of(np.array(A), rank.page, 0))
    own = [np.zeros_like(buffer) for buffer in rank.kv]
    assert reader.copy(hashes, own, pages, np.roll(pages, 1)) == len(hashes)
    assert all((mine == theirs).all() for mine, theirs in zip(own, rank.kv, strict=True))
    assert len(own) == len(shadow_world.LAYOUT.rows)


def test_unreadable_pool_is_unmapped(rank):
    reader = PoolReader(rank.memory.path, None, rank.page, 0)
    assert reader.look() is not None
    pieces = [weakref.ref(piece) for piece in reader.view.pieces.values()]
    disown(rank.memory.path)
    assert reader.look() is None
    assert pieces and not any(piece() for piece in pieces)
