"""Which DP rank of a group gets a request, with DP attention."""

from __future__ import annotations

import pytest

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.dp_rank_choice import DpRankChoice, DpRankLoad
from sglang_kevlar.core.prefix_index import BLOCK, block_hashes


def test_simultaneous_requests_are_spread_over_the_dp_ranks():
    choice = DpRankChoice(4, KevlarArgs())
    assert sorted(choice.choose(10) for _ in range(8)) == [0, 0, 1, 1, 2, 2, 3, 3]


def test_the_least_loaded_dp_rank_gets_the_next_request():
    choice = DpRankChoice(3, KevlarArgs())
    choice.observe([DpRankLoad(0, 1.0, 5, 1000), DpRankLoad(1, 1.0, 2, 900), DpRankLoad(2, 1.0, 2, 800)])
    assert [choice.choose(50) for _ in range(3)] == [2, 1, 2]


def test_routed_requests_count_as_load_until_the_ranks_next_load_report():
    choice = DpRankChoice(2, KevlarArgs())
    said = [DpRankLoad(0, 1.0, 0, 0), DpRankLoad(1, 1.0, 1, 0)]
    choice.observe(said)
    assert choice.choose(10) == 0 and choice.choose(0) == 1
    choice.observe(said)
    assert choice.choose(0) == 0
    choice.observe([DpRankLoad(0, 2.0, 0, 0)])
    assert choice.choose(0) == 0


def test_a_client_may_choose_any_existing_dp_rank():
    choice = DpRankChoice(2, KevlarArgs())
    assert [choice.choose(10, 1) for _ in range(3)] == [1, 1, 1]
    assert [choice.choose(10) for _ in range(3)] == [0, 0, 0]
    for wrong in (-1, 2):
        with pytest.raises(ValueError, match=f"no data-parallel rank {wrong}: the ranks are 0 to 1"):
            choice.choose(10, wrong)


def test_a_prompt_is_routed_to_the_dp_rank_that_has_its_prefix():
    choice = DpRankChoice(2, KevlarArgs())
    first, second = (block_hashes([*range(start, start + 30 * BLOCK)]) for start in (0, 10_000))
    assert [choice.choose(30 * BLOCK, blocks=blocks) for blocks in (first, second, second, first)] == [0, 1, 1, 0]
    assert choice.choose(30 * BLOCK, blocks=second) == choice.choose(20 * BLOCK, blocks=second[:20]) == 1


def test_with_a_given_threshold_prefix_affinity_is_ignored_if_the_dp_rank_is_much_busier():
    choice = DpRankChoice(2, KevlarArgs(cache_threshold=0.3))
    prompt = block_hashes([*range(BLOCK)])
    given = [choice.choose(10, blocks=prompt) for _ in range(20)]
    assert given[:17] == [0] * 17 and given[17] == 1


def test_chats_with_one_short_system_prompt_spread_over_the_dp_ranks():
    choice = DpRankChoice(2, KevlarArgs())
    prompts = [[*range(70), *[1000 + chat] * 4 * BLOCK] for chat in range(12)]
    assert sum(choice.choose(len(prompt), blocks=block_hashes(prompt)) for prompt in prompts) == 6


def test_requests_without_a_known_prompt_stay_on_one_idle_dp_rank():
    choice = DpRankChoice(2, KevlarArgs())
    for at in range(3):
        choice.observe([DpRankLoad(0, at, 0, 0), DpRankLoad(1, at, 0, 0)])
        assert choice.choose(100) == 0
