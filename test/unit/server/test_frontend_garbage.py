"""The frontend collects garbage rarely, because each collection takes longer the more streams there are."""

from __future__ import annotations

import asyncio
import gc
import weakref

import pytest

from sglang_kevlar.runtime.garbage import DELAY_S, CollectAfterFailover
from sglang_kevlar.server.main import GC_THRESHOLD, collect_garbage


@pytest.mark.parametrize(("users", "expected"), [(None, GC_THRESHOLD), ([5000, 7], (5000, 7, 100))])
def test_our_gc_threshold_applies_unless_the_user_sets_one(users, expected, monkeypatch) -> None:
    monkeypatch.setattr(gc, "freeze", lambda: None)  # the other tests' objects may be garbage later
    before = gc.get_threshold()
    gc.set_threshold(700, 10, 100)
    try:
        collect_garbage(users)
        assert gc.get_threshold() == expected and gc.isenabled()
    finally:
        gc.set_threshold(*before)


class Epoch:
    def __init__(self) -> None:
        self.cycle = self


async def test_an_old_cycle_is_freed_some_time_after_a_failover() -> None:
    hook, epoch = CollectAfterFailover(), Epoch()
    gc.collect()  # moves it to the oldest generation
    is_alive = weakref.ref(epoch)
    del epoch
    hook.on_group_lost(0, 1)
    await hook.poll()
    assert is_alive()
    await asyncio.sleep(DELAY_S + 1)
    await hook.poll()
    assert not is_alive()


@pytest.mark.parametrize(("losses", "collections"), [(0, 0), (1, 1), (2, 2), (300, 11)])
async def test_losses_share_collections_and_none_follows_without_a_loss(losses, collections, monkeypatch) -> None:
    collected = []
    monkeypatch.setattr(gc, "collect", lambda: collected.append(True))
    hook = CollectAfterFailover()
    for second in range(1000):
        if second < losses:
            hook.on_group_lost(0, second)
        await hook.poll()
        await asyncio.sleep(1)
    assert len(collected) == collections
