"""Two sets of weights are equal, different or unknown."""

from __future__ import annotations

import pytest

from sglang_kevlar.core.weights_identity import Match, PodFiles, Probe, WeightsIdentity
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
        ({"files": PodFiles("a")}, {"files": PodFiles("a-blobs")}, Match.EQUAL),
        ({"files": PodFiles("a")}, {"files": PodFiles("b")}, Match.DIFFERENT),
        ({"files": PodFiles("a", '{"rope_theta": 1}')}, {"files": PodFiles("a", "{}")}, Match.UNKNOWN),
        ({"files": PodFiles("a"), "label": "1"}, {"files": PodFiles("a"), "label": "2"}, Match.DIFFERENT),
    ],
)
def test_only_a_fingerprint_shows_that_weights_are_equal(one: dict, other: dict, match: Match) -> None:
    assert WeightsIdentity(**one).compare(WeightsIdentity(**other)) is match
    assert WeightsIdentity(**other).compare(WeightsIdentity(**one)) is match


def probed(*shifts: float) -> WeightsIdentity:
    """One run for each shift of the logprobs."""
    return WeightsIdentity(probe=Probe(tuple((-1.0 - shift, -5.0 - shift) for shift in shifts)))


@pytest.mark.parametrize(
    ("one", "other", "match"),
    [
        pytest.param((0, 0), (1e-6, 1e-6), Match.EQUAL, id="float32 rounding"),
        pytest.param((0, 0.02), (0.03, 0.05), Match.EQUAL, id="within their own noise"),
        pytest.param((0, 0), (0.05, 0.05), Match.UNKNOWN, id="another GPU or a small update"),
        pytest.param((0, 0), (0.22, 0.22), Match.UNKNOWN, id="SmolLM2 in bfloat16 and with FP8 weights"),
        pytest.param((0, 0), (0.85, 0.85), Match.DIFFERENT, id="GPT-2 and DistilGPT-2"),
        pytest.param((0, 0.05), (0.95, 0.95), Match.DIFFERENT, id="SmolLM2 and its Instruct model"),
        pytest.param((0, 0.4), (1.0, 1.0), Match.UNKNOWN, id="too noisy to tell"),
        pytest.param((0, 0), (3, 0.5), Match.UNKNOWN, id="gross only once"),
        pytest.param((0, 0), (3, 3), Match.DIFFERENT, id="gross and repeated"),
    ],
)
def test_probes_differ_only_by_a_gross_and_repeated_difference(one: tuple, other: tuple, match: Match) -> None:
    assert probed(*one).compare(probed(*other)) is match
    assert probed(*other).compare(probed(*one)) is match


def test_summary_of_a_probe_shows_equal_weights_but_no_different_ones() -> None:
    summary = WeightsIdentity(probe=probed(0, 0).probe.summary())
    assert [summary.compare(probed(shift)) for shift in (0, 3)] == [Match.EQUAL, Match.UNKNOWN]
