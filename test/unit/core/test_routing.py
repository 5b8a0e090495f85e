"""Which group gets a request."""

from __future__ import annotations

import logging
from array import array
from collections import Counter
from collections.abc import Sequence
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kevlar_testing.fakes.lifecycles import begin, lifecycle
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core import clock, prefix_index, routing, traffic
from sglang_kevlar.core.group_lifecycle import KnownGroup
from sglang_kevlar.core.placement import BALANCE_ABS_THRESHOLD, Cause, Demand
from sglang_kevlar.core.prefix_index import BLOCK, block_hashes
from sglang_kevlar.core.routing import RequestRouter
from sglang_kevlar.core.step_times import Sample


def router(groups: int = 2, capacity: int = 100_000, **flags: Any) -> RequestRouter:
    made = RequestRouter(KevlarArgs(**flags), Random(5))
    for group in range(groups):
        made.add(lifecycle(group, 1, "serving"), capacity)
    return made


@pytest.fixture(autouse=True)
def stopped_clock(monkeypatch):
    monkeypatch.setattr(clock, "monotonic", lambda: 1000.0)


def demand(blocks: Sequence[int], tokens: int | None = None, cause: Cause = Cause.ARRIVAL, **more: Any) -> Demand:
    return Demand(cause, tokens or BLOCK * len(blocks) or 1, 0, blocks, **more)


def choose(router: RequestRouter, blocks: Sequence[int], tokens: int | None = None, weights: str = "", **more: Any):
    return router.choose(demand(blocks, tokens, **more), router.with_weights(weights).values())


def start(router: RequestRouter, group: int, tokens: int, blocks: Sequence[int]) -> None:
    """A request whose prefill is done."""
    router.started(group, demand(blocks, tokens))
    router.load_of(group).prefills_end_at = 0


def serve(router: RequestRouter, blocks: Sequence[int]) -> int:
    """A request that ends before the next one comes."""
    start(router, group := choose(router, blocks), 1, blocks)
    router.finished(group, 1, 1)
    return group


def give(router: RequestRouter, group: int, weights: str) -> None:
    router.groups[group].lifecycle.weights = weights
    router.forget_prefixes(group)


def tokens(blocks: int, seed: int = 0) -> list[int]:
    return [seed * 1000 + i for i in range(blocks * BLOCK)]


def prompt(blocks: int, seed: int = 0, namespace: str = "") -> array[int]:
    return block_hashes(tokens(blocks, seed), namespace)


def test_router_without_groups_chooses_none():
    assert choose(RequestRouter(KevlarArgs()), []) is None


def test_a_short_prompt_goes_where_decode_steps_read_the_least_context():
    r = router(3)
    start(r, 0, 5000, [])
    start(r, 1, 2000, [])
    start(r, 2, 1000, [])
    start(r, 2, 1000, [])
    assert choose(r, []) == 1
    r.finished(2, 1, 1000)
    assert choose(r, []) == 2


def test_a_long_prefill_goes_where_it_holds_up_the_fewest_streams():
    r = router()
    start(r, 0, 5000, [])
    for _ in range(3):
        start(r, 1, 100, [])
    assert choose(r, [], 10) == 1 and choose(r, [], 20_000) == 0


def test_a_request_avoids_the_prefill_ahead_until_that_is_done_or_withdrawn(monkeypatch):
    r = router()
    start(r, 0, 10, [])
    start(r, 1, 40_000, [])
    r.started(0, demand([], 30_000))
    assert choose(r, [], 100) == 1
    r.finished(0, 1, 30_000, unused_tokens=30_000)
    assert choose(r, [], 100) == 0
    r.started(0, demand([], 30_000))
    monkeypatch.setattr(clock, "monotonic", lambda: 1004.5)
    assert choose(r, [], 100) == 0


def test_measured_times_decide_between_kinds_of_hardware_and_not_between_equal_groups():
    r = router(3)
    for load, hardware, token_s in zip(r.groups.values(), ("A10", "H100", "H100"), (2e-4, 4e-5, 5e-5), strict=True):
        load.lifecycle.hardware, load.lifecycle.prefill_time.token_s = hardware, token_s
    r.update_speeds()
    assert [choose(r, [], 5000) for _ in range(4)] == [1, 2, 1, 2]


