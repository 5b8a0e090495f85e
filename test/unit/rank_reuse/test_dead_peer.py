"""A rank leaves the process groups of a crashed peer and creates new ones (`test/gpu` does the same with NCCL)."""

from __future__ import annotations

import pytest

from kevlar_testing.dead_peer import lose_peers

pytestmark = pytest.mark.gate


def test_a_rank_outlives_its_peer() -> None:
    lose_peers("gloo")
