"""Which seeds the tests of the simulated worlds run."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any
from unittest.mock import patch

import pytest

from kevlar_testing.plugins.tiers import SEED
from kevlar_testing.sim.faults import RATE_OVERRIDES

#: how many seeds are tried to detect a planted bug
SEARCHED = 200


def simulate_from_run_seed(simulate: Callable[[int], Any], seeds: int) -> None:
    """Simulate ``seeds`` seeds, beginning with the seed of this run, which is fresh in ``scripts/test --full``.

    Pytest shows the output of a failed test, so the last seed printed is the one to replay.
    """
    for seed in range(SEED, SEED + seeds):
        print(f"seed {seed}")
        simulate(seed)


def assert_bug_is_detected(
    simulate: Callable[[int], Any], match: str, first: int = 0, often: Mapping[str, float] | None = None
) -> None:
    """Fail unless some seed detects the planted bug, with an error like ``match``. Seed ``first`` did when the test was
    written; the other seeds are tried if the code has changed since. ``often``: factors for kinds of faults."""
    with patch.dict(RATE_OVERRIDES, often or {}):
        for seed in (first, *range(SEARCHED)):
            try:
                simulate(seed)
            except AssertionError as error:
                assert re.search(match, str(error)), error
                return
    pytest.fail(f"{SEARCHED} seeds did not notice it")