@pytest.mark.parametrize(("slope", "expected"), [(4e-8, 4e-8), (-1e-8, 8e-10)], ids=["measured", "noise"])
def test_the_cost_of_context_in_a_decode_step_follows_the_samples(slope, expected):
    speed = router().groups[0].speed
    speed.steps += (Sample(0.009 + slope * context, 8, context, context, 0) for context in range(0, 200_001, 10_000))
    speed.fit_steps()
    assert speed.step_token_s == pytest.approx(expected)


def test_request_goes_to_the_group_with_its_cached_prefix():
    r = router()
    start(r, 1, 10, prompt(3))
    assert choose(r, prompt(3)) == choose(r, prompt(4)) == choose(r, prompt(2)) == 1
    assert choose(r, prompt(90)) == 0, "the rest of its prefill would hold up a stream"
    assert choose(r, prompt(3, seed=1)) == 0
    assert choose(r, block_hashes(tokens(1)[:-1])) == 0  # less than a block is not remembered


def test_twelve_chats_with_one_short_system_prompt_run_as_six_and_six():
    r = router(capacity=100_000)
    for chat in range(12):
        prompt_ids = [*range(70), *tokens(4, seed=chat + 1)]
        blocks = block_hashes(prompt_ids)
        start(r, choose(r, blocks, len(prompt_ids)), len(prompt_ids), blocks)
    assert [load.requests for load in r.groups.values()] == [6, 6]


@pytest.mark.parametrize("system_blocks", [0, 1, 200])
def test_sessions_that_never_overlap_use_all_caches_and_stay_with_theirs(system_blocks):
    """Together they are more than twice as large as one cache."""
    r = router(4, capacity=200_000)

    def turn(session: int, number: int) -> int:
        return serve(r, [*range(system_blocks), *range(1000 * (session + 1), 1000 * (session + 1) + 100 + 4 * number)])

    first = [turn(session, 1) for session in range(64)]
    assert all(first.count(group) >= len(first) / 8 for group in range(4))
    assert [turn(session, 2) for session in range(len(first))] == first


def test_a_prefix_is_copied_only_once_its_requests_have_paid_for_the_copy():
    r = router(capacity=10**7)
    for question in range(30):
        assert serve(r, [*range(500), -question - 1]) == 0, "requests that never overlap need no copy"
    for _ in range(3):
        start(r, 0, 500 * BLOCK, range(500))
    groups = [serve(r, [*range(500), 1000 + question]) for question in range(30)]
    assert groups[:3] == [0, 0, 0] and groups[-10:] == [1] * 10


def test_a_new_group_gets_its_share_although_it_lacks_the_system_prompt():
    r = router(3, capacity=10**6)
    running = []
    for number in range(400):
        if number == 200:
            r.add(lifecycle(3, 1, "serving"), 10**6)
        blocks = [*range(200), *range(1000 * (number + 1), 1000 * (number + 1) + 20)]
        running.append(choose(r, blocks))
        start(r, running[-1], 220 * BLOCK, blocks)
        if number >= 12:
            r.finished(running[-13], 1, 220 * BLOCK)
    assert 40 <= running[200:].count(3) <= 70


def test_routers_with_other_ids_for_their_workers_agree_on_each_conversation_and_use_all_workers():
    routers = []
    for urls in ("abcd", "dbac"):
        r = router(0)
        for group, url in enumerate(urls):
            worker = type("Worker", (KnownGroup,), {"key": f"http://{url}"})(group, "active", KevlarArgs())
            r.add(begin(worker, 1, "serving"), 10**7)
            r.remember(r.load_of(group), prompt(40))
        r.traffic.foreign_requests.add(2)
        routers.append((urls, r))
    homes = []
    for number in range(1, 201):
        turns = [block_hashes(tokens(40) + tokens(length, seed=10 * number)) for length in (20, 30)]
        first, second = (urls[serve(r, turn)] for (urls, r), turn in zip(routers, turns, strict=True))
        assert first == second
        homes.append(first)
    assert min(map(homes.count, "abcd")) >= 35


