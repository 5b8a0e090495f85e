"""The copier process reads a running rank's pool and replicates its KV to a store."""

from __future__ import annotations

import os
import select
import signal
import zlib
from array import array
from collections.abc import Iterator
from pathlib import Path

import msgspec
import numpy as np
import pytest
import shadow_world
from shadow_line import World, make_world
from shadow_world import TOKENS, Source, Store

from frontend_fakes import plan
from sglang_kevlar.config.files import read_json
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.kv.persistent import request_table
from sglang_kevlar.kv.persistent.memory import PoolMemory
from sglang_kevlar.kv.persistent.namespaces import NAMESPACES_BYTES, Namespace, NamespaceTable
from sglang_kevlar.kv.persistent.page_hashes import PageHashTable, Written, rows_of
from sglang_kevlar.kv.persistent.reader import PoolReader
from sglang_kevlar.kv.persistent.request_table import RequestTableWriter
from sglang_kevlar.kv.replication.copier import Copier
from sglang_kevlar.kv.replication.copier_processes import Copiers
from sglang_kevlar.kv.replication.keys import KeyChain
from sglang_kevlar.kv.replication.protocol import CopyOrder, ShadowCounters, StoreAddress
from sglang_kevlar.kv.replication.rank import CopierOrders
from sglang_kevlar.runtime.processes import persistent_memory
from sglang_kevlar.runtime.supervisor.plugins import SupervisorContext
from waiting import eventually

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


