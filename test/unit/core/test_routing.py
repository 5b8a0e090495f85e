"""Which group gets a request."""

from __future__ import annotations

from array import array
from collections import Counter
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kevlar_testing.fakes.lifecycles import lifecycle
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core import prefix_index, routing
from sglang_kevlar.core.prefix_index import BLOCK, block_hashes
from sglang_kevlar.core.routing import RequestRouter


def router(groups: int = 2, capacity: int = 1000, **flags: Any) -> RequestRouter:
    made = RequestRouter(KevlarArgs(**flags), Random(5))
    for group in range(groups):
        made.add(lifecycle(group, 1, "serving"), capacity)
    return made


def give(router: RequestRouter, group: int, weights: str) -> None:
    router.groups[group].lifecycle.weights = weights
    router.forget_prefixes(group)


def tokens(blocks: int, seed: int = 0) -> list[int]:
    return [seed * 1000 + i for i in range(blocks * BLOCK)]


def prompt(blocks: int, seed: int = 0, namespace: str = "") -> array[int]:
    return block_hashes(tokens(blocks, seed), namespace)


def test_router_without_groups_chooses_none_and_has_no_capacity():
    assert RequestRouter(KevlarArgs()).choose([]) is None
    assert not RequestRouter(KevlarArgs()).has_capacity(0)


def test_least_loaded_group_is_chosen_by_tokens_then_requests():
    r = router(3)
    r.started(0, 50, [])
    r.started(1, 20, [])
    r.started(2, 10, [])
    r.started(2, 10, [])
    assert r.choose([]) == 1
    r.finished(2, 1, 10)
    assert r.choose([]) == 2


def test_request_goes_to_the_group_with_its_cached_prefix():
    r = router()
    r.started(1, 10, prompt(3))
    assert r.choose(prompt(3)) == 1
    assert r.choose(prompt(5)) == 1
    assert r.choose(prompt(2)) == 1
    assert r.choose(prompt(3, seed=1)) == 0
    assert r.choose(block_hashes(tokens(1)[:-1])) == 0  # less than a block is not remembered


def test_twelve_chats_with_one_short_system_prompt_run_as_six_and_six():
    r = router(capacity=100_000)
    for chat in range(12):
        prompt_ids = [*range(70), *tokens(4, seed=chat + 1)]
        blocks = block_hashes(prompt_ids)
        r.started(r.choose(blocks, len(prompt_ids)), len(prompt_ids), blocks)
    assert [load.requests for load in r.groups.values()] == [6, 6]


def test_the_longest_prefix_wins():
    r = router(3)
    r.started(1, 10, prompt(1))
    r.started(2, 10, prompt(4))
    assert r.choose(prompt(4)) == 2


def test_block_hash_depends_on_the_preceding_blocks():
    assert block_hashes(tokens(2)[BLOCK:]) != block_hashes(tokens(2))[1:]


def test_prefixes_do_not_match_across_namespaces():
    r = router()
    r.started(1, 10, prompt(3, namespace="lora"))
    assert r.choose(prompt(3, namespace="lora")) == 1
    assert r.choose(prompt(3)) == 0


def test_cached_prefix_is_ignored_if_only_another_group_has_capacity():
    r = router(capacity=100)
    r.started(1, 80, prompt(1))
    assert r.choose(prompt(1), tokens=20) == 1
    assert r.choose(prompt(1), tokens=21) == 0
    r.started(0, 79, [])
    assert r.choose(prompt(1), tokens=30) == 1  # the request would have to wait on the other group, too


def test_cached_prefix_is_ignored_if_its_group_is_much_busier():
    r = router()
    for _ in range(KevlarArgs().balance_abs_threshold):
        r.started(1, 1, prompt(1))
    assert r.choose(prompt(1)) == 1
    r.started(1, 1, prompt(1))
    assert r.choose(prompt(1)) == 0
    for _ in range(3 * KevlarArgs().balance_abs_threshold):  # between two busy groups, the same difference is small
        r.started(0, 1, [])
        r.started(1, 1, [])
    assert r.choose(prompt(1)) == 1


