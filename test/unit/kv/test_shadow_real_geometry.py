"""Coverage, sizes and counts of operations with the KV geometry of real models; and when promotion pays."""

from __future__ import annotations

import pytest

from kevlar_testing.real_geometry import BLOCK, GLM_5_3, LLAMA_70B, QWEN3_8B, QWEN3_235B, Replica, launches_per_copy
from sglang_kevlar.core.prefill_time import Prefill
from sglang_kevlar.kv.replication.budget import DEFER_AFTER_S, LinkBudget, StoreBudget
from sglang_kevlar.kv.replication.host_memory import INDEX_BYTES
from sglang_kevlar.kv.replication.link_state import SentSequence
from sglang_kevlar.kv.replication.payoff import SAMPLE_LIFETIME_S, SAMPLES, Payoff, Speeds

pytestmark = pytest.mark.gate


@pytest.mark.parametrize(("model", "streams"), [(QWEN3_8B, 64), (QWEN3_8B, 128), (QWEN3_235B, 64)])
def test_nine_tenths_of_the_running_kv_are_covered_and_the_status_says_so(model, streams):
    result = Replica(model).run(streams, 2000, 500, steps=900)
    assert result.coverage > 0.9 and result.wasted == 0
    assert result.reported_coverage == pytest.approx(result.coverage, abs=0.02)


def test_one_rank_covers_nine_tenths_of_glm_over_a_link_between_hosts():
    replica = Replica(GLM_5_3)
    assert replica.run(GLM_5_3.streams(9000), 8000, 1000, steps=600).coverage > 0.9


def test_a_slow_link_covers_whole_requests_and_the_counters_say_so():
    replica = Replica(GLM_5_3)
    replica.link_bytes_per_s = 4e8
    result = replica.run(GLM_5_3.streams(9000), 8000, 1000, steps=1500)
    share = result.bytes_per_s / (result.tokens_per_s * 9 * GLM_5_3.layout.token_bytes)
    assert share < 0.6 and result.whole > 0.65 * share, result
    assert result.reported_coverage == pytest.approx(result.coverage, abs=0.02)
    assert replica._counters.link_limited and replica._counters.link_bytes_per_s == pytest.approx(4e8, rel=0.01)
    replica._exporter.idle()
    assert not replica._counters.link_limited


def lagging(request: bytes, blocks: int) -> SentSequence:
    sequence = SentSequence(request, "", (None, None), BLOCK)
    sequence.chain.keys = [b""] * blocks
    return sequence


@pytest.mark.parametrize(("blocks_per_s", "deferred"), [(0, ""), (1000, ""), (200, "d"), (150, "bd"), (1, "bcd")])
def test_a_slower_rank_defers_what_a_faster_one_does_and_never_the_longest_request(blocks_per_s, deferred):
    requests = {name: lagging(name.encode(), blocks) for name, blocks in zip("abcd", (90, 80, 80, 70), strict=True)}
    budget = LinkBudget()
    budget.plan({each: len(each.chain.keys) for each in requests.values()}, blocks_per_s)
    assert "".join(name for name, each in requests.items() if budget.defers(each)) == deferred
    assert budget.is_limited == bool(deferred)


def test_requests_that_have_caught_up_go_first_and_one_that_was_passed_over_goes_behind_later_ones():
    first, waiting, later, whole = lagging(b"a", 90), lagging(b"b", 80), lagging(b"c", 40), lagging(b"d", 10)
    budget, whole.sent = LinkBudget(), 9
    budget.plan({first: 90, waiting: 80, whole: 1}, 20)
    assert [budget.defers(each) for each in (first, waiting, later, whole)] == [False, True, True, False]
    budget.plan({waiting: 80, later: 40, whole: 1}, 20)
    order = sorted((waiting, later, whole), key=lambda each: budget.priority(each, len(each.chain.keys)), reverse=True)
    assert order == [whole, later, waiting] and budget.defers(waiting)
    budget.plan({waiting: 80}, 20)
    assert not budget.defers(waiting)


def test_a_small_store_is_kept_full_and_evicts_little_of_running_requests():
    replica = Replica(QWEN3_8B, shadow_memory=4.0)
    result = replica.run(128, 2000, 500, steps=1500)
    assert result.coverage > 0.85 * replica.index.capacity * BLOCK / (128 * 2250) and result.wasted < 0.25, result
    assert result.reported_coverage == pytest.approx(result.coverage, abs=0.01)


@pytest.mark.parametrize("model", [QWEN3_8B, QWEN3_235B])
def test_a_copy_takes_four_launches_at_most(model):
    assert 0 < launches_per_copy(model) <= 4


def test_a_store_is_twice_as_large_as_the_pool_within_a_quarter_of_the_free_memory_unless_its_size_is_given():
    block_bytes = LLAMA_70B.layout.block_bytes
    assert LLAMA_70B.store_blocks(4000 << 30) == 2 * LLAMA_70B.pool_tokens // BLOCK
    assert LLAMA_70B.store_blocks(64 << 30) == (2 << 30) // (block_bytes + INDEX_BYTES)
    assert LLAMA_70B.store_blocks(64 << 30, shadow_memory=7.0) == (7 << 30) // block_bytes


def test_a_shared_prefix_counts_once_and_only_a_much_longer_context_displaces_others():
    def keys(name: str, count: int) -> list[bytes]:
        return [f"{name if block >= 10 else ''}{block}".encode() for block in range(count)]

    displaced = []
    budget = StoreBudget(displaced.append)
    lengths = {"a": 30, "b": 35, "c": 45, "d": 50, "e": 64}
    covered = [budget.cover(name.encode(), keys(name, count), 100) for name, count in lengths.items()]
    assert covered == [30, 35, 45, 0, 0] and not displaced
    assert budget.cover(b"f", keys("f", 95), 100) == 95 and displaced == [b"a", b"b", b"c"]
    assert budget.cover(b"f", keys("f", 1000), 100) == 100
    budget.release(b"f")
    assert budget.cover(b"d", keys("d", 50), 100) == 50


def test_only_contexts_that_are_dearer_to_prefill_are_promoted_by_the_latest_times():
    payoff = Payoff()
    assert payoff.min_context(0.0) == 0
    payoff.checked = Speeds(promotion_s=1e-5, prefill_s=1e-4)
    payoff.prefill_time.on_prefill(Prefill.of([0], [8192]), 2e-5 * payoff.prefill_cost(8192))
    for _ in range(SAMPLES):
        assert payoff.min_context(0.0) == 0
        payoff.on_promotion(1000, 0.03, 0.0)
    even = payoff.min_context(1.0)
    assert 2e-5 * payoff.prefill_cost(even) == pytest.approx(3e-5 * even, rel=1e-3) and even > 0
    assert payoff.min_context(SAMPLE_LIFETIME_S) == 0


@pytest.mark.parametrize("excess_blocks", [0, 1])
def test_a_request_is_deferred_only_while_the_backlog_before_it_exceeds_the_bound(excess_blocks):
    blocks_per_s = 64
    backlog = int(DEFER_AFTER_S * blocks_per_s)
    first, second, budget = lagging(b"a", 2 * backlog), lagging(b"b", 10), LinkBudget()
    budget.plan({first: backlog + excess_blocks, second: 10}, blocks_per_s)
    assert (budget.defers(first), budget.defers(second)) == (False, bool(excess_blocks))
    budget.plan({first: backlog, second: 10}, blocks_per_s)
    assert not budget.defers(second)
