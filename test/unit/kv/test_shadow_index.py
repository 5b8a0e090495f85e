"""The store's index against a reference model of what must be kept and what is evicted first."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import pairwise

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from kevlar_testing.invariants import check_invariants
from sglang_kevlar.kv.replication.index import StoreIndex

DEPTH = 6
TOKENS, ORIGIN = b"", (None, None)
REQUESTS = [b"r0", b"r1", b"r2"]


def key(path: str) -> bytes:
    return path.encode()


@dataclass
class Held:
    parent: str | None
    used: int
    live: set[bytes] = field(default_factory=set)
    pins: int = 0


class IndexMachine(RuleBasedStateMachine):
    """Blocks are named by their path in a small tree, so that chains share prefixes: "a", "ab", "abb", ..."""

    @initialize(capacity=st.integers(1, 8))
    def begin(self, capacity: int) -> None:
        self.index = StoreIndex(capacity)
        self.capacity = capacity
        self.held: dict[str, Held] = {}
        self.leaves: dict[bytes, str] = {}
        self.pinned: list[list[str]] = []
        self.now = 0
        self.evicted = 0

    # -- the model

    def children(self, path: str) -> bool:
        return any(block.parent == path for block in self.held.values())

    def chain(self, path: str) -> list[str]:
        return [path[: end + 1] for end in range(len(path))]

    def use(self, paths: list[str]) -> None:
        self.now += 1
        for path in paths:
            self.held[path].used = self.now

    def set_leaf(self, request: bytes, leaf: str | None) -> None:
        old = self.leaves.pop(request, None)
        for path in self.chain(old) if old else []:
            self.held[path].live.discard(request)
        if leaf is not None:
            self.leaves[request] = leaf
            for path in self.chain(leaf):
                self.held[path].live.add(request)

    def victims(self, parent: str | None, live: bool) -> set[str]:
        """What may be evicted for a child of ``parent``."""
        free = [p for p, block in self.held.items() if not self.children(p) and not block.pins and p != parent]
        idle = [p for p in free if not self.held[p].live]
        if idle:
            oldest = min(self.held[p].used for p in idle)
            return {p for p in idle if self.held[p].used == oldest}
        if not live or not free:
            return set()
        shortest = min(len(p) for p in free)
        return {p for p in free if len(p) == shortest}

    def drop(self, path: str) -> None:
        for request in [request for request, leaf in self.leaves.items() if leaf == path]:
            self.set_leaf(request, path[:-1] or None)
        if path[:-1]:
            self.held[path[:-1]].used = max(self.held[path[:-1]].used, self.held[path].used)
        del self.held[path]

    # -- operations

    @rule(path=st.text("ab", min_size=1, max_size=DEPTH), request=st.sampled_from([None, *REQUESTS]))
    def put(self, path: str, request: bytes | None) -> None:
        """Add block by block, as the store does, extending the request with each."""
        for now in self.chain(path):
            parent = now[:-1] or None
            if now not in self.held:
                full = len(self.held) == self.capacity
                allowed = self.victims(parent, request is not None) if full else set()
                slot, evicted = self.index.add(
                    key(now), parent and key(parent), len(now), TOKENS, ORIGIN, request is not None
                )
                gone = [other.decode() for other in evicted]
                assert len(gone) == (1 if full and allowed else 0)
                assert set(gone) <= allowed
                for other in gone:
                    self.evicted += 1
                    self.drop(other)
                assert (slot is not None) == (not full or bool(gone))
                if slot is None:
                    return
                self.now += 1
                self.held[now] = Held(parent, self.now)
            if request is not None:
                old = self.leaves.get(request)
                if old is not None and not now.startswith(old):
                    self.use(self.chain(old))
                self.index.extend_live(request, key(now))
                self.set_leaf(request, now)

    @rule(path=st.text("ab", min_size=2, max_size=DEPTH))
    def put_without_parent(self, path: str) -> None:
        if path[:-1] not in self.held:
            for live in (False, True):
                assert self.index.add(key(path), key(path[:-1]), 0, TOKENS, ORIGIN, live) == (None, [])

    @rule(request=st.sampled_from(REQUESTS))
    def end(self, request: bytes) -> None:
        self.index.end_live(request)
        if (leaf := self.leaves.get(request)) is not None:
            self.set_leaf(request, None)
            self.use(self.chain(leaf))

    @rule(path=st.text("ab", min_size=1, max_size=DEPTH), skip=st.integers(0, 2))
    def pin(self, path: str, skip: int) -> None:
        """Start anywhere in a chain, because the requesting group may have the prefix already."""
        asked = self.chain(path)[skip:]
        count = self.index.longest([key(p) for p in asked])
        found = asked[:count]
        assert all(p in self.held for p in found) and (count == len(asked) or asked[count] not in self.held)
        self.index.pin([key(p) for p in found])
        if found:
            self.pinned.append(found)
        for p in found:
            self.held[p].pins += 1

    @precondition(lambda self: self.pinned)
    @rule(which=st.integers(0, 100))
    def unpin(self, which: int) -> None:
        paths = self.pinned.pop(which % len(self.pinned))
        self.index.unpin([key(p) for p in paths])
        for p in paths:
            self.held[p].pins -= 1
        self.use(paths)

    @precondition(lambda self: self.held)
    @rule(which=st.integers(0, 100))
    def remove(self, which: int) -> None:
        damaged = sorted(self.held)[which % len(self.held)]
        behind = {p for p in self.held if p.startswith(damaged)}
        dropped = [other.decode() for other in self.index.remove(key(damaged))]
        if any(self.held[p].pins for p in behind):
            assert dropped == []
            return
        assert set(dropped) == behind
        for request in [request for request, leaf in self.leaves.items() if leaf in behind]:
            leaf = self.leaves[request]
            self.set_leaf(request, None)
            self.use(self.chain(leaf))
        for p in behind:
            del self.held[p]

    @rule()
    def clear(self) -> None:
        self.index.clear()
        for request in list(self.leaves):
            leaf = self.leaves[request]
            self.set_leaf(request, None)
            self.use(self.chain(leaf))
        kept = {above for p, block in self.held.items() if block.pins for above in self.chain(p)}
        self.held = {p: block for p, block in self.held.items() if p in kept}

    # -- invariants

    @invariant()
    def agrees(self) -> None:
        if not hasattr(self, "index"):
            return
        check_invariants(self.index)
        assert len(self.index) == len(self.held) <= self.capacity
        assert self.index.evicted == self.evicted
        running = self.index.running()
        assert {request: (leaf.decode(), blocks) for request, leaf, blocks in running} == {
            request: (leaf, len(leaf)) for request, leaf in self.leaves.items()
        }
        assert [blocks for *_, blocks in running] == sorted((blocks for *_, blocks in running), reverse=True)
        assert set(self.index.newest(3)) <= {key(path) for path in self.held}
        for path, block in self.held.items():
            assert self.index.path(key(path)) == [key(above) for above in self.chain(path)]
            ours = self.index.get(key(path))
            live = list(self.leaves.values()).count(path)
            assert (ours.depth, ours.live, ours.pins) == (len(path) - 1, live, block.pins)

    def teardown(self) -> None:
        """Once no block is pinned or live, the whole capacity is available again, whatever happened before."""
        if not hasattr(self, "index"):
            return
        for paths in self.pinned:
            self.index.unpin([key(p) for p in paths])
        self.index.clear()
        check_invariants(self.index)
        assert len(self.index) == 0
        slots = {self.index.add(b"%d" % n, None, 0, TOKENS, ORIGIN, False)[0] for n in range(self.capacity)}
        assert slots == set(range(self.capacity))


TestIndex = IndexMachine.TestCase
TestIndex.settings = settings(max_examples=40, stateful_step_count=40, deadline=None)


def test_a_clear_frees_no_block_at_once_and_each_entry_with_a_slot():
    index = StoreIndex(1000)
    for number in range(1000):
        index.add(b"%d" % number, None, 0, TOKENS, ORIGIN, live=False)
    former = index._blocks, index._idle, index._roots
    index.pin([b"7"])
    assert index.clear() == {b"7"} and [*index.keys()] == [b"7"]
    assert [*map(len, former)] == [999, 1000, 1000]
    assert index.add(b"new", None, 0, TOKENS, ORIGIN, live=False)[0] is not None and not index.evicted
    assert len(index.release_slots(498)) == 498 and [*map(len, former)] == [500, 501, 501]
    check_invariants(index)
    assert len(index.release_slots(1000)) == 500 and index.allocated == 2 and not index._cleared


def test_index_stays_bounded_under_churn():
    index = StoreIndex(8)
    keys = [b"%d" % number for number in range(8)]
    for parent, block in pairwise([None, *keys]):
        index.add(block, parent, 0, TOKENS, ORIGIN, live=False)
    for _ in range(5000):
        index.pin(keys)
        index.unpin(keys)
    check_invariants(index)
    assert len(index._idle) < 100
