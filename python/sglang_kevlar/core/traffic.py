"""What `core.placement` learns from the requests so far. Nothing here reads a clock."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Sequence
from itertools import pairwise

from sglang_kevlar.core.journal import RESERVE_NEW_TOKENS
from sglang_kevlar.core.prefix_index import CHECKPOINTS

#: A mean follows about so many of the latest samples.
MEAN_SAMPLES = 256
#: A prefix is shared once prompts have continued it in so many ways. One conversation has two after an edit.
SHARED_CONTINUATIONS = 3
#: the capacity of each table of prefixes, of which the least recently used is forgotten first
MAX_PREFIXES = 1 << 15
#: A prefix keeps its credit if one turn adds at most so many checkpoints, which double a long prefix.
CREDIT_CHECKPOINTS = 16
#: A smaller share of foreign requests may be our own, in an outdated load report.
MIN_FOREIGN_SHARE = 0.1
#: The estimates below divide by what is left of a share, so these shares count only up to a limit.
MAX_FOREIGN_SHARE = 0.75
MAX_CACHED_SHARE = 0.9
#: With less, a long TTFT would make cache misses cheap, and so grow further. With more, batches would be uneven.
MIN_TTFT_WEIGHT = 8.0
MAX_TTFT_WEIGHT = 16.0


class RecentMean:
    """The initial value counts as one sample."""

    def __init__(self, initial: float) -> None:
        self.value = initial
        self._samples = 1

    def add(self, sample: float) -> None:
        self._samples = min(MEAN_SAMPLES, self._samples + 1)
        self.value += (sample - self.value) / self._samples


class Traffic:
    def __init__(self) -> None:
        self.output_tokens = RecentMean(RESERVE_NEW_TOKENS)
        self.prompt_tokens = RecentMean(1)
        #: the longest prefix of a prompt that any group had cached
        self.cached_tokens = RecentMean(0)
        #: by estimate: the time until a request's first token, and from there to its last
        self.ttft_s = RecentMean(0.1)
        self.decode_s = RecentMean(1)
        #: in flight on all groups, while any are
        self.own_requests = RecentMean(1)
        self.foreign_requests = RecentMean(0)
        #: How often the groups have replaced the contents of their caches. A copy of a prefix lasts about 1 of these.
        self.turnovers = 0.0
        #: by the block at a prefix's last checkpoint: its credit, and ``turnovers`` when that was set
        self._credits: OrderedDict[int, tuple[float, float]] = OrderedDict()
        #: by the block at a checkpoint: the different blocks that prompts had at the next one
        self._continuations: OrderedDict[int, tuple[int, ...]] = OrderedDict()

    @property
    def ttft_weight(self) -> float:
        """How many times more a second counts before the first token, so that a percent of TTFT is worth a percent of
        latency."""
        ratio = self.decode_s.value / self.ttft_s.value if self.ttft_s.value else math.inf
        return min(MAX_TTFT_WEIGHT, max(MIN_TTFT_WEIGHT, ratio))

    @property
    def later_turns(self) -> float:
        """How many later prompts use a token that was prefilled once."""
        cached_share = min(MAX_CACHED_SHARE, self.cached_tokens.value / max(1, self.prompt_tokens.value))
        return cached_share / (1 - cached_share)

    @property
    def foreign_share(self) -> float:
        """The share of the groups' requests that other routers, frontends or clients send."""
        share = self.foreign_requests.value / (self.own_requests.value + self.foreign_requests.value)
        return min(MAX_FOREIGN_SHARE, share) if share >= MIN_FOREIGN_SHARE else 0.0

    def credit_s(self, prefix: Sequence[int]) -> float:
        """The delay that one more copy of a prefix would have saved its recent requests.

        A conversation's prefix grows with each turn, and keeps the credit that it had when it was shorter.
        """
        end = bisect_right(CHECKPOINTS, len(prefix))
        for length in reversed(CHECKPOINTS[max(0, end - CREDIT_CHECKPOINTS) : end]):
            if (found := self._credits.get(prefix[length - 1])) is not None:
                credit_s, set_at = found
                return credit_s * math.exp(set_at - self.turnovers)
        return 0.0

    def set_credit(self, prefix: Sequence[int], credit_s: float) -> None:
        """A credit of 0 is kept too, because it hides those of shorter prefixes."""
        block = prefix[CHECKPOINTS[bisect_right(CHECKPOINTS, len(prefix)) - 1] - 1]
        self._credits.pop(block, None)
        self._credits[block] = max(0.0, credit_s), self.turnovers
        if len(self._credits) > MAX_PREFIXES:
            self._credits.popitem(last=False)

    def add_prompt(self, blocks: Sequence[int]) -> None:
        for length, next_length in pairwise(CHECKPOINTS[: bisect_right(CHECKPOINTS, len(blocks))]):
            known = self._continuations.pop(blocks[length - 1], ())
            if len(known) < SHARED_CONTINUATIONS and blocks[next_length - 1] not in known:
                known = (*known, blocks[next_length - 1])
            self._continuations[blocks[length - 1]] = known
        while len(self._continuations) > MAX_PREFIXES:
            self._continuations.popitem(last=False)

    def first_own_block(self, blocks: Sequence[int], cached_blocks: int) -> int:
        """The position of the first checkpoint after the cached prefix that a prompt shares with other conversations.

        It is the same in each turn, and for each router that sees the same kind of traffic. It may be beyond the
        prompt's end.
        """
        for number in reversed(range(bisect_right(CHECKPOINTS, cached_blocks))):
            if len(self._continuations.get(blocks[CHECKPOINTS[number] - 1], ())) == SHARED_CONTINUATIONS:
                return CHECKPOINTS[number + 1] - 1
        return 0