class Copied:
    """A rank, its copier, and the store that the copier sends to."""

    def __init__(self, world: World, path: str, page: int, capacity: int = 100) -> None:
        self.world, self.path, self.page = world, path, page
        self.rank = Rank(path, page)
        self.store: Store = world.store(capacity=capacity)
        self.begin()

    def begin(self) -> None:
        """Start a new copier, as after a crash of the previous one."""
        self.source: Source = self.world.source().to(self.store).linked()
        self.counters: ShadowCounters = self.source.counters
        reader = PoolReader(self.path, None, self.page, 0)
        self.copier = Copier(reader, self.source.sender, shadow_world.LAYOUT, TOKENS, self.counters)

    def copy(self) -> None:
        """Poll until the target lacks nothing."""

        def done() -> bool:
            waits = self.copier.turn("weights")
            sender = self.source.sender
            return not waits and sender.waiting_tokens == 0 and sender.link is self.copier._link is not None

        eventually(done, 20)

    def has(self, tokens: list[int], namespace: Namespace = NAMESPACE) -> int:
        """How many tokens of a sequence the store has, all with the right KV."""
        chain = KeyChain(namespace.hash, TOKENS)
        chain.grow(array("q", tokens[: len(tokens) // TOKENS * TOKENS]))
        store = self.store.store
        there = store.pin(chain.keys)
        for number, block in enumerate(store.memory[there]):
            until = [tokens[: number * TOKENS + position + 1] for position in range(TOKENS)]
            assert block.tobytes() == b"".join(kv(each, width) for width in shadow_world.LAYOUT.rows for each in until)
        store.unpin(chain.keys[: len(there)])
        return len(there) * TOKENS


@pytest.fixture(params=[1, 2, 4])
def copied(request, tmp_path, monkeypatch) -> Iterator[Copied]:
    monkeypatch.setattr(shadow_world, "LAYOUT", msgspec.structs.replace(shadow_world.LAYOUT, page_size=request.param))
    (descriptor,) = persistent_memory.create(f"{tmp_path}/pools", ["g0.rank0"])
    for world in make_world("tcp", tmp_path, monkeypatch):
        yield Copied(world, f"{tmp_path}/pools/g0.rank0", request.param)
    os.close(descriptor)


A, B = list(range(100, 140)), list(range(100, 120)) + list(range(500, 540))


def test_kv_of_running_requests_is_replicated_as_they_grow(copied):
    copied.rank.run("a", A)
    copied.rank.run("b", B)
    copied.copy()
    assert (copied.has(A), copied.has(B)) == (40, 60)
    assert len(copied.store.store.running()) == 2
    for step in range(5):
        copied.rank.run("a", [step] * 4)
        copied.copy()
    assert copied.has(copied.rank.tokens["a"]) == 60
    copied.rank.end("a")
    copied.copy()
    eventually(lambda: len(copied.store.store.running()) == 1)
    assert copied.counters.saved_tokens == 20, "both begin alike"


def test_restarted_copier_resumes_where_the_crashed_one_stopped(copied):
    copied.rank.run("a", A)
    copied.copy()
    copied.rank.run("a", [1] * 8)
    copied.rank.run("b", B)
    copied.rank.end("b")
    copied.source.sender.stop()
    copied.begin()
    copied.copy()
    assert copied.has(copied.rank.tokens["a"]) == 48 and copied.has(B) == 60
    assert copied.counters.sent_tokens == 8 + 40, "the store says what it has"


def test_pages_reallocated_before_the_poll_are_not_sent(copied):
    copied.rank.run("a", A)
    copied.rank.end("a")
    copied.rank.evict("a")
    copied.rank.run("b", B)
    copied.copy()
    assert (copied.has(A), copied.has(B)) == (20, 60)
    assert copied.counters.dropped_tokens == 40


def test_pages_reallocated_after_queueing_are_not_sent(copied, monkeypatch):
    """The copier had read their hashes while the window was full."""
    copied.rank.run("a", A)
    waiting: list = []
    with monkeypatch.context() as later:
        later.setattr(copied.source.sender, "queue", lambda *blocks: waiting.append(blocks))
        copied.copier.turn("weights")
    copied.rank.end("a")
    copied.rank.evict("a")
    for blocks in waiting:
        copied.source.sender.queue(*blocks)
    eventually(lambda: copied.source.sender.waiting_tokens == 0)
    assert copied.has(A) == 0 and copied.counters.resyncs == copied.counters.sent_tokens == 0
    # The session survives, and its whole window is free.
    copied.rank.run("b", B)
    copied.copy()
    assert copied.has(B) == 60


def test_newest_request_is_replicated_first(copied, monkeypatch):
    for request in range(RUNNING):
        copied.rank.run(str(request), [request] * 40)
    copied.rank.end("3")
    sent: list[int] = []
    queue = copied.source.sender.queue

    def in_order(sequence, *blocks):
        sent.append(sequence.tokens[0])
        queue(sequence, *blocks)

    monkeypatch.setattr(copied.source.sender, "queue", in_order)
    copied.copy()
    assert list(dict.fromkeys(sent)) == [2, 1, 0, 3], "the one that has ended comes last"


def test_replication_follows_a_flush_and_a_change_of_weights(copied):
    copied.rank.run("a", A)
    copied.copy()
    assert not copied.copier.turn("") and not copied.copier.turn("others")
    copied.rank.hashes.clear()
    copied.rank.namespaces.clear()
    copied.rank.writer.clear()
    copied.copier.turn("weights")
    eventually(lambda: len(copied.store.store) == 0)  # does not inspect the blocks, which would pin them
    copied.rank.run("b", B, NAMESPACE._replace(content="others"))
    copied.copy()
    assert copied.has(B, NAMESPACE._replace(content="others")) == 0
    copied.rank.run("c", B)
    copied.copy()
    assert copied.has(B) == 60


def test_entries_and_memory_of_finished_requests_are_reused(monkeypatch):
    monkeypatch.setattr(request_table, "FINISHED_ENTRIES", 3)
    memory: dict[str, bytearray] = {}

    def writer() -> RequestTableWriter:
        return RequestTableWriter(lambda size, what: memory.setdefault(what, bytearray(size)), 2, 10, 1)

    def requests(writer: RequestTableWriter) -> list[tuple[int, int, bool]]:
        return sorted(request_table.request_of(word) for word in writer.words().tolist() if word)

    first = writer()
    for number in range(20):
        first.note(str(number), np.arange(10), 5, moving=False)
        if number:
            first.end(str(number))
    assert requests(first) == [(1, 5, True), (18, 5, False), (19, 5, False), (20, 5, False)]
    assert np.count_nonzero(first._pages.any(axis=1)) == 4
    # The restarted rank finds the same requests, all marked as not running.
    second = writer()
    assert [request for request, _, runs in requests(second) if not runs] == [1, 18, 19, 20]
    second.note("new", np.arange(10), 7, moving=False)
    assert requests(second)[-1] == (21, 7, True)


def test_pages_replaced_by_duplicates_are_recorded_again():
    memory: dict[str, bytearray] = {}
    writer = RequestTableWriter(lambda size, what: memory.setdefault(what, bytearray(size)), 2, 10, 1)
    writer.note("a", np.arange(10), 5, moving=True)
    writer.note("a", np.arange(10) + 1, 6, moving=False)
    assert writer.pages(writer._places["a"], 0, 6).tolist() == [1, 2, 3, 4, 5, 6]
    writer.note("a", np.zeros(10, int), 7, moving=False)
    assert writer.pages(writer._places["a"], 0, 7).tolist() == [1, 2, 3, 4, 5, 6, 0]


def test_failure_to_write_a_copy_order_stops_replication_but_not_the_rank(tmp_path: Path) -> None:
    path, blocked = tmp_path / "order", tmp_path / "order.new"
    orders = CopierOrders(str(path), CopyOrder(pool="pool", layout=shadow_world.LAYOUT, ranks=1, content="old"))
    blocked.mkdir()  # fails as on a full disk
    orders.follow("new", None)
    assert not path.exists()
    blocked.rmdir()
    orders.follow("new", None)
    assert read_json(str(path), CopyOrder).content == "new"


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_killed_copier_is_restarted_and_exits_with_its_epoch(tmp_path, monkeypatch, transport):
    (descriptor,) = persistent_memory.create(f"{tmp_path}/pools", ["g0.rank0"])
    paths, handlers, said = Paths(str(tmp_path)), {}, []
    for world in make_world(transport, tmp_path, monkeypatch):
        kevlar = KevlarArgs(shadow_transport=transport, shadow_min_context=0)
        launch = msgspec.structs.replace(plan(kevlar), launch_id=world.launch)
        Path(paths.plan).write_bytes(msgspec.json.encode(launch))
        store, rank = world.store(), Rank(f"{tmp_path}/pools/g0.rank0", 1)
        to = StoreAddress("9", 1, store.endpoint)
        order = CopyOrder(pool=rank.memory.path, layout=shadow_world.LAYOUT, ranks=1, content="weights", store=to)
        Path(paths.copy_order(0, 1, 0)).write_bytes(msgspec.json.encode(order))
        copiers = Copiers(
            SupervisorContext(
                paths, msgspec.structs.replace(launch, tp_size=2), 0, said.append, handlers.__setitem__, handlers.pop
            )
        )
        copiers.on_epoch_ready(1)

        def looked_after(count: int, copiers: Copiers = copiers, store: Store = store) -> bool:
            copiers.step()
            for ended in select.select(list(handlers), [], [], 0)[0]:
                handlers[ended]()
            return len(store.store) == count

        for blocks in (5, 10, 15):
            rank.run("a", list(range(5 * TOKENS)))
            eventually(lambda blocks=blocks: looked_after(blocks), 60)
            (pid,) = copiers.pids
            if blocks < 15:
                os.kill(pid, signal.SIGKILL)
        assert len(said) == 2 and "killed by SIGKILL" in said[0]
        copiers.on_group_empty()
        assert not copiers.pids and not handlers and copiers.next_deadline == float("inf")
        assert not Path(f"/proc/{pid}").exists()
    os.close(descriptor)


def test_partly_sent_request_is_continued_without_delay(copied, monkeypatch):
    """Even if the window has space again by then."""
    copied.rank.run("a", A)
    rooms = iter([100, 2])
    monkeypatch.setattr(copied.source.sender, "room", lambda: next(rooms, 100))
    assert copied.copier.turn("weights")
