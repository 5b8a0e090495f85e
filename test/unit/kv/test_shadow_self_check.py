"""Which bytes the self-check expects after a promotion, on ranks that share their KV."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from kevlar_testing.fakes import frontend_fakes  # noqa: F401  (before sglang)
from sglang_kevlar.kv.replication import self_check
from sglang_kevlar.kv.replication.description import Slots

#: Checksums of the rows and of the window, on two DP ranks with two ranks each. The leftovers in each window differ.
CHECKSUMS = [[[10 * rank], [10 * rank + 1]] for rank in range(4)]
STORES = (0, 2)


@pytest.mark.parametrize(("rank", "storing_rank"), [(0, 0), (1, 0), (2, 2), (3, 2)])
def test_a_shared_checkpoint_is_compared_with_that_of_the_rank_that_stores_it(monkeypatch, rank, storing_rank):
    def gather(value):
        of_ranks = [CHECKSUMS[other] if other in STORES else None for other in range(4)]
        assert value == of_ranks[rank]
        return of_ranks

    monkeypatch.setattr(self_check, "gather_from_ranks", gather)
    monkeypatch.setattr(self_check, "get_parallel", lambda: SimpleNamespace(pp_rank=0, tp_size=4, tp_rank=rank))
    monkeypatch.setattr(self_check, "_checksums", lambda trial, context: CHECKSUMS[rank])
    description = SimpleNamespace(parts=[SimpleNamespace(slots=Slots.FULL), SimpleNamespace(slots=Slots.WINDOW)])
    trial = SimpleNamespace(
        shadow=object() if rank in STORES else None, promoter=SimpleNamespace(description=description)
    )

    steps = self_check._replicated_checksums(trial, None)
    next(steps)
    with pytest.raises(StopIteration) as end:
        next(steps)

    assert end.value.value == [CHECKSUMS[rank][0], CHECKSUMS[storing_rank][1]]
