"""Chooses the DP rank of a group for a request, under DP attention, where each rank schedules its own requests."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from sglang_kevlar.core.group_lifecycle import KnownGroup
from sglang_kevlar.core.placement import Cause, Demand
from sglang_kevlar.core.routing import RequestRouter
from sglang_kevlar.core.settings import FailoverSettings


class DpRankLoad(NamedTuple):
    dp_rank: int
    #: when the rank reported this, by its own clock
    at: float
    requests: int
    tokens: int


class DpRankChoice:
    """`core.placement` chooses among the ranks as if each were a group, whatever --policy says.

    A rank's report is older than the requests that were sent to it since, so those count too.
    """

    def __init__(self, dp_size: int, args: FailoverSettings) -> None:
        self._router = RequestRouter(args)
        self._router.policy = "cache_aware"
        for dp_rank in range(dp_size):
            self._router.add(KnownGroup(dp_rank, "active", args).lifecycle, 0)
        self._ranks = [self._router.load_of(dp_rank) for dp_rank in range(dp_size)]
        #: what each rank has probably cached
        self.prompts = [rank.lifecycle.prompts for rank in self._ranks]

    def observe(self, loads: Iterable[DpRankLoad]) -> None:
        for load in loads:
            if load.at != (rank := self._ranks[load.dp_rank]).lifecycle.reported_at:
                rank.lifecycle.reported_at, rank.requests, rank.tokens = load.at, load.requests, load.tokens

    def choose(self, tokens: int, wanted: int | None = None, blocks: Sequence[int] = ()) -> int:
        """The rank for a request of ``tokens``. Raises ValueError if the rank that the client ``wanted`` does not
        exist.

        ``blocks``: the prompt (`prefix_index.block_hashes`), if a cached prefix should count.
        """
        if wanted is not None and not 0 <= wanted < len(self._ranks):
            raise ValueError(f"there is no data-parallel rank {wanted}: the ranks are 0 to {len(self._ranks) - 1}")
        # Equal ranks take turns only for a known prompt. Otherwise a lone session would leave its cached prefix.
        demand = Demand(Cause.ARRIVAL if blocks else Cause.FAILOVER, tokens, blocks=blocks)
        dp_rank = self._router.choose(demand, self._ranks if wanted is None else [self._ranks[wanted]])
        assert dp_rank is not None
        self._ranks[dp_rank].add(tokens, None)
        self._router.remember(self._ranks[dp_rank], blocks)
        return dp_rank
