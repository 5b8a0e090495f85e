"""No range of a response's tokens has the label of other weights."""

from __future__ import annotations

import pytest

from sglang_kevlar.core.weight_labels import is_derived, true_labels

REPLACED = "1+replaced-0a1b2c3d"


@pytest.mark.parametrize(
    ("reported", "is_still_replaced", "expected"),
    [
        (["1"], True, [REPLACED]),
        (["1", "2"], True, [REPLACED, "2+replaced-0a1b2c3d"]),
        (["1", "2"], False, [REPLACED, "2"]),
        (["2", "3"], False, ["2", "3"]),
        (["1"], False, ["1"]),
    ],
)
def test_only_tokens_of_replaced_weights_get_the_new_label(
    reported: list[str], is_still_replaced: bool, expected: list[str]
) -> None:
    assert true_labels(reported, REPLACED, is_still_replaced) == expected


def test_a_trainers_own_label_with_a_plus_is_not_derived() -> None:
    assert is_derived(REPLACED) and not is_derived("1.2+cu128")
