"""Chooses the DP rank of a group for a request, under DP attention, where each rank schedules its own requests."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from sglang_kevlar.core.placement import much_busier
from sglang_kevlar.core.prefix_index import PrefixIndex
from sglang_kevlar.core.settings import FailoverSettings


class DpRankLoad(NamedTuple):
    dp_rank: int
    #: when the rank reported this, by its own clock
    at: float
    requests: int
    tokens: int


class DpRankChoice:
    """Prefers the rank that has the prompt's prefix, and else the least loaded one.

    A rank's report is older than the requests that were sent to it since, so those count too.
    """

    def __init__(self, dp_size: int, args: FailoverSettings) -> None:
        self._args = args
        self._dp_ranks = range(dp_size)
        #: what each rank has probably cached
        self.prompts = [PrefixIndex() for _ in self._dp_ranks]
        self._load = [DpRankLoad(dp_rank, 0.0, 0, 0) for dp_rank in self._dp_ranks]

    def observe(self, loads: Iterable[DpRankLoad]) -> None:
        for load in loads:
            if load.at != self._load[load.dp_rank].at:
                self._load[load.dp_rank] = load

    def choose(self, tokens: int, wanted: int | None = None, blocks: Sequence[int] = ()) -> int:
        """The rank for a request of ``tokens``. Raises ValueError if the rank that the client ``wanted`` does not
        exist.

        ``blocks``: the prompt (`prefix_index.block_hashes`), if a cached prefix should count.
        """
        if wanted is not None and wanted not in self._dp_ranks:
            raise ValueError(f"there is no data-parallel rank {wanted}: the ranks are 0 to {len(self._dp_ranks) - 1}")
        dp_rank = self._best(blocks) if wanted is None else wanted
        self.prompts[dp_rank].remember(blocks)
        before = self._load[dp_rank]
        self._load[dp_rank] = before._replace(requests=before.requests + 1, tokens=before.tokens + tokens)
        return dp_rank

    def _best(self, blocks: Sequence[int]) -> int:
        least = min(self._dp_ranks, key=lambda dp_rank: self._load[dp_rank][2:])
        matched = [memory.matched(blocks) for memory in self.prompts]
        best = max(self._dp_ranks, key=lambda dp_rank: (matched[dp_rank], dp_rank == least))
        is_busy = much_busier(self._load[best].requests, self._load[least].requests, self._args)
        return least if is_busy else best
