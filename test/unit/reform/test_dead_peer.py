"""Groups whose peer is dead are left, and others are made in the same process (`test/gpu` does the same with NCCL)."""

from __future__ import annotations

from dead_peer import lose_peers


def test_a_rank_outlives_its_peer() -> None:
    lose_peers("gloo")
