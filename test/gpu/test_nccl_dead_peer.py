"""`test/unit/rank_reuse/test_dead_peer.py` with NCCL, whose kernels wait forever for a dead rank, also in a graph."""

from __future__ import annotations

import pytest


@pytest.mark.gpu(1)
@pytest.mark.usefixtures("two_ranks")
def test_a_gpu_rank_survives_the_crash_of_its_peer() -> None:
    from kevlar_testing.dead_peer import lose_peers

    lose_peers("nccl")
