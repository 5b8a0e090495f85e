"""Two sets of weights are equal, different or unknown."""

from __future__ import annotations

import pytest

from sglang_kevlar.core.weights_identity import Match, WeightsIdentity
from sglang_kevlar.core.weights_name import AT_START, WeightsName


@pytest.mark.parametrize(
    ("one", "other", "match"),
    [
        ({"fingerprint": "a"}, {"fingerprint": "a"}, Match.EQUAL),
        ({"fingerprint": "a"}, {"fingerprint": "a-blobs"}, Match.EQUAL),
        ({"fingerprint": "a", "label": "1"}, {"fingerprint": "b", "label": "1"}, Match.DIFFERENT),
        ({"fingerprint": "a", "name": AT_START}, {"fingerprint": "a", "name": WeightsName("new")}, Match.DIFFERENT),
        ({"label": "1"}, {"label": "2"}, Match.DIFFERENT),
        ({"label": "1", "name": AT_START}, {"label": "1", "name": AT_START}, Match.UNKNOWN),
        ({"fingerprint": "a"}, {"label": "1"}, Match.UNKNOWN),
    ],
)
def test_only_a_fingerprint_shows_that_weights_are_equal(one: dict, other: dict, match: Match) -> None:
    assert WeightsIdentity(**one).compare(WeightsIdentity(**other)) is match
    assert WeightsIdentity(**other).compare(WeightsIdentity(**one)) is match
