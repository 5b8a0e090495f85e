"""The decisions of the self-check's proof of a promotion."""

from __future__ import annotations

import math
from random import Random
from types import SimpleNamespace

import numpy as np
import pytest

from sglang_kevlar.kv.replication.planted_facts import FACTS, MAX_TAIL_TOKENS, prose_with_facts, tails_of
from sglang_kevlar.kv.replication.proof_scores import HALF_TOLERANCE, Scores, mean_difference, tolerance_of
from sglang_kevlar.kv.replication.result_proof import selected_tokens


@pytest.mark.parametrize(
    ("config", "tokens"),
    [
        pytest.param({}, 0, id="dense"),
        pytest.param({"index_topk": None}, 0, id="GLM without an indexer"),
        pytest.param({"index_topk": 2048}, 2048, id="DSA"),
        pytest.param({"index_topk": 512, "compress_ratios": [0, 4, 128, 4]}, 2048, id="DeepSeek V4"),
        pytest.param({"index_topk": 512, "compress_ratios": [0, 2, 1]}, 1024, id="DeepSeek V4.1"),
        pytest.param({"index_topk": 1024, "compress_ratios": [-2, 128]}, 1024, id="ERNIE"),
        pytest.param({"indexer_budget": 2048}, 2048, id="QSA"),
        pytest.param({"sparse_attention_config": {"sparse_topk_blocks": 16, "sparse_block_size": 128}}, 2048, id="MSA"),
    ],
)
def test_an_indexers_top_k_is_counted_in_tokens(config, tokens):
    assert selected_tokens(SimpleNamespace(**config)) == tokens


def scores(common=((0.0,),), answers=()):
    return Scores(np.array(common), np.array(answers))


def test_a_difference_in_one_request_is_not_averaged_away_and_masked_tokens_are_equal():
    one = scores([[-1.0, -math.inf], [-2.0, -3.0]])
    assert mean_difference(one, scores([[-1.0, -1e30], [-2.0, -4.0]])) == 0.5
    assert mean_difference(one, scores(one.of_context * math.nan)) == math.inf


def test_the_tolerance_follows_the_two_most_different_hits_and_is_never_zero():
    hit = scores()
    assert tolerance_of(hit, [hit, hit, hit], is_float32=False).mean == HALF_TOLERANCE
    assert tolerance_of(hit, [scores([[-0.1]]), hit, scores([[-0.25]])], is_float32=False).mean == 1.0


@pytest.mark.parametrize(
    ("answers", "multiple"),
    [
        pytest.param([-9.5, -4.0], 6, id="a known fact is lost"),
        pytest.param([-0.5, -7.0], 0.5, id="an uncertain one varies"),
        pytest.param([-0.1, -0.1], 0, id="a gain is no fault"),
    ],
)
def test_an_answer_may_lose_in_proportion_to_its_surprisal(answers, multiple):
    ordinary = scores(answers=[-0.5, -4.0])
    tolerance = tolerance_of(ordinary, [scores(answers=[-0.7, -3.0])], is_float32=False)
    assert tolerance.multiple(ordinary, scores(answers=answers)) == multiple
    assert tolerance.multiple(ordinary, scores(answers=[math.nan, -4.0])) > 1e9


def by_word(text):
    """With a special token at the start, as many tokenizers have."""
    return [0, *(int.from_bytes(word.encode()[:7]) for word in text.replace(".", " .").split())]


@pytest.mark.parametrize("encode", [by_word, lambda text: list(text.encode())])
@pytest.mark.parametrize("length", [1, 14, 62, 200, 8190])
def test_a_context_has_its_length_and_each_answer_after_its_question(encode, length):
    for seed in range(5):
        tokens, facts = prose_with_facts(encode, length, Random(seed))
        assert len(tokens) == length and tokens.count(0) == len(encode(""))
        places = [tokens.tobytes().index(fact.question.tobytes()) // 8 + len(fact.question) for fact in facts]
        assert [tokens[place] for place in places] == [fact.answer for fact in facts]
        tails = tails_of(facts, range(100))
        assert len({tail[0] for tail in tails}) == len(facts) + 1 and max(map(len, tails)) <= MAX_TAIL_TOKENS
        if length > 1000:
            assert len(facts) == FACTS and places[0] > length - 64 and places[-1] < length / 4