def test_spread_ignores_prefixes():
    r = router()
    r.started(1, 10, prompt(3))
    assert r.choose(prompt(3), spread=True) == 0


def test_finish_on_a_removed_group_or_an_old_epoch_changes_no_load():
    r = router()
    r.started(0, 10, [])
    r.remove(0)
    r.finished(0, 1, 10)
    r.add(lifecycle(0, 2, "serving"), 1000)
    r.finished(0, 1, 10)
    assert (r.groups[0].requests, r.groups[0].tokens) == (0, 0)
    with pytest.raises(AssertionError):
        r.add(lifecycle(0, 3, "serving"), 1000)
    with pytest.raises(AssertionError):
        r.finished(0, 2, 10)


def test_capacity_is_counted_per_group():
    r = router(2, capacity=100)
    r.started(0, 60, [])
    r.started(1, 60, [])
    assert r.has_capacity(40)
    assert not r.has_capacity(41)


def test_only_groups_with_the_requests_weights_are_candidates():
    r = router()
    r.started(0, 10, [])
    give(r, 0, "new")
    assert r.choose([]) == 1 and r.choose([], weights="new") == 0 and r.choose([], weights="gone") is None
    assert set(r.with_weights("new")) == {0} and 0 not in r.with_weights("")
    assert not r.has_capacity(0, "gone") and r.has_capacity(0, "new")
    r.add(lifecycle(9, 1, "serving", weights="new"), 5)
    assert r.has_capacity(1 << 40, "new"), "an idle one takes any"
    r.started(9, 5, [])
    assert not r.has_capacity(1 << 40, "new")


def test_affinity_is_not_transferred_to_a_group_with_other_weights():
    r = router()
    r.started(1, 10, prompt(3))
    give(r, 0, "new")
    r.transfer_affinity(1, 0)
    assert not r.groups[0].prompts.blocks


def test_prefixes_are_forgotten_after_a_weight_update():
    r = router()
    r.started(1, 10, prompt(3))
    for group in list(r.groups):
        give(r, group, "new")
    assert r.choose(prompt(3), weights="new") == 0