def test_a_few_foreign_requests_in_outdated_reports_do_not_count_as_another_router():
    r = router()
    for _ in range(20):
        start(r, 0, 1, [])
    for foreign, expected in ((1, 0), (20, 0.5), (2000, traffic.MAX_FOREIGN_SHARE)):
        r.groups[1].lifecycle.foreign_requests = foreign
        for _ in range(2000):
            r.sample_requests()
        assert r.traffic.foreign_share == pytest.approx(expected, abs=0.01)


def test_the_tables_of_prefixes_forget_the_least_recently_used(monkeypatch):
    monkeypatch.setattr(traffic, "MAX_PREFIXES", 4)
    learnt = traffic.Traffic()
    for prefix in range(40):
        learnt.set_credit([prefix], 1.0)
        for continuation in range(3):
            learnt.add_prompt([prefix, 100 + continuation])
    assert [prefix for prefix in range(40) if learnt.credit_s([prefix])] == [36, 37, 38, 39]
    assert [prefix for prefix in range(40) if learnt.first_own_block([prefix, 200], 1)] == [36, 37, 38, 39]


def test_slow_steps_count_from_their_first_sample_until_the_idle_hardware_is_measured_again(monkeypatch):
    r = router()

    def measure(group: int, step_s: float) -> None:
        r.groups[group].speed.steps.append(Sample(step_s, 1, 100, 100, 0))
        r.groups[group].speed.fit_steps()
        r.update_speeds()

    r.groups[0].lifecycle.hardware = "H100"
    r.groups[1].lifecycle.hardware = "L40S"
    r.update_speeds()
    start(r, 0, 1000, [])
    measure(0, 0.007)
    assert serve(r, []) == 1, "hardware without a sample counts as the fastest"
    measure(1, 0.015)
    assert choose(r, []) == 0
    monkeypatch.setattr(clock, "monotonic", lambda: 1001 + routing.SPEED_LIFETIME_S)
    r.update_speeds()
    assert choose(r, []) == 1


def test_short_outputs_make_a_large_batch_matter_less_than_a_prefill_ahead():
    r = router()
    start(r, 0, 50_000, [])
    r.started(1, demand([], 500))
    assert choose(r, []) == 1
    for _ in range(100):
        r.traffic.output_tokens.add(5)
    assert choose(r, []) == 0


def test_the_debug_log_has_the_terms_of_the_best_groups(caplog):
    r = router(8)
    start(r, 5, 10, prompt(30))
    with caplog.at_level(logging.DEBUG, routing.__name__):
        choose(r, prompt(31))
    chosen, *others = caplog.messages[0].split("; ")
    assert "1984 tokens, 1920 of them cached" in chosen and "group 5 costs" in chosen and "miss_s=0.000" in chosen
    assert len(others) == routing.LOGGED_ALTERNATIVES and all("miss_s=0.000" not in other for other in others)


def test_a_long_session_stays_although_each_turn_renders_the_end_of_the_last_one_anew():
    r = router()
    assert {serve(r, [*range(1024 + 2 * turn), -turn - 1]) for turn in range(20)} == {0}


def test_a_prefix_is_forgotten_once_the_group_has_evicted_it():
    r = router(capacity=100 * BLOCK)
    for seed in range(1, 13):
        start(r, 0, 1, prompt(10, seed))
        start(r, 0, 1, prompt(10))  # a hit keeps its blocks, and evicts nothing
    assert [r.groups[0].lifecycle.prompts.matched(prompt(10, seed)) for seed in (0, 1, 5, 12)] == [10, 0, 10, 10]


def test_a_session_follows_its_kv_to_the_store_once_its_group_is_gone():
    r = router(3)
    r.started(0, demand(prompt(50)), replicated_to=2)
    r.finished(0, 1, 50 * BLOCK)
    assert choose(r, prompt(52)) == 0, "a promotion is not free"
    r.remove(0)
    assert choose(r, prompt(52)) == choose(r, prompt(52), cause=Cause.QUEUE_MOVE) == 2


