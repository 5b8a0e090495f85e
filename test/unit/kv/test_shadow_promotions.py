"""Which KV is promoted from the shadow for the messages of a step, before the scheduler handles the messages."""

from __future__ import annotations

import time
from array import array
from contextlib import ExitStack
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from kevlar_testing.fakes import frontend_fakes  # noqa: F401  (before sglang)
from kevlar_testing.real_promotion import radix_tree
from sglang_kevlar.kv.common import insertion
from sglang_kevlar.kv.common.keys import KeyChain, root_key
from sglang_kevlar.kv.messages import CopyKvEarlyReq, ShadowPlanReq
from sglang_kevlar.kv.replication import lookup, promotion_queue
from sglang_kevlar.kv.replication.common_blocks import CommonBlocks
from sglang_kevlar.kv.replication.exporter import Exporter
from sglang_kevlar.kv.replication.inheritance import Inheritance
from sglang_kevlar.kv.replication.lookup import AHEAD_MIN_TOKENS, Lookups, PromoteReq, PromoteRoundReq
from sglang_kevlar.kv.replication.payoff import Payoff, Speeds
from sglang_kevlar.kv.replication.prefetch import ARRIVAL_TIMEOUT_S, KvPrefetcher
from sglang_kevlar.kv.replication.promoter import Promoter
from sglang_kevlar.kv.replication.promotion_queue import PromotionQueue
from sglang_kevlar.kv.replication.protocol import ParcelMessage, Run, ShadowCounters
from sglang_kevlar.kv.replication.rank import RankShadow
from sglang_kevlar.kv.replication.sender import ShadowSender
from sglang_kevlar.kv.replication.store import ShadowStore
from sglang_kevlar.kv.transport import checksum

from kevlar_testing.fakes.frontend_fakes import AbortReq, tokenized  # isort: skip
from sglang.srt.managers.io_struct import FlushCacheReqInput  # isort: skip
from sglang_kevlar.core import clock

BLOCK = 16
BLOCK_BYTES = 4
PROMPT = list(range(40))


class World:
    """The first rank of a group with one block of KV of ``PROMPT`` in its store, and nothing in its tree."""

    def __init__(self) -> None:
        self.counters = ShadowCounters()
        self.store = ShadowStore(16, BLOCK_BYTES)
        #: by token sequence: the length of its prefix in the radix tree
        self.cached: dict[tuple[int, ...], int] = {}
        core = SimpleNamespace(match_full_device_prefix=lambda key: (self.cached.get(tuple(key.token_ids), 0), 0, 0))
        tree = SimpleNamespace(tree_core=core)
        self.rank = RankShadow.__new__(RankShadow)
        self.rank.store = self.store
        self.rank._ahead_at = 0.0
        self.rank.lookups = Lookups(self.store, BLOCK, BLOCK_BYTES, tree, lambda: self.audit, self.counters)
        self.rank.awaited = KvPrefetcher(self.rank.lookups, BLOCK, BLOCK_BYTES)
        self.rank.promotions = PromotionQueue(self.rank.lookups, BLOCK_BYTES, lambda: True)
        self.rank.content, self.rank._fallback = "old", None
        self.rank.inheritance = Inheritance("/nowhere/label", "", is_wanted=False)
        self.rank.inheritance.follow(ShadowPlanReq(content="old"))
        self.rank._flushing = self.rank._flushed = False
        self.rank.exporter, self.rank._sender = Mock(Exporter), Mock(ShadowSender)
        self.spare = 1000
        self.audit = False
        self.rank.promoter = SimpleNamespace(spare_tokens=lambda: self.spare, payoff=Payoff())  # type: ignore[assignment]
        self.put(PROMPT[:BLOCK])

    def put(self, tokens: list[int], request: bytes | None = None, content: str = "old") -> list[bytes]:
        chain = KeyChain(root_key(content, None, None), BLOCK)
        chain.grow(array("q", tokens))
        data = np.zeros((len(chain.keys), BLOCK_BYTES), np.uint8)
        parcel = ParcelMessage(
            session="",
            sequence=0,
            offset=0,
            runs=[Run(len(chain.keys), None, (None, None), request)],
            keys=chain.keys,
            checksums=[checksum(block.data) for block in data],
            tokens=array("q", tokens).tobytes(),
        )
        assert not self.store.put(parcel, data)
        return chain.keys

    def ahead(self) -> list[tuple[list[int], int, int]]:
        """Tokens, first block and blocks of each promotion."""
        self.rank._ahead_at = 0.0
        found = self.rank.promotions_ahead()
        assert all(promote.ahead for promote in found)
        return [(list(promote.tokens), promote.first, len(promote.keys)) for promote in found]

    def step(self, *messages: Any) -> list[str]:
        return [type(message).__name__ for message in self.rank.with_promotions(list(messages))]


