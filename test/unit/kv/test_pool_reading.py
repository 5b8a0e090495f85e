"""A group finds a migrated request's KV through the peer's request table, and copies it."""

from __future__ import annotations

import os
import weakref
import zlib
from array import array

import numpy as np
import pytest

from kevlar_testing.fakes import shadow_world
from sglang_kevlar.kv.persistent.memory import PoolMemory, disown
from sglang_kevlar.kv.persistent.namespaces import NAMESPACES_BYTES, Namespace, NamespaceTable
from sglang_kevlar.kv.persistent.page_hashes import PageHashTable, Written, hashes_behind, rows_of
from sglang_kevlar.kv.persistent.reader import PoolReader
from sglang_kevlar.kv.persistent.request_table import RequestTableWriter
from sglang_kevlar.runtime.processes import persistent_memory

A = list(range(100, 180))
B = [*A[:40], *range(500, 540)]
PAGES, RUNNING = 200, 4
NAMESPACE = Namespace("weights", "adapter", "salt")


def kv(tokens: list[int], width: int) -> bytes:
    """The KV of the last of these tokens, in a buffer with the given row size."""
    return zlib.crc32(array("q", tokens).tobytes()).to_bytes(4, "little") * (width // 4)


class Rank:
    """Runs requests in a pool that other processes read."""

    def __init__(self, path: str, page: int) -> None:
        self.page = page
        memory = self.memory = PoolMemory(path)
        self.kv = []
        for number, width in enumerate(shadow_world.LAYOUT.rows):
            piece = np.frombuffer(memory.take(PAGES * page * width, f"kv {number}"), np.uint8)
            self.kv.append(piece.reshape(-1, width))
            memory.add_kv(piece.ctypes.data, PAGES * page, width)
        self.hashes = PageHashTable(memory.take, PAGES, page)
        self.namespaces = NamespaceTable(memory.take(NAMESPACES_BYTES, "roots"))
        self.writer = RequestTableWriter(memory.take, RUNNING, PAGES, page)
        memory.recognise("model")
        memory.sign("model")
        self.free = list(range(1, PAGES))
        self.slots: dict[str, np.ndarray] = {}
        self.tokens: dict[str, list[int]] = {}

    def run(self, request: str, tokens: list[int], namespace: Namespace = NAMESPACE) -> None:
        """A forward pass that appends these tokens to the request."""
        had = self.tokens.setdefault(request, [])
        first = len(had) // self.page
        pages = np.array([self.free.pop(0) for _ in range(len(tokens) // self.page)], np.int64)
        self.hashes.allocate(pages)
        slots = (pages[:, None] * self.page + np.arange(self.page)).reshape(-1)
        self.slots[request] = np.append(self.slots.get(request, np.zeros(0, np.int64)), slots)
        before = self.hashes.hash_of(int(self.slots[request][first * self.page - 1]) // self.page) if first else None
        had += tokens
        for position in range(first * self.page, len(had)):
            for buffer in self.kv:
                row = kv(had[: position + 1], buffer.shape[1])
                buffer[self.slots[request][position]] = np.frombuffer(row, np.uint8)
        begins = self.namespaces.add(namespace) if before is None else before
        assert begins is not None
        rows = rows_of(np.array(tokens, np.int64), self.page, 0)
        self.hashes.keep(Written(begins, pages, rows), self.hashes.allocations)
        self.writer.note(request, self.slots[request], len(had) // self.page, moving=False)

    def end(self, request: str) -> None:
        self.writer.end(request)

    def evict(self, request: str) -> None:
        """Reallocate the request's pages."""
        pages = self.slots.pop(request)[:: self.page] // self.page
        self.hashes.allocate(pages)
        for buffer in self.kv:
            buffer.reshape(PAGES, -1)[pages] = 255
        self.free += pages.tolist()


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
    assert reader.refresh() is not None
    pieces = [weakref.ref(piece) for piece in reader.view.pieces.values()]
    disown(rank.memory.path)
    assert reader.refresh() is None
    assert pieces and not any(piece() for piece in pieces)
