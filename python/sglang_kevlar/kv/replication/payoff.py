"""Whether promotion is faster than a prefill, by times that were measured on this hardware. Reads no clock.

A promotion costs the same for each token, and a prefill more as the context grows. So short contexts of a small model
may be cheaper to recompute, and so may all contexts that are small beside their checkpoint.
"""

from __future__ import annotations

import math
from collections import deque

import msgspec

from sglang_kevlar.core.prefill_time import Prefill, PrefillTime

SAMPLES = 16
#: After this long the self-check's time counts again, so that one slow failover does not prevent all later ones.
SAMPLE_LIFETIME_S = 600.0
#: Checkpoints are taken as often as they need no more than so many times the bandwidth of the rows,
CHECKPOINT_TRAFFIC = 2
#: and more often if a failover would otherwise prefill for longer than this, or more than so many tokens.
MAX_RECOMPUTE_S, MAX_INTERVAL_TOKENS = 0.25, 4096
#: A promotion's time for each token, and the speed of its copy: about what ``benchmark/shadow_scale.py`` measures.
ASSUMED_LOOKUP_S, ASSUMED_BYTES_PER_S = 1e-6, 6e9


class Speeds(msgspec.Struct, frozen=True):
    """Seconds per token, as the self-check has measured them; 0 if it has not."""

    promotion_s: float = 0.0
    #: at the start of a context
    prefill_s: float = 0.0

    def expected_promotion_s(self, token_bytes: int) -> float:
        """For placement. The self-check times no promotion that is certain to pay, so this estimates those."""
        return self.promotion_s or ASSUMED_LOOKUP_S + token_bytes / ASSUMED_BYTES_PER_S


def checkpoint_interval(size_tokens: int, grid_tokens: int, prefill_s: float) -> int:
    """The tokens between two checkpoints of a request: ``grid_tokens`` times a power of two.

    A checkpoint is as large as the rows of ``size_tokens`` tokens. ``prefill_s``: as in `Speeds`.
    """
    limit = min(MAX_INTERVAL_TOKENS, MAX_RECOMPUTE_S / prefill_s if prefill_s else math.inf)
    interval = grid_tokens
    while interval * CHECKPOINT_TRAFFIC < size_tokens and 2 * interval <= limit:
        interval *= 2
    return interval


class Payoff:
    """Takes the best recent time of each, because a slow sample has usually waited for something else."""

    def __init__(self, checkpoint_tokens: int = 0) -> None:
        """A checkpoint takes as long to promote as the rows of ``checkpoint_tokens`` tokens."""
        self._checkpoint_tokens = checkpoint_tokens
        self.checked = Speeds()
        #: the connector replaces this with the model that the rank's passes keep up to date
        self.prefill_time = PrefillTime()
        self._promotions: deque[float] = deque(maxlen=SAMPLES)
        self._promoted_at = -math.inf

    def prefill_cost(self, tokens: int) -> float:
        """Of a whole context, in tokens at its start."""
        return Prefill(tokens, tokens / 2).cost(self.prefill_time.parity_tokens)

    def on_promotion(self, tokens: int, seconds: float, now: float) -> None:
        """``seconds``: the host's part. Only the self-check waits for the copy to the device."""
        self._promotions.append(seconds / tokens)
        self._promoted_at = now

    def speeds(self, now: float) -> Speeds:
        # The first rounds of a process also pin their memory.
        is_known = len(self._promotions) == SAMPLES and now - self._promoted_at < SAMPLE_LIFETIME_S
        recent_s = min(self._promotions) if is_known else 0.0
        return Speeds(max(self.checked.promotion_s, recent_s), self.prefill_time.token_s or self.checked.prefill_s)

    def min_context(self, now: float) -> int:
        """The shortest context for which promotion is faster; 0 if a time is unknown."""
        speeds = self.speeds(now)
        if not speeds.prefill_s:
            return 0
        # The root of: prefill_cost(n) == ratio * (n + checkpoint_tokens)
        ratio, parity = speeds.promotion_s / speeds.prefill_s, self.prefill_time.parity_tokens
        root = math.sqrt((ratio - 1) ** 2 + 2 * ratio * self._checkpoint_tokens / parity)
        return math.ceil(parity * (ratio - 1 + root))
