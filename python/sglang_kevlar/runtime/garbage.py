"""Frees what failovers leave behind in a frontend or a router.

A lost epoch and its failed attempts are held by reference cycles, such as those of a traceback. They have lived long
enough to be in the garbage collector's oldest generation, which these processes would hardly ever collect.
"""

from __future__ import annotations

import gc

from sglang_kevlar.core import clock
from sglang_kevlar.core.interfaces import RequestHooks

#: From the loss of a group to the collection. That stalls all streams briefly, so migrated streams resume first, and
#: all losses within this time share one collection.
DELAY_S = 30.0


class CollectAfterFailover(RequestHooks):
    def __init__(self) -> None:
        self._due: float | None = None
        self._last_loss = 0.0

    def on_group_lost(self, group: int, epoch: int) -> None:
        self._last_loss = clock.monotonic()
        if self._due is None:
            self._due = self._last_loss + DELAY_S

    async def poll(self) -> None:
        if self._due is not None and (now := clock.monotonic()) >= self._due:
            gc.collect()
            # What a later loss leaves behind may still be in use.
            self._due = now + DELAY_S if now < self._last_loss + DELAY_S else None
