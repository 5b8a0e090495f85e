"""Hashes of token pages. The expected values come from SGLang's compiled module."""

from __future__ import annotations

from array import array

import pytest

from sglang_cpu.page_hashes import PageHashes

TOKENS = array("q", range(5))


@pytest.mark.parametrize(
    ("tokens", "length", "pairs", "prior", "page", "begin"),
    [
        (TOKENS, 5, False, None, None, "e528f4309e"),
        (TOKENS, 5, False, bytes(32), 2, ["4aefeea7a0", "22b85273bd", "d389052827"]),
        (TOKENS, 4, True, None, 2, ["f75a605a1f", "4bea4a696a"]),
        (array("q", [1, 2**40]), 2, False, None, None, "74daf9411e"),
        (array("q"), 0, False, None, 2, []),
    ],
)
def test_hashes_match_the_compiled_module(tokens, length, pairs, prior, page, begin) -> None:
    hashes = PageHashes.get_hash(tokens, length, 2 if pairs else 1, pairs, prior, page)
    assert (hashes[:10] if page is None else [each[:10] for each in hashes]) == begin