@pytest.fixture
def world() -> World:
    return World()


@pytest.fixture
def least(monkeypatch: pytest.MonkeyPatch) -> None:
    """Even a single block is enough for a promotion ahead of a failover."""
    monkeypatch.setattr(lookup, "AHEAD_MIN_TOKENS", 1)


def test_a_prefix_in_the_store_is_promoted_right_before_its_request(world: World) -> None:
    request = tokenized("a", PROMPT)
    assert world.step(AbortReq(rid="x"), request) == ["AbortReq", "PromoteReq", type(request).__name__]
    assert (world.counters.lookups, world.counters.hits) == (1, 1)
    assert world.step(tokenized("b", PROMPT[::-1])) == [type(request).__name__]
    assert (world.counters.lookups, world.counters.hits) == (2, 1)


def test_the_requests_of_a_step_share_one_call_of_the_store(world: World) -> None:
    world.store.held = Mock(wraps=world.store.held)
    misses = [tokenized(f"miss {number}", [100 + number, *PROMPT]) for number in range(100)]
    too_short, hit = tokenized("short", PROMPT[:3]), tokenized("hit", PROMPT)
    *before, promote, found, last = world.rank.with_promotions([*misses[:-1], too_short, hit, misses[-1]])
    assert (before, found, last) == ([*misses[:-1], too_short], hit, misses[-1])
    assert list(promote.tokens) == PROMPT[:BLOCK] and world.store.held.call_count == 1


def test_a_promotion_covers_full_blocks_and_excludes_the_last_token(world: World) -> None:
    promote = world.rank.with_promotions([tokenized("a", PROMPT[:BLOCK])])[0]
    assert not isinstance(promote, PromoteReq)  # the last of 16 tokens must be computed, so no block is full
    promote = world.rank.with_promotions([tokenized("a", PROMPT)])[0]
    assert isinstance(promote, PromoteReq) and (promote.first, len(promote.keys), len(promote.tokens)) == (0, 1, BLOCK)


def test_a_plan_that_changes_only_the_target_does_not_block_promotion(world: World) -> None:
    """Such a plan arrives together with migrated requests when their lost group was also the target."""
    kind = type(tokenized("a", PROMPT)).__name__
    got = world.step(ShadowPlanReq(rid="p", content="old", target=None), tokenized("a", PROMPT))
    assert got == ["ShadowPlanReq", "PromoteReq", kind]


def test_a_promotion_can_be_marked_for_an_audit(world: World) -> None:
    world.audit = True
    promote = world.rank.with_promotions([tokenized("a", PROMPT)])[0]
    assert promote.audited == "a"


@pytest.mark.parametrize("forgetting", [ShadowPlanReq(rid="p", content=""), FlushCacheReqInput()])
def test_nothing_is_promoted_after_a_weight_update_or_a_flush(world: World, forgetting: Any) -> None:
    """A request arrives in the same step as a weight update or a flush, while the store still has the stale KV."""
    kind = type(tokenized("a", PROMPT)).__name__
    got = world.step(tokenized("a", PROMPT), forgetting, tokenized("b", PROMPT))
    assert got == ["PromoteReq", kind, type(forgetting).__name__, kind]


