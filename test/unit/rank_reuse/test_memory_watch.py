"""Which growth of device memory counts as a leak of the resets."""

from __future__ import annotations

from sglang_kevlar.rank_reuse.memory_watch import MemoryWatch


def test_growth_with_the_traffic_is_no_leak_and_small_leaks_add_up() -> None:
    allocated = [100]
    watch = MemoryWatch(lambda: allocated[0])
    leaks = []
    for traffic, leak in ((1000, 0), (0, 10), (500, 10), (0, -50), (0, 10)):
        watch.sample(passes=0)
        allocated[0] += traffic
        watch.sample(passes=1)
        allocated[0] += leak
        leaks.append(watch.count_reset())
    assert leaks == [0, 10, 20, 0, 10]
