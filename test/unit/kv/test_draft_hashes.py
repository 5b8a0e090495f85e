"""Page hashes with EAGLE, whose draft KV for a token also depends on the next token."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from sglang_kevlar.kv.persistent.host_pool import accepted_tokens
from sglang_kevlar.kv.persistent.page_hashes import PageHashTable, Written, rows_of

NAMESPACE = b"r" * 16


def table(pages: int, page: int) -> PageHashTable:
    kept: dict[str, Any] = {}
    return PageHashTable(lambda size, what: kept.setdefault(what, bytearray(size)), pages, page, 1)


def test_rows_include_the_lookahead_tokens() -> None:
    tokens = np.arange(9)
    assert rows_of(tokens, 4, 0).tolist() == [[0, 1, 2, 3], [4, 5, 6, 7]]
    assert rows_of(tokens, 4, 1).tolist() == [[0, 1, 2, 3, 4], [4, 5, 6, 7, 8]]
    assert rows_of(tokens[:8], 4, 1).tolist() == [[0, 1, 2, 3, 4]]
    assert len(rows_of(tokens[:4], 4, 1)) == 0


def test_pages_with_different_lookahead_tokens_have_different_hashes() -> None:
    """They are different nodes in SGLang's radix tree, so no path may use the other's page."""
    hashes = table(20, 2)
    one, other = np.array([1, 2, 3, 4, 5, 6, 7]), np.array([1, 2, 3, 4, 9, 9, 9])
    hashes.keep(Written(NAMESPACE, np.array([1, 2, 3]), rows_of(one, 2, 1)), 0)
    hashes.keep(Written(NAMESPACE, np.array([4, 5, 6]), rows_of(other, 2, 1)), 0)
    paths = {tuple(hashes.tokens_of(path.pages).tolist()): path.pages.tolist() for path in hashes.paths([NAMESPACE])}
    assert paths == {tuple(one): [1, 2, 3], tuple(other): [4, 5, 6]}
    hashes.allocate(np.array([4]))  # page 1 has the same KV and the same hash
    paths = {tuple(hashes.tokens_of(path.pages).tolist()): path.pages.tolist() for path in hashes.paths([NAMESPACE])}
    assert paths == {tuple(one): [1, 2, 3], tuple(other): [1, 5, 6]}


def test_only_accepted_drafts_are_new_tokens() -> None:
    result = SimpleNamespace(
        next_token_ids=torch.arange(8), speculative_num_draft_tokens=4, accept_lens=torch.tensor([1, 3])
    )
    assert accepted_tokens(result, False) == [[0], [4, 5, 6]]
    assert accepted_tokens(SimpleNamespace(next_token_ids=torch.tensor([7, 8])), True) == [[7], [8]]