def test_a_group_without_a_slot_for_the_adapter_is_passed_over():
    r = router()
    r.groups[0].adapter_slots = 1
    r.started(0, demand([], adapter="a"))
    start(r, 1, 5000, [])
    assert choose(r, [], adapter="a") == 0 and choose(r, [], adapter="b") == choose(r, []) == 1


def test_the_longest_prefix_wins():
    r = router(3)
    start(r, 1, 10, prompt(1))
    start(r, 2, 10, prompt(4))
    assert choose(r, prompt(4)) == 2


def test_block_hash_depends_on_the_preceding_blocks():
    assert block_hashes(tokens(2)[BLOCK:]) != block_hashes(tokens(2))[1:]


def test_prefixes_do_not_match_across_namespaces():
    r = router()
    start(r, 1, 10, prompt(3, namespace="lora"))
    assert choose(r, prompt(3, namespace="lora")) == 1
    assert choose(r, prompt(3)) == 0


def test_cached_prefix_is_ignored_if_only_another_group_has_capacity():
    r = router(capacity=1000)
    start(r, 1, 360, prompt(10))
    assert choose(r, prompt(10), tokens=640) == 1
    assert choose(r, prompt(10), tokens=641) == 0
    start(r, 0, 361, [])
    assert choose(r, prompt(10), tokens=641) == 1  # the request would have to wait on the other group, too


def test_with_a_given_threshold_a_cached_prefix_is_ignored_only_if_its_group_is_much_busier():
    r = router(cache_threshold=0.3)
    for _ in range(BALANCE_ABS_THRESHOLD):
        start(r, 1, 1, prompt(1))
    assert choose(r, prompt(2)) == 1
    start(r, 1, 1, prompt(1))
    assert choose(r, prompt(2)) == 0
    for _ in range(3 * BALANCE_ABS_THRESHOLD):  # between two busy groups, the same difference is small
        start(r, 0, 1, [])
        start(r, 1, 1, [])
    assert choose(r, prompt(2)) == 1


def test_the_streams_of_a_lost_group_spread_although_one_group_has_their_prefix():
    r = router(3)
    start(r, 1, 10, prompt(30))
    for seed in range(1, 13):
        resuming = demand([*prompt(30), *prompt(10, seed)], cause=Cause.FAILOVER)
        r.started(r.choose(resuming, r.groups.values()), resuming)
    assert min(load.requests for load in r.groups.values()) >= 3


def test_a_stream_resumes_at_the_replica_of_its_kv_while_that_group_has_capacity():
    r = router(capacity=1000)
    start(r, 1, 900, [])
    for cause in (Cause.FAILOVER, Cause.QUEUE_MOVE, Cause.RETRACTION, Cause.RELIEF):
        assert [choose(r, [], tokens, cause=cause, kv_holder=1) for tokens in (100, 101)] == [1, 0]


def test_finish_on_a_removed_group_or_an_old_epoch_changes_no_load():
    r = router()
    start(r, 0, 10, [])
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
    start(r, 0, 60, [])
    start(r, 1, 60, [])
    assert all(load.can_run(40) and not load.can_run(41) for load in r.groups.values())


def test_only_groups_with_the_requests_weights_are_candidates():
    r = router()
    start(r, 0, 10, [])
    give(r, 0, "new")
    assert choose(r, []) == 1 and choose(r, [], weights="new") == 0 and choose(r, [], weights="gone") is None
    assert set(r.with_weights("new")) == {0} and 0 not in r.with_weights("")
    r.add(lifecycle(9, 1, "serving", weights="new"), 5)
    assert r.groups[9].can_run(1 << 40), "an idle one takes any"
    start(r, 9, 5, [])
    assert not r.groups[9].can_run(1 << 40)