def test_two_hundred_sessions_of_100_000_tokens_keep_their_worker():
    """They share a system prompt of 20,000 tokens, grow in each turn, and are all on one worker."""
    r, shared = router(capacity=10**9, worker_groups=0, worker_urls=("http://a",)), 20_000 // BLOCK

    def session(number: int, turn: int) -> array[int]:
        return array("q", [at + (number << 32) * (at >= shared) for at in range(100_000 // BLOCK + 3 * turn)])

    r.started(0, 1, session(0, 0))
    for turn in range(4):
        for number in range(1, 201):
            blocks = session(number, turn)
            if turn:
                assert r.groups[1].prompts.matched(blocks) == len(blocks) - 3 and r.choose(blocks) == 1
            r.started(1, 1, blocks)
            r.finished(1, 1, 1)


@given(st.integers(0, 5000), st.integers(0, 5000), st.integers(0, 5000))
def test_a_common_prefix_is_found_to_within_a_sixteenth(common, first, second):
    index = prefix_index.PrefixIndex()
    index.remember([*range(common), *range(10_000, 10_000 + first)])
    matched = index.matched([*range(common), *range(20_000, 20_000 + second)])
    assert matched == common if common < 32 or not first else common * 16 / 17 <= matched <= common


def test_the_head_of_a_prompt_is_evicted_last(monkeypatch):
    monkeypatch.setattr(prefix_index, "MAX_BLOCKS", 10)
    index = prefix_index.PrefixIndex()
    index.remember(prompt(8, seed=1))
    index.remember(prompt(5, seed=2))
    assert index.matched(prompt(8, seed=1)) == 5


def test_a_group_without_a_free_place_is_passed_over_even_with_the_prefix():
    r = router(groups=0)
    r.add(lifecycle(0, 1, "serving"), 10_000, places=1)
    r.add(lifecycle(1, 1, "serving"), 10_000, places=2)
    r.started(0, 10, prompt(3))
    r.started(1, 5000, [])
    assert r.choose(prompt(3), 10) == r.choose([], 10, spread=True) == 1


def test_load_counts_relative_to_each_groups_capacity():
    r = router(groups=1, capacity=1000)
    r.add(lifecycle(1, 1, "serving"), 4000)
    r.started(0, 300, [])
    r.started(1, 1000, [])
    assert r.choose([], 10) == 1


def test_prefix_index_is_bounded_and_evicts_the_least_recently_used(monkeypatch):
    monkeypatch.setattr(prefix_index, "MAX_BLOCKS", 4)
    r = router()
    r.started(1, 1, prompt(2, seed=1))
    r.started(1, 1, prompt(2, seed=2))
    r.started(1, 1, prompt(2, seed=1))  # used again: now the most recent
    r.started(1, 1, prompt(2, seed=3))
    assert len(r.groups[1].prompts.blocks) == 4
    assert r.choose(prompt(2, seed=1)) == 1
    assert r.choose(prompt(2, seed=2)) == 0


calls = st.one_of(
    st.tuples(st.just("start"), st.integers(0, 3), st.integers(1, 50), st.integers(0, 2)),
    st.tuples(st.just("finish"), st.integers(0, 30)),
    st.tuples(st.just("add"), st.integers(0, 3)),
    st.tuples(st.just("remove"), st.integers(0, 3)),
)


@settings(max_examples=60, deadline=None)
@given(st.lists(calls, max_size=50), st.booleans(), st.integers(0, 2))
def test_loads_equal_the_running_requests(script, spread, seed):
    r = RequestRouter(KevlarArgs())
    epochs = dict.fromkeys(range(4), 0)
    work: list[tuple[int, int, int]] = []
    for kind, *rest in script:
        if kind == "start" and rest[0] in r.groups:
            r.started(rest[0], rest[1], prompt(2, rest[2]))
            work.append((rest[0], r.groups[rest[0]].lifecycle.epoch, rest[1]))
        elif kind == "finish" and work:
            r.finished(*work.pop(rest[0] % len(work)))
        elif kind == "add" and rest[0] not in r.groups:
            epochs[rest[0]] += 1
            r.add(lifecycle(rest[0], epochs[rest[0]], "serving"), 100)
        elif kind == "remove" and rest[0] in r.groups:
            r.remove(rest[0])
        for group, load in r.groups.items():
            mine = [tokens for g, epoch, tokens in work if (g, epoch) == (group, load.lifecycle.epoch)]
            assert (load.requests, load.tokens) == (len(mine), sum(mine))
        chosen = r.choose(prompt(2, seed), spread=spread)
        assert (chosen in r.groups) if r.groups else (chosen is None)
        if chosen is not None and spread:
            assert r.groups[chosen].tokens == min(load.tokens for load in r.groups.values())


def test_exact_groups_are_preferred_while_they_have_capacity():
    r = router(3)
    r.groups[0].lifecycle.known.exact = False
    r.started(1, 400, [])
    r.started(2, 500, [])
    assert r.choose([]) == 0
    assert r.choose([], 100, exact=True) == 1
    assert r.choose([], 700, exact=True) == 0


# ---- policies


def test_routing_policy_applies_only_to_new_requests():
    for policy in ("round_robin", "random", "power_of_two"):
        r = router(3, policy=policy)
        r.started(0, 10, prompt(3))
        r.started(1, 10, [])
        assert {r.choose(prompt(3), spread=True) for _ in range(9)} == {2}, "moved requests go where there is room"


def test_round_robin_cycles_through_the_serving_groups():
    r = router(3, policy="round_robin")
    r.started(1, 500, prompt(3))
    assert [r.choose(prompt(3)) for _ in range(5)] == [0, 1, 2, 0, 1]
    r.groups[2].lifecycle.leave_rotation()
    assert [r.choose([]) for _ in range(3)] == [0, 1, 0]


def test_random_policy_chooses_all_groups_about_equally_often():
    r = router(3, policy="random")
    r.started(1, 500, prompt(3))
    chosen = Counter(r.choose(prompt(3)) for _ in range(300))
    assert min(chosen.values()) > 70 and len(chosen) == 3


def test_prefill_and_decode_workers_may_have_their_own_policies():
    args = KevlarArgs(policy="round_robin", prefill_policy="random")
    prompts, answers = RequestRouter(args, Random(5), is_prefill=True), RequestRouter(args)
    for group in range(3):
        answers.add(lifecycle(group, 1, "serving"), 1000)
        prompts.add(lifecycle(group, 1, "serving"), 1000)
        prompts._loads[group].lifecycle.known.worker_type = "prefill"
    assert [answers.choose([]) for _ in range(6)] == [0, 1, 2] * 2
    drawn = [prompts.choose([]) for _ in range(30)]
    assert set(drawn) == {0, 1, 2} and drawn != [0, 1, 2] * 10


def test_power_of_two_never_takes_the_busiest_of_three():
    r = router(3, policy="power_of_two")
    r.started(1, 500, prompt(3))
    r.started(2, 10, [])
    chosen = Counter(r.choose(prompt(3)) for _ in range(300))
    assert chosen[0] > chosen[2] > 70 and not chosen[1]


def test_cache_aware_policy_honors_its_cache_and_balance_thresholds():
    r = router(cache_threshold=0.5)
    r.started(1, 10, prompt(2))
    assert r.choose(prompt(3)) == 1 and r.choose(prompt(4)) == 0
    r = router(balance_abs_threshold=2, balance_rel_threshold=3)
    r.started(0, 1, [])
    for _ in range(3):
        r.started(1, 1, prompt(2))
    assert r.choose(prompt(2)) == 1, "it has three times as many, and not more"
    r.started(1, 1, prompt(2))
    assert r.choose(prompt(2)) == 0


def test_session_aware_sends_new_sessions_and_requests_without_one_to_the_less_busy_group():
    r = router(2, policy="session_aware")
    first = r.of_key("old")
    r.started(first, 1, prompt(1))
    assert r.of_key("old") == first
    assert (
        {r.of_key(f"new {number}") for number in range(20)} == {r.choose(prompt(1)) for _ in range(20)} == {1 - first}
    )


@pytest.mark.parametrize("policy", ["manual", "session_aware"])
def test_a_routing_key_stays_with_its_group(monkeypatch, policy):
    r = router(4, policy=policy)
    first = {key: r.of_key(key) for key in "abcdefghijkl"}
    assert len({*first.values()}) > 2
    assert {key: r.of_key(key) for key in first} == first and {key: r.for_unparsed(key) for key in first} == first
    lost = first["a"]
    r.groups[lost].lifecycle.leave_rotation()
    moved = {key: r.of_key(key) for key in first}
    assert moved["a"] != lost and all(moved[key] == group for key, group in first.items() if group != lost)
    r._loads[lost].lifecycle.serve()
    assert {key: r.of_key(key) for key in first} == moved, "nobody moves back"
    assert r.of_key(None) is None and router().of_key("a") is None and router(0, policy="manual").of_key("a") is None
    monkeypatch.setattr(routing, "MAX_ROUTING_KEYS", len(first))
    for number in range(100):
        r.of_key(str(number))
    assert len(r._keys) == len(first)


def test_load_from_other_clients_counts_in_routing():
    r = router()
    r.started(0, 10, [])
    r.groups[0].lifecycle.foreign_requests = 3
    for expected in (1, 1, 1, 0):
        assert r.choose([]) == expected
        r.started(expected, 1000, [])
    r.started(1, 10, prompt(3))
    assert r.choose(prompt(3)) == 1
    r.groups[1].lifecycle.foreign_requests = 40
    assert r.choose(prompt(3)) == 0
