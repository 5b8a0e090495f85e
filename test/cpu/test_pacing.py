"""The model of a GPU that paces the CPU engine."""

from __future__ import annotations

import pytest

from sglang_cpu.pacing import Pace


def test_decode_is_bound_by_memory_and_grows_with_the_context_but_hardly_with_the_batch():
    pace = Pace()
    alone = pace.pass_s([(100, 1)])
    assert alone == pytest.approx(0.002 + 16.06e9 / 480e9, rel=0.01)
    assert alone < pace.pass_s(32 * [(100, 1)]) < 1.05 * alone
    assert pace.pass_s(32 * [(4000, 1)]) == pytest.approx(alone + 32 * 4000 * 131_072 / 480e9, rel=0.01)


def test_prefill_is_bound_by_compute_and_a_cached_prefix_saves_most_of_it():
    pace = Pace()
    assert pace.pass_s([(0, 4000)]) == pytest.approx(1.097, rel=0.01)
    assert pace.pass_s([(3900, 100)]) < 0.04


def test_a_rank_computes_its_share_and_the_slowdown_stretches_everything():
    rows, fixed = [(0, 4000)], Pace().overhead_s
    assert Pace().pass_s(rows, share=1 / 4) - fixed == pytest.approx((Pace().pass_s(rows) - fixed) / 4)
    assert Pace.parse(" slowdown = 3, ").pass_s(rows) == pytest.approx(3 * Pace().pass_s(rows))


@pytest.mark.parametrize("text", ["4", "slow=4", "slowdown=fast", "slowdown=0", "load_s=-1", "slowdown=nan"])
def test_a_wrong_setting_is_refused_with_an_example(text):
    with pytest.raises(ValueError, match=f"SGLANG_CPU_PACE is '{text}'.*slowdown=4,load_s=15"):
        Pace.parse(text)
