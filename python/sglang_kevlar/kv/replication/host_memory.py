"""How much of a host's memory the stores may take. Nothing here does I/O.

The preparation divides the free memory once (`HostBudget`). That estimate cannot see other launches, or what SGLang
allocates later. So each store also follows the memory that is available while it runs (`allowance`).
"""

from __future__ import annotations

from typing import NamedTuple

GIB = 1 << 30
#: the most of the free memory that the stores of one launch take by default
MAX_SHARE = 0.25
#: They always get this much, because the estimate for HiCache is an upper bound.
MIN_SHARE = 0.02
#: Estimates for one rank on a GPU: its process, and the pinned memory in which it stages KV for sending and promotion.
RANK_BYTES, PINNED_BYTES = 4 * GIB, GIB
#: what a store's index takes for each block
INDEX_BYTES = 600

#: The thresholds of `allowance` are multiples of a margin: this share of the host's or the cgroup's memory.
MARGIN_SHARE, MIN_MARGIN_BYTES = 0.02, 32 << 20
#: Between two measurements a store takes only this part of the spare memory, because other stores see the same.
GROWTH_SHARE = 1 / 16


class HostBudget(NamedTuple):
    """Bytes of one launch's host memory."""

    #: before any rank has started
    free: int
    ranks: int
    pinned: int
    hicache: int
    offloaded: int
    #: what SGLang needs to stay free beside HiCache, or it refuses to restart a rank
    reserved: int
    #: If --hicache-ratio sizes HiCache: how many KV pools' bytes all ranks' HiCaches take. Only a rank knows its pool.
    hicache_pools: float = 0.0

    def with_pool(self, pool_bytes: int) -> HostBudget:
        return self._replace(hicache=self.hicache + int(self.hicache_pools * pool_bytes), hicache_pools=0.0)

    @property
    def left(self) -> int:
        return max(0, self.free - self.ranks - self.pinned - self.hicache - self.offloaded - self.reserved)

    @property
    def for_stores(self) -> int:
        """The default for all stores together, with their indexes."""
        return int(max(MIN_SHARE * self.free, min(MAX_SHARE * self.free, self.left)))

    def warning(self, stores: int, given_gib: float) -> str:
        """For a given --shadow-memory. Empty if the stores fit."""
        if stores * given_gib * GIB <= self.left:
            return ""
        uses = {"ranks": self.ranks, "pinned memory": self.pinned, "HiCache": self.hicache}
        uses |= {"offloaded weights": self.offloaded, "SGLang's reserve": self.reserved}
        sums = ", ".join(f"{size / GIB:.1f} for {name}" for name, size in uses.items() if size)
        return (
            f"--shadow-memory {given_gib:g}: {stores} store(s) may take {stores * given_gib:.1f} GiB, but only "
            f"{self.left / GIB:.1f} GiB of host memory are left ({self.free / GIB:.1f} free, less {sums}). The stores "
            "stop growing before memory runs out, so less KV may be replicated than the flag allows"
        )


class Allowance(NamedTuple):
    """The bytes by which a store may grow now. A negative number is what the store must give back."""

    #: for the KV of finished requests, which is only a prefix cache
    finished: int
    running: int


def allowance(available: int, total: int) -> Allowance:
    """``available`` and ``total``: bytes of the host, or of the cgroup if that has fewer.

    Finished requests yield first, so that the stores that came early leave memory to the running requests of others.
    """
    margin = max(MIN_MARGIN_BYTES, int(MARGIN_SHARE * total))

    def change(grows_above: int, shrinks_below: int) -> int:
        spare = available - grows_above * margin
        return int(spare * GROWTH_SHARE) if spare > 0 else min(0, available - shrinks_below * margin)

    return Allowance(finished=change(grows_above=4, shrinks_below=3), running=change(grows_above=2, shrinks_below=1))