def test_nothing_is_promoted_until_all_groups_are_flushed(world: World, least: None) -> None:
    """Meanwhile, blocks arrive from groups that are not flushed yet. Those blocks are discarded at the end."""
    kind = type(tokenized("a", PROMPT)).__name__
    flushing = ShadowPlanReq(content="old", flushing=True)
    assert world.step(flushing, tokenized("a", PROMPT)) == ["ShadowPlanReq", kind]
    world.rank.follow(flushing)
    world.rank.flushed()
    world.put(PROMPT[:BLOCK], b"request")
    assert world.step(tokenized("b", PROMPT)) == [kind] and world.ahead() == []
    world.rank.follow(ShadowPlanReq(content="old"))
    assert len(world.store) == 0
    world.put(PROMPT[:BLOCK])
    assert world.step(tokenized("c", PROMPT)) == ["PromoteReq", kind]


def test_a_failed_flush_does_not_clear_the_store(world: World) -> None:
    for flushing in (True, False):
        world.rank.follow(ShadowPlanReq(content="old", flushing=flushing))
    assert len(world.store) == 1


LONG, SHORT = list(range(100, 164)), list(range(200, 232))


def test_running_requests_are_promoted_ahead_of_failover_once_and_longest_first(world: World, least: None) -> None:
    world.put(SHORT, b"short")
    world.put(LONG, b"long")
    world.put(list(range(300, 348)))  # of a finished request
    assert world.ahead() == [(LONG, 0, 4), (SHORT, 0, 2)]
    assert (world.counters.lookups, world.counters.hits) == (0, 0)
    world.cached = {tuple(LONG): 64, tuple(SHORT): 32}
    assert world.ahead() == []
    grown = LONG + SHORT
    world.put(grown, b"long")
    world.cached[tuple(grown)] = 64
    assert world.ahead() == [(grown, 4, 2)]
    world.store.end(b"long")
    assert world.ahead() == []


def test_a_declined_or_evicted_request_is_offered_again_only_after_it_grew(world: World, least: None) -> None:
    world.put(LONG, b"long")
    assert world.ahead() == [(LONG, 0, 4)]
    assert world.ahead() == [], "it was looked at, and is not in the tree"
    assert world.ahead() == []
    for turn, offered in enumerate((False, True, False, True)):
        grown = LONG + SHORT * (turn + 1)
        world.put(grown, b"long")
        assert world.ahead() == ([(grown, 0, 6 + 2 * turn)] if offered else [])
        assert world.ahead() == []


