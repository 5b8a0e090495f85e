"""The decisions of the self-check's proof of a promotion."""

from __future__ import annotations

import math
from types import SimpleNamespace

import numpy as np
import pytest

from sglang_kevlar.kv.replication.result_proof import difference, selected_tokens, tolerance_of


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


def test_a_difference_in_one_request_is_not_averaged_away_and_masked_tokens_are_equal():
    one = np.array([[-1.0, -math.inf], [-2.0, -3.0]])
    assert difference(one, np.array([[-1.0, -1e30], [-2.0, -4.0]])) == 0.5
    assert difference(one, one * math.nan) == math.inf


def test_the_tolerance_follows_the_two_most_different_hits_and_is_never_zero():
    hit = np.zeros((1, 4))
    assert tolerance_of([hit, hit, hit], 0.01) == 0.01
    assert tolerance_of([hit - 0.1, hit, hit - 0.25], 0.01) == 1.0
