"""How long a prefill takes on a group, as measured there. Reads no clock.

A token costs a fixed time, and attention adds a time that grows with its position in the context:

    seconds = token_s * tokens * (1 + position / parity_tokens)

A rank times its own passes, for `worker.pass_times` and `kv.replication.payoff`. The frontend reads the totals in
SGLang's load reports, which external workers send too, for `core.placement`.
"""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple

#: until a prefill is measured
DEFAULT_TOKENS_PER_S = 10_000
#: Until short and long contexts are measured: the position at which attention costs as much as the rest of a dense 8B
#: model. A measured parity is within `PARITY_RANGE` times this, either way.
DEFAULT_PARITY_TOKENS, PARITY_RANGE = 32_768, 8
#: A smaller prefill does not keep a GPU busy.
MIN_PREFILL_TOKENS = 512
#: A context is long from this position on. Two samples show the cost of attention if they are half as far apart.
LONG_CONTEXT_TOKENS = 8192
SAMPLES = 16


class Prefill(NamedTuple):
    tokens: float
    #: the mean position of the tokens in their contexts
    position: float = 0.0

    @classmethod
    def of(cls, cached: Sequence[int], new: Sequence[int]) -> Prefill:
        """A batch, from the cached and the new tokens of each request."""
        tokens = sum(new)
        return cls(tokens, sum(n * (c + n / 2) for c, n in zip(cached, new, strict=True)) / max(1, tokens))

    def cost(self, parity_tokens: float) -> float:
        """In tokens at the start of a context."""
        return self.tokens * (1 + self.position / parity_tokens)


def tail_cost(tokens: float, context_tokens: int) -> float:
    """`Prefill.cost` of the last ``tokens`` of a context, for a frontend, which cannot measure the parity."""
    return tokens * (1 + (context_tokens - tokens / 2) / DEFAULT_PARITY_TOKENS)


class _Sample(NamedTuple):
    token_s: float
    position: float


class PrefillTime:
    """Takes the best recent samples, because a slow one has usually waited for something else."""

    def __init__(self) -> None:
        #: seconds for a token at the start of a context; 0 until a prefill is measured
        self.token_s = 0.0
        #: The median instead of the best case, for limits. Of two overlapping prefills, one may seem to take no time.
        self.usual_token_s = 0.0
        #: the position at which attention costs as much as the rest of the model
        self.parity_tokens: float = DEFAULT_PARITY_TOKENS
        self._short: deque[_Sample] = deque(maxlen=SAMPLES)
        self._long: deque[_Sample] = deque(maxlen=SAMPLES)
        #: the tokens and microseconds of the last load report. The first report has all prefills since the start.
        self._totals = 0, 0
        self._has_compiled = False

    def on_prefill(self, prefill: Prefill, seconds: float) -> None:
        if prefill.tokens < MIN_PREFILL_TOKENS or seconds <= 0:
            return
        samples = self._long if prefill.position >= LONG_CONTEXT_TOKENS else self._short
        samples.append(_Sample(seconds / prefill.tokens, prefill.position))
        best = [min(each, key=self._token_s_at_start) for each in (self._short, self._long) if each]
        short, long = best[0], best[-1]
        if long.position - short.position >= LONG_CONTEXT_TOKENS / 2:
            slope = (long.token_s - short.token_s) / (long.position - short.position)
            least, most = DEFAULT_PARITY_TOKENS / PARITY_RANGE, DEFAULT_PARITY_TOKENS * PARITY_RANGE
            self.parity_tokens = min(most, max(least, short.token_s / slope - short.position)) if slope > 0 else most
        self.token_s = min(map(self._token_s_at_start, best))
        self.usual_token_s = statistics.median_high(map(self._token_s_at_start, (*self._short, *self._long)))

    def on_load_reports(self, loads: Sequence[Any]) -> None:
        """``loads``: SGLang's report of each DP rank. They have no positions, so the attention of the group's usual
        contexts becomes part of `token_s`."""
        if not loads:
            return
        tokens = sum(load.total_prefill_uncached_tokens for load in loads)
        busy_us = sum(load.total_prefill_busy_us for load in loads)
        before, self._totals = self._totals, (tokens, busy_us)
        if tokens - before[0] >= MIN_PREFILL_TOKENS:
            if self._has_compiled:  # the first large prefill may compile kernels
                self.on_prefill(Prefill(tokens - before[0]), (busy_us - before[1]) / 1e6)
            self._has_compiled = True

    def _token_s_at_start(self, sample: _Sample) -> float:
        return sample.token_s / (1 + sample.position / self.parity_tokens)