def test_too_few_tokens_are_not_promoted_ahead_of_failover(world: World) -> None:
    long = list(range(1000, 1000 + AHEAD_MIN_TOKENS))
    world.put(long[:-BLOCK], b"long")
    assert world.ahead() == []
    world.put(long, b"long")
    assert world.ahead() == [(long, 0, AHEAD_MIN_TOKENS // BLOCK)]


def test_promotion_ahead_of_failover_is_limited_by_capacity_size_and_interval(world: World, least: None) -> None:
    world.put(SHORT, b"short")
    world.put(LONG, b"long")
    world.spare = 5 * BLOCK + 3
    assert world.ahead() == [(LONG, 0, 4), (SHORT[:BLOCK], 0, 1)]
    world.store.end(b"short")
    world.store.end(b"long")
    world.put(LONG, b"long again")
    world.rank.lookups._max_ahead_tokens = 2 * BLOCK
    assert world.ahead() == [(LONG[: 2 * BLOCK], 0, 2)]
    world.cached = {tuple(LONG): 2 * BLOCK}
    assert world.ahead() == [(LONG, 2, 2)]
    world.rank._ahead_at = time.monotonic() + 60
    world.put(SHORT, b"short again")
    assert world.rank.promotions_ahead() == []
    world.spare = BLOCK - 1
    assert world.ahead() == []


def test_kv_of_other_weights_is_not_promoted_ahead_of_failover(world: World, least: None) -> None:
    world.put(LONG, b"long", content="older")
    assert world.ahead() == []
    world.rank.content = ""
    world.put(SHORT, b"short")
    assert world.ahead() == []
    world.rank.content = "old"
    assert world.ahead() == [(SHORT, 0, 2)]


class Clock:
    """A clock that advances by a second whenever it is read."""

    def __init__(self) -> None:
        self.now = 100.0

    def monotonic(self) -> float:
        self.now += 1.0
        return self.now


class PendingHandoff(World):
    """A request of 4 full blocks and a partial one is about to be handed off from another host."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, content: str = "old") -> None:
        super().__init__()
        self.clock = Clock()
        monkeypatch.setattr(clock, "monotonic", self.clock.monotonic)
        self.tokens = array("q", LONG + SHORT[:5])
        order = CopyKvEarlyReq(rid="a", extra_key=None, cache_salt=None, tokens=self.tokens)
        self.rank.content = content
        self.first = self.take(order)

    def take(self, *messages: Any) -> list[tuple[int, int]]:
        """Run a step and cache its promotions. Returns the first block and the number of blocks of each."""
        found = [each for each in self.rank.with_promotions(list(messages)) if isinstance(each, PromoteReq)]
        for promote in found:
            self.cached[tuple(self.tokens)] = (promote.first + len(promote.keys)) * BLOCK
        return [(promote.first, len(promote.keys)) for promote in found]

    def missing(self) -> list[int]:
        return [answer.missing for answer in self.rank.awaited.take_replies()]


def test_blocks_for_a_pending_handoff_are_promoted_as_they_arrive(monkeypatch: pytest.MonkeyPatch) -> None:
    world = PendingHandoff(monkeypatch)
    assert world.first == [] and world.rank.awaited
    world.put(LONG[: 2 * BLOCK])
    assert world.take() == [(0, 2)] and world.take() == [] and world.missing() == []
    world.put(LONG)
    assert world.take() == [(2, 2)] and world.missing() == []
    assert world.take() == [] and world.missing() == [0] and not world.rank.awaited


def test_blocks_that_some_rank_lacks_are_offered_again_after_a_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    world = PendingHandoff(monkeypatch)
    world.put(LONG)
    assert world.take() == [(0, 4)]
    world.cached.clear()
    offered = [bool(world.rank.with_promotions([])) for _ in range(6)]
    assert offered == [False, True] * 3 and world.missing() == []


def test_a_step_promotes_at_most_one_chunk(monkeypatch: pytest.MonkeyPatch) -> None:
    world = PendingHandoff(monkeypatch)
    world.rank.awaited._piece_blocks = 3
    world.put(LONG)
    assert world.take() == [(0, 3)] and world.take() == [(3, 1)]
    assert world.take() == [] and world.missing() == [0]


def test_blocks_that_do_not_arrive_in_time_are_reported_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    world = PendingHandoff(monkeypatch)
    world.put(LONG[: 2 * BLOCK])
    assert world.take() == [(0, 2)] and world.missing() == []
    world.clock.now += ARRIVAL_TIMEOUT_S
    assert world.take() == [] and world.missing() == [2 * BLOCK] and not world.rank.awaited


@pytest.mark.parametrize("forgetting", [ShadowPlanReq(rid="p", content=""), FlushCacheReqInput()])
def test_a_weight_update_or_a_flush_cancels_the_prefetch(monkeypatch: pytest.MonkeyPatch, forgetting: Any) -> None:
    world = PendingHandoff(monkeypatch)
    world.put(LONG)
    assert world.take(forgetting) == [] and world.missing() == [4 * BLOCK]
    assert PendingHandoff(monkeypatch, content="").missing() == [4 * BLOCK], "the weights change"


class Rounds(World):
    """`LONG` is promoted in rounds of one block."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__()
        monkeypatch.setattr(promotion_queue, "INLINE_BYTES", 0)
        monkeypatch.setattr(promotion_queue, "ROUND_BYTES", BLOCK_BYTES)
        self.is_staged, self.has_capacity, self._staging = True, True, []
        self.rank.promotions = PromotionQueue(self.rank.lookups, BLOCK_BYTES, lambda: self.is_staged)
        self.put(LONG)
        assert self.take(tokenized("a", [*LONG, 1]), tokenized("b", [*LONG, 2]), tokenized("c", SHORT)) == [[0]]

    def take(self, *messages: Any) -> list[Any]:
        """For a round the blocks that it stages, and for another message its id."""
        found = []
        for message in self.rank.with_promotions(list(messages)):
            if isinstance(message, PromoteRoundReq):
                for order in self._staging if self.has_capacity else ():
                    self.cached[tuple(LONG)] = len(order.tokens)
                self._staging = message.orders
            found.append([order.first for order in message.orders] if hasattr(message, "orders") else message.rid)
        return found


def test_steps_go_on_between_rounds_a_shared_prefix_is_staged_once_and_requests_keep_their_order(monkeypatch):
    world = Rounds(monkeypatch)
    world.is_staged = False
    assert world.take() == [] and world.take(ShadowPlanReq(rid="plan", content="old")) == ["plan"]
    world.is_staged = True
    assert [world.take() for _ in range(6)] == [[[1]], [[2]], [[3]], [[], "a"], [[], "b", "c"], []]


def test_requests_are_released_when_the_pool_has_no_capacity_for_their_kv(monkeypatch):
    world = Rounds(monkeypatch)
    world.has_capacity = False
    assert [each for _ in range(8) for each in world.take() if isinstance(each, str)] == ["a", "b", "c"]
    assert not world.rank.promotions


def test_an_abort_and_a_control_request_come_after_the_requests_that_they_concern(monkeypatch):
    world = Rounds(monkeypatch)
    world.is_staged = False
    assert world.take(AbortReq(rid="b")) == ["b", "b"]
    assert world.take(FlushCacheReqInput(rid="flush")) == [[], "a", "c", "flush"] and not world.rank.promotions


def waiting_request(rid: str, prompt: list[int]) -> Any:
    fields = {"output_ids": [1], "extra_key": None, "cache_salt": None}
    return SimpleNamespace(rid=rid, origin_input_ids=prompt, seqlen=len(prompt) + 1, **fields)


class Queued(World):
    """Resumed requests with the contexts `LONG` and `SHORT` wait in the scheduler's queue. A round has two blocks."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__()
        monkeypatch.setattr(promotion_queue, "ROUND_BYTES", 2 * BLOCK_BYTES)
        monkeypatch.setattr(lookup, "is_found_by_tokens", lambda _: True)
        self.rank.promotions = PromotionQueue(self.rank.lookups, BLOCK_BYTES, lambda: True)
        self.put(LONG)
        self.put(SHORT)
        self.queued = [waiting_request(str(each[0]), each) for each in (LONG, SHORT)]

    def rounds(self, free_tokens: int, *messages: Any) -> list[list[int]]:
        """For each round of a step, the token count at which each of its orders ends."""
        self.rank.promotions.begin_step(free_tokens, self.queued)
        found = (each for each in self.rank.with_promotions(list(messages)) if isinstance(each, PromoteRoundReq))
        return [[len(order.tokens) for order in each.orders] for each in found]


def test_queued_requests_get_their_kv_in_order_and_within_one_step_when_capacity_is_freed(monkeypatch):
    world = Queued(monkeypatch)
    assert world.rounds(50) == [], "the second request must not overtake the first"
    assert world.rounds(70) == [[32], [64], []]
    assert world.rounds(70) == world.rounds(69) == [], "no capacity has been freed"
    assert world.rounds(100) == [[32], [64], [32], []]
    assert world.rounds(200, FlushCacheReqInput()) == []


def test_the_rounds_of_one_step_are_limited(monkeypatch):
    monkeypatch.setattr(promotion_queue, "MAX_STEP_ROUNDS", 1)
    assert Queued(monkeypatch).rounds(100) == [[32], []]


def test_an_arriving_request_does_not_evict_the_kv_that_its_step_has_promoted(world: World) -> None:
    world.put(LONG)
    world.rank.promotions.begin_step(len(LONG), [])
    first, second = tokenized("a", [*LONG, 1]), tokenized("b", PROMPT)
    assert world.step(first, second) == ["PromoteReq", type(first).__name__, "PromoteRoundReq"]


class FullPool(World):
    """SGLang's radix tree over a pool that holds two of the contexts "a", "b" and "c". The store has all three."""

    def __init__(self, pool_blocks: int = 5) -> None:
        super().__init__()
        self.contexts = {name: [ord(name)] * 2 * BLOCK for name in "abc"}
        tree = radix_tree(pool_blocks * BLOCK, 1)
        self.lookups = Lookups(self.store, BLOCK, BLOCK_BYTES, tree, lambda: False, self.counters)
        rows = Mock(bytes_of=int, host_blocks=lambda count, _: torch.empty(count, BLOCK_BYTES, dtype=torch.uint8))
        blocks = CommonBlocks(self.store, BLOCK_BYTES, False, 0, 1, lambda numbers: numbers)
        self.promoter = Promoter(blocks, rows, BLOCK, None, tree, tree.token_to_kv_pool_allocator, False, self.counters)
        self.orders = {}
        for name, context in self.contexts.items():
            self.put(context)
            self.orders[name] = self.lookups.find_all([tokenized(name, [*context, 1])], "old")[0]

    def queue(self, names: str) -> None:
        self.promoter.waiting = lambda: [waiting_request(name, self.contexts[name]) for name in names]

    def promote_in_a_round(self, *orders: PromoteReq) -> None:
        self.promoter.next_round(orders)
        self.promoter.next_round([])

    def cached_contexts(self) -> str:
        found = self.contexts.items()
        return "".join(name for name, each in found if self.lookups.cached_blocks(array("q", each), (None, None)) == 2)


@pytest.mark.parametrize(("pool_tokens", "pinned_bytes"), [(1 << 20, 2 * promotion_queue.ROUND_BYTES), (16, 0)])
def test_memory_for_two_rounds_is_pinned_before_a_failover_unless_the_pool_is_tiny(pool_tokens, pinned_bytes) -> None:
    rows = Mock(bytes_of=lambda tokens: tokens << 17, capacity_tokens=pool_tokens)
    Promoter(Mock(), rows, 16, None, Mock(), Mock(), True, ShadowCounters()).pin_memory()
    assert sum(rows.bytes_of(call.args[0] * call.args[1]) for call in rows.host_blocks.call_args_list) == pinned_bytes


class IdleReplica(FullPool):
    """Its pool has space for 12 blocks, and the prefix of an own request in the first two."""

    def __init__(self) -> None:
        super().__init__(12)
        self.tree, self.own = self.promoter._tree, [1] * 2 * BLOCK
        self.compute(self.own)

    def compute(self, tokens: list[int]) -> None:
        key = PromoteReq(array("q", tokens), None, None, 0, []).key
        assert insertion.insert_copies(self.tree, self.tree.token_to_kv_pool_allocator, key, 0, lambda *_: None)

    def promote_ahead(self, tokens: list[int]) -> None:
        self.put(tokens)
        self.promoter.apply(replace(self.lookups.find_all([tokenized("x", [*tokens, 1])], "old")[0], ahead=True))

    def cached_blocks(self, *contexts: list[int]) -> list[int]:
        return [self.lookups.cached_blocks(array("q", each), (None, None)) for each in contexts]


@pytest.mark.parametrize("backend", ["rust", "python"])
def test_kv_that_was_promoted_ahead_is_evicted_before_older_prefixes(monkeypatch, backend):
    monkeypatch.setenv("SGLANG_UNIFIED_RADIX_TREE_CORE_BACKEND", backend)
    world = IdleReplica()
    one, branch, behind_own = [2] * 3 * BLOCK, [2] * BLOCK + [3] * BLOCK, world.own + [4] * BLOCK
    for tokens in (one[: 2 * BLOCK], branch, behind_own, one):
        world.promote_ahead(tokens)
    assert world.cached_blocks(world.own, one, branch, behind_own) == [2, 3, 2, 3]
    world.compute([5] * 6 * BLOCK)
    assert world.cached_blocks(world.own, one, branch, behind_own) == [2, 3, 2, 2], "only what is needed"
    world.compute([6] * 4 * BLOCK)
    assert world.cached_blocks(world.own, one, branch, behind_own) == [2, 0, 0, 2]
    world.compute([7] * BLOCK)
    assert world.promoter.free_tokens() == 12 * BLOCK and "_evict_components" not in vars(world.tree)


@pytest.mark.parametrize("backend", ["rust", "python"])
@pytest.mark.parametrize("use", ["running", "finished"])
def test_kv_that_was_promoted_ahead_counts_as_any_prefix_once_a_request_has_used_it(monkeypatch, backend, use):
    monkeypatch.setenv("SGLANG_UNIFIED_RADIX_TREE_CORE_BACKEND", backend)
    world, resumed = IdleReplica(), [2] * 3 * BLOCK
    world.promote_ahead(resumed)
    with ExitStack() as locks:
        if use == "running":
            world.promoter._lock(PromoteReq(array("q", resumed), None, None, 0, []).key, locks)
        else:
            world.compute(resumed + [3] * BLOCK)
        world.compute([5] * 8 * BLOCK)
    assert world.cached_blocks(world.own, resumed) == [0, 3]
    assert world.promoter.free_tokens() == 12 * BLOCK


def test_an_order_does_not_evict_the_kv_of_an_earlier_order_of_its_round():
    world = FullPool()
    world.promote_in_a_round(*world.orders.values())
    assert world.cached_contexts() == "ab" and world.promoter.free_tokens() == 5 * BLOCK, "no lock is left"


@pytest.mark.parametrize("is_inline", [True, False])
@pytest.mark.parametrize(
    ("queue", "queued", "cached"),
    [("ab", None, "ab"), ("ac", "c", "ac"), ("acb", "c", "ac"), ("bca", "c", "bc"), ("", None, "bc")],
)
def test_a_promotion_evicts_no_kv_of_the_resumed_requests_that_start_first(is_inline, queue, queued, cached):
    world = FullPool()
    world.promote_in_a_round(world.orders["a"], world.orders["b"])
    world.queue(queue)
    promote = world.promoter.apply if is_inline else world.promote_in_a_round
    promote(replace(world.orders["c"], queued=queued))
    assert world.cached_contexts() == cached and world.promoter.free_tokens() == 5 * BLOCK


def test_a_context_that_is_cheaper_to_prefill_is_not_promoted(world: World) -> None:
    world.rank.promoter.payoff.checked = Speeds(promotion_s=1.1, prefill_s=1.0)
    assert "PromoteReq" not in world.step(tokenized("a", PROMPT))


def test_the_rest_of_a_partly_cached_block_is_written_so_that_the_next_round_can_continue(monkeypatch):
    monkeypatch.setattr(insertion.kv_api, "matched_slots", lambda *_: torch.arange(6))
    monkeypatch.setattr(insertion, "evict_from_tree_cache", lambda *_: None)
    tree, counters = Mock(**{"match_prefix.return_value.host_hit_length": 0}), ShadowCounters()
    rows, allocator = Mock(bytes_of=int), Mock(alloc=torch.arange)
    promoter = Promoter(Mock(), rows, 16, None, tree, allocator, False, counters)
    promoter._insert(PromoteReq(array("q", range(16)), None, None, 0, [b"key"]), 1, [torch.zeros(1, 16)])
    assert counters.promoted_tokens == 10 and len(tree.insert.call_args.args[0].value) == 16
