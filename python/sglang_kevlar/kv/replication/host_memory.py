"""How much of a host's memory the stores may take. Nothing here does I/O.

The preparation divides the free memory once (`HostBudget`). That estimate cannot see other launches, or what SGLang
allocates later. So each store also follows the memory that is available while it runs (`allowance`).
"""

from __future__ import annotations

from typing import NamedTuple

GIB = 1 << 30
#: the most of the free memory that the stores of one launch take by default
MAX_SHARE = 0.25
#: the same under a memory limit that the launch shares with nobody, such as its container's
MAX_SHARE_OF_OWN_LIMIT = 0.5
#: The stores shrink to this part of their size at most, so that the weight files stay in the page cache.
MIN_SHARE_BESIDE_WEIGHTS = 0.5
#: They always get this much, because the estimate for HiCache is an upper bound.
MIN_SHARE = 0.02
#: Estimates for one rank on a GPU: its process, and the pinned memory in which it stages KV for sending and promotion.
RANK_BYTES, PINNED_BYTES = 4 * GIB, GIB
#: what a store's index takes for each block
INDEX_BYTES = 600

#: A launch in place of SGLang's server assumes so many GPUs on its node, unless it finds fewer. Each may have a launch.
GPUS_OF_A_NODE = 8
#: what such a launch sets aside for its frontend and the frontend's standby
FRONTENDS_BYTES = 2 * GIB

#: The thresholds of `allowance` are multiples of a margin: this share of the host's or the cgroup's memory.
MARGIN_SHARE, MIN_MARGIN_BYTES = 0.02, 32 << 20
#: the same where the memory was sized for SGLang alone, whose bursts may be faster than a store can shrink
DROP_IN_MARGIN_SHARE = 0.125
#: Between two measurements a store takes only this part of the spare memory, because other stores see the same.
GROWTH_SHARE = 1 / 16


class HostBudget(NamedTuple):
    """Bytes of one launch's host memory."""

    #: Before any rank has started. With unified memory, only the part that the weights and the KV pool leave.
    free: int
    ranks: int
    pinned: int
    hicache: int
    offloaded: int
    #: what SGLang needs to stay free beside HiCache, or it refuses to restart a rank
    reserved: int
    #: If --hicache-ratio sizes HiCache: how many KV pools' bytes all ranks' HiCaches take. Only a rank knows its pool.
    hicache_pools: float = 0.0
    #: whether `free` is under a limit that the launch shares with nobody
    has_own_limit: bool = False
    #: how much more /dev/shm can take; its files count against that limit
    shared_memory: int = 0
    #: The files that a restart reads, from the page cache if they are still there. A rank adds this after the download.
    weight_files: int = 0
    #: the most for all stores together (`drop_in_ceiling`); 0 for no such bound
    ceiling: int = 0

    def with_pool(self, pool_bytes: int) -> HostBudget:
        return self._replace(hicache=self.hicache + int(self.hicache_pools * pool_bytes), hicache_pools=0.0)

    @property
    def left(self) -> int:
        return max(0, self.free - self.ranks - self.pinned - self.hicache - self.offloaded - self.reserved)

    @property
    def for_stores(self) -> int:
        """The default for all stores together, with their indexes."""
        restart_peak = self.ranks  # new ranks start while the old ones still exit
        size = min(MAX_SHARE * self.free, self.left)
        if self.has_own_limit:
            spare = self.left - restart_peak - self.shared_memory
            size = max(size, min(MAX_SHARE_OF_OWN_LIMIT * self.free, spare))
        beside_weights = self.left - restart_peak - self.weight_files
        both_fit = beside_weights >= MIN_SHARE_BESIDE_WEIGHTS * size
        if self.weight_files and both_fit:
            size = min(size, beside_weights)
        size = max(MIN_SHARE * self.free, size)
        return int(min(size, self.ceiling or size))

    def drop_in_ceiling(self, gpus: int, node_gpus: int = 0) -> int:
        """The most for the stores of a launch on ``gpus`` GPUs, whose pod was sized for SGLang. 0 if none is spare.

        Without a limit of its own, the launch takes only its GPUs' part of what one launch on the whole node would.
        ``node_gpus``: 0 if unknown. Pods that share a GPU each count all of it, and only `allowance` restrains them.
        """
        is_counted = gpus <= node_gpus <= GPUS_OF_A_NODE
        share_of_gpus = gpus / (node_gpus if is_counted else GPUS_OF_A_NODE)
        restart_peak = self.ranks
        spare = max(0, self.left - restart_peak - FRONTENDS_BYTES)
        part_of_node = 1.0 if self.has_own_limit else min(1.0, share_of_gpus)
        return int(part_of_node * min(MAX_SHARE * self.free, spare / 2))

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


def allowance(available: int, total: int, margin_share: float = MARGIN_SHARE) -> Allowance:
    """``available`` and ``total``: bytes of the host, or of the cgroup if that has fewer.

    Finished requests yield first, so that the stores that came early leave memory to the running requests of others.
    """
    margin = max(MIN_MARGIN_BYTES, int(margin_share * total))

    def change(grows_above: int, shrinks_below: int) -> int:
        spare = available - grows_above * margin
        return int(spare * GROWTH_SHARE) if spare > 0 else min(0, available - shrinks_below * margin)

    return Allowance(finished=change(grows_above=4, shrinks_below=3), running=change(grows_above=2, shrinks_below=1))
