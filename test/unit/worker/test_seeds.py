"""The seed of each epoch. test/e2e/test_sample_seeds.py samples with them."""

from __future__ import annotations

import itertools

import pytest

from sglang_kevlar.cluster.join import has_drawn_seed
from sglang_kevlar.worker.seeds import epoch_seed


def test_the_first_start_has_the_launchs_seed() -> None:
    assert epoch_seed(7, group=0, epoch=1) == 7


def test_no_two_epochs_groups_or_launches_share_a_seed() -> None:
    seeds = [epoch_seed(*each) for each in itertools.product((7, 8), range(8), range(1, 20), ("", "a", "b"))]
    assert len(set(seeds)) == len(seeds)
    assert all(0 <= seed < 2**32 for seed in seeds)


@pytest.mark.parametrize(
    ("argv", "is_drawn"),
    [
        (["--tp-size", "2", "--random-seed", "81"], True),
        (["--random-seed=7", "--random-seed", "7"], False),
        (["--random-seed", "81", "--random-seed", "7"], False),
    ],
    ids=["no flag", "the frontend's flag", "the group's flag"],
)
def test_a_joining_launch_tells_a_drawn_seed_from_a_given_one(argv: list[str], is_drawn: bool) -> None:
    assert has_drawn_seed(argv) == is_drawn