def test_the_store_of_a_group_with_other_weights_draws_no_request():
    r = router()
    r.started(1, demand(prompt(3)), replicated_to=0)
    give(r, 0, "new")
    assert not r.groups[0].stored.blocks


def test_prefixes_are_forgotten_after_a_weight_update():
    r = router()
    start(r, 1, 10, prompt(3))
    for group in list(r.groups):
        give(r, group, "new")
    assert choose(r, prompt(3), weights="new") == 0


def test_two_hundred_sessions_of_100_000_tokens_keep_their_worker():
    """They share a system prompt of 20,000 tokens, grow in each turn, and are all on one worker."""
    r, shared = router(capacity=10**9, worker_groups=0, worker_urls=("http://a",)), 20_000 // BLOCK

    def session(number: int, turn: int) -> array[int]:
        return array("q", [at + (number << 32) * (at >= shared) for at in range(100_000 // BLOCK + 3 * turn)])

    start(r, 0, 1, session(0, 0))
    for turn in range(4):
        for number in range(1, 201):
            blocks = session(number, turn)
            if turn:
                assert r.groups[1].lifecycle.prompts.matched(blocks) == len(blocks) - 3 and choose(r, blocks) == 1
            start(r, 1, 1, blocks)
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
    start(r, 0, 10, prompt(3))
    start(r, 1, 5000, [])
    assert choose(r, prompt(3), 10) == choose(r, [], 10, cause=Cause.FAILOVER) == 1


def test_if_all_groups_are_full_their_load_counts_relative_to_their_capacity():
    r = router(groups=1, capacity=1000)
    r.add(lifecycle(1, 1, "serving"), 4000)
    start(r, 0, 1500, [])
    start(r, 1, 5000, [])
    assert choose(r, [], 10) == 1


def test_prefix_index_is_bounded_and_evicts_the_least_recently_used(monkeypatch):
    monkeypatch.setattr(prefix_index, "MAX_BLOCKS", 4)
    r = router()
    start(r, 1, 1, prompt(2, seed=1))
    start(r, 1, 1, prompt(2, seed=2))
    start(r, 1, 1, prompt(2, seed=1))  # used again: now the most recent
    start(r, 1, 1, prompt(2, seed=3))
    assert len(r.groups[1].lifecycle.prompts.blocks) == 4
    assert [r.groups[1].lifecycle.prompts.matched(prompt(2, seed)) for seed in (1, 2)] == [2, 0]


calls = st.one_of(
    st.tuples(st.just("start"), st.integers(0, 3), st.integers(1, 50), st.integers(0, 2)),
    st.tuples(st.just("finish"), st.integers(0, 30)),
    st.tuples(st.just("add"), st.integers(0, 3)),
    st.tuples(st.just("remove"), st.integers(0, 3)),
)


@settings(max_examples=60, deadline=None)
@given(st.lists(calls, max_size=50), st.sampled_from([Cause.ARRIVAL, Cause.FAILOVER]), st.integers(0, 2))
def test_loads_equal_the_running_requests(script, cause, seed):
    r = RequestRouter(KevlarArgs())
    epochs = dict.fromkeys(range(4), 0)
    work: list[tuple[int, int, int]] = []
    for kind, *rest in script:
        if kind == "start" and rest[0] in r.groups:
            start(r, rest[0], rest[1], prompt(2, rest[2]))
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
        chosen = choose(r, prompt(2, seed), cause=cause)
        assert (chosen in r.groups) if r.groups else (chosen is None)
        ranking = [load.lifecycle.group for load in r.ranking(demand(prompt(2, seed), cause=cause), r.groups.values())]
        assert sorted(ranking) == sorted(r.groups)


def test_exact_groups_are_preferred_while_they_have_capacity():
    r = router(3, capacity=1000)
    r.groups[0].lifecycle.known.exact = False
    start(r, 1, 400, [])
    start(r, 2, 500, [])
    assert choose(r, []) == 0
    assert choose(r, [], 100, needs_exact_group=True) == 1
    assert choose(r, [], 700, needs_exact_group=True) == 0


# ---- policies


def test_routing_policy_applies_only_to_new_requests():
    for policy in ("round_robin", "random", "power_of_two"):
        r = router(3, policy=policy)
        start(r, 0, 10, prompt(3))
        start(r, 1, 10, [])
        assert {choose(r, prompt(3, seed=1), cause=Cause.FAILOVER) for _ in range(9)} == {2}, (
            "moved requests go where there is room"
        )


def test_round_robin_cycles_through_the_serving_groups():
    r = router(3, policy="round_robin")
    start(r, 1, 500, prompt(3))
    assert [choose(r, prompt(3)) for _ in range(5)] == [0, 1, 2, 0, 1]
    r.groups[2].lifecycle.leave_rotation()
    assert [choose(r, []) for _ in range(3)] == [0, 1, 0]


def test_random_policy_chooses_all_groups_about_equally_often():
    r = router(3, policy="random")
    start(r, 1, 500, prompt(3))
    chosen = Counter(choose(r, prompt(3)) for _ in range(300))
    assert min(chosen.values()) > 70 and len(chosen) == 3


def test_prefill_and_decode_workers_may_have_their_own_policies():
    args = KevlarArgs(policy="round_robin", prefill_policy="random")
    prompts, answers = RequestRouter(args, Random(5), is_prefill=True), RequestRouter(args)
    for group in range(3):
        answers.add(lifecycle(group, 1, "serving"), 1000)
        prompts.add(lifecycle(group, 1, "serving"), 1000)
        prompts._loads[group].lifecycle.known.worker_type = "prefill"
    assert [choose(answers, []) for _ in range(6)] == [0, 1, 2] * 2
    drawn = [choose(prompts, []) for _ in range(30)]
    assert set(drawn) == {0, 1, 2} and drawn != [0, 1, 2] * 10


def test_power_of_two_never_takes_the_busiest_of_three():
    r = router(3, policy="power_of_two")
    start(r, 1, 500, prompt(3))
    start(r, 2, 10, [])
    chosen = Counter(choose(r, prompt(3)) for _ in range(300))
    assert chosen[0] > chosen[2] > 70 and not chosen[1]


def test_cache_aware_policy_honors_its_cache_and_balance_thresholds():
    r = router(cache_threshold=0.5)
    start(r, 1, 10, prompt(2))
    assert choose(r, prompt(3)) == 1 and choose(r, prompt(4)) == 0
    r = router(balance_abs_threshold=2, balance_rel_threshold=3)
    start(r, 0, 1, [])
    for _ in range(3):
        start(r, 1, 1, prompt(2))
    assert choose(r, prompt(2)) == 1, "it has three times as many, and not more"
    start(r, 1, 1, prompt(2))
    assert choose(r, prompt(2)) == 0


def test_session_aware_sends_new_sessions_and_requests_without_one_to_the_less_busy_group():
    r = router(2, policy="session_aware")
    first = r.of_key("old")
    start(r, first, 1, prompt(1))
    assert r.of_key("old") == first
    assert (
        {r.of_key(f"new {number}") for number in range(20)} == {choose(r, prompt(1)) for _ in range(20)} == {1 - first}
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
    start(r, 0, 10, [])
    r.groups[0].lifecycle.foreign_requests = 3
    for expected in (1, 1, 1, 1):
        assert choose(r, [], 1000) == expected
        start(r, expected, 1000, [])
    assert choose(r, [], 1000) == 0
    start(r, 1, 10, prompt(30))
    assert choose(r, prompt(30)) == 1
    r.groups[1].lifecycle.foreign_requests = 60
    assert choose(r, prompt(30)) == 0


def test_a_conversation_keeps_its_credit_as_it_grows_until_a_copy_uses_it_up() -> None:
    learnt = traffic.Traffic()
    learnt.set_credit(range(100), 2.0)
    assert [learnt.credit_s(range(blocks)) for blocks in (50, 100, 130)] == [0, 2, 2]
    learnt.set_credit(range(130), 0.0)
    assert [learnt.credit_s(range(blocks)) for blocks in (100, 150)] == [2, 0]
