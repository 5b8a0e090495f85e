"""How long a rank's forward passes usually take, so that a hung GPU is noticed in seconds. Reads no clock.

A pass is timed from its launch to its result, which includes the passes that it overlaps with. The estimate errs on the
long side: a larger batch is taken to be slower in proportion, and a smaller one to be no faster. That is `usual_s`, on
which a deadline depends. A stall harms less than a kill, so it has the closer estimate `expected_s`.
"""

from __future__ import annotations

import statistics
from collections import deque

from sglang_kevlar.core.prefill_time import DEFAULT_PARITY_TOKENS, MIN_PREFILL_TOKENS, SAMPLES, Prefill, PrefillTime
from sglang_kevlar.core.stall import LONG_STALL_S, STALL_FACTOR

#: Attention counts so many times as much as `PrefillTime` says, and never less than its default says.
ATTENTION_MARGIN = 4
#: the weight of a new sample in the moving averages
SMOOTHING = 0.25
#: A sample counts as this multiple of its estimate at most, so that one compilation does not hide the next hang.
MAX_SAMPLE_FACTOR = 4.0
#: more than the microbatches of any pipeline
MAX_IN_FLIGHT = 256
#: how long it should take at most to take in requests and to form a batch
SCHEDULING_S = 0.1
#: A pass that is far larger than any measured one stalls no later than one without an estimate.
MAX_EXTRAPOLATED_S = LONG_STALL_S / STALL_FACTOR


class PassTimes:
    def __init__(self) -> None:
        self.prefill_time = PrefillTime()
        self._parity_tokens = DEFAULT_PARITY_TOKENS / ATTENTION_MARGIN
        #: by kind of pass: the averages of duration, tokens, and tokens times context
        self._averages: dict[str | None, tuple[float, float, float]] = {}
        #: of each pass in flight: its kind, tokens, tokens times context, launch time and prefill; None if untimed
        self._in_flight: deque[tuple[str | None, int, int, float, Prefill | None] | None] = deque(maxlen=MAX_IN_FLIGHT)
        #: the estimated seconds of the timed ones; 0 if unknown
        self._estimates: deque[float] = deque(maxlen=MAX_IN_FLIGHT)
        #: their closer estimates
        self._expected: deque[float] = deque(maxlen=MAX_IN_FLIGHT)
        #: The seconds for each token of recent large prefills, from launch to result. `prefill_time` has the best case,
        #: and misses the time for which a launch blocks.
        self._large_prefills: deque[float] = deque(maxlen=SAMPLES)
        self._last_result_at = 0.0

    @property
    def usual_s(self) -> float:
        """For the slowest timed pass in flight; 0 if that is unknown."""
        return max(self._estimates) if self._estimates and all(self._estimates) else 0.0

    @property
    def expected_s(self) -> float:
        """As `usual_s`, but closer."""
        return max(self._expected) if self._expected and all(self._expected) else 0.0

    @property
    def scheduling_s(self) -> float:
        """As `expected_s`, until the next launch. The scheduler may first wait for the passes in flight."""
        return self.expected_s if self._expected else SCHEDULING_S

    def on_launch(
        self, kind: str | None, tokens: int, context_tokens: int, now: float, prefill: Prefill | None = None
    ) -> None:
        """``kind``: equal for comparable passes. None if tokens do not predict the time, as with a video encoder.

        ``prefill``: what this rank prefills in the pass, which then is a sample for `prefill_time`.
        """
        tokens = tokens or 1
        pairs, parity = tokens * context_tokens, self._parity_tokens
        seconds, usual_tokens, usual_pairs = self._averages.get(kind, (0.0, 1.0, 0.0))
        growth = (tokens + pairs / parity) / (usual_tokens + usual_pairs / parity)
        self._in_flight.append((kind, tokens, pairs, now, prefill))
        usual_s = seconds * growth if growth > 1 else seconds
        self._estimates.append(usual_s)
        # Small passes are mostly fixed time, which does not grow with the tokens.
        if kind == "prefill" and self._large_prefills:
            most_s = seconds + statistics.median_high(self._large_prefills) * (tokens + pairs / parity)
        else:
            most_s = max(seconds, MAX_EXTRAPOLATED_S)
        self._expected.append(min(usual_s, most_s))

    def on_untimed_launch(self) -> None:
        """A pass that is like the one before it."""
        self._in_flight.append(None)

    def on_result(self, now: float) -> None:
        previous_result_at = self._last_result_at
        self._last_result_at = now
        if not self._in_flight or (launch := self._in_flight.popleft()) is None:
            return
        kind, tokens, pairs, launched_at, prefill = launch
        took_s, limit_s = now - launched_at, MAX_SAMPLE_FACTOR * self._estimates.popleft()
        self._expected.popleft()
        if kind is None:
            return
        if kind == "prefill" and tokens >= MIN_PREFILL_TOKENS:
            self._large_prefills.append(took_s / (tokens + pairs / self._parity_tokens))
        if prefill is not None:
            # With the overlap schedule, the GPU was still busy with the previous pass at the launch.
            self.prefill_time.on_prefill(prefill, now - max(launched_at, previous_result_at))
            self._parity_tokens = min(self.prefill_time.parity_tokens, DEFAULT_PARITY_TOKENS) / ATTENTION_MARGIN
        if 0 < limit_s < took_s:
            took_s = limit_s
        seconds, usual_tokens, usual_pairs = self._averages.get(kind, (took_s, tokens, pairs))
        self._averages[kind] = (
            seconds + SMOOTHING * (took_s - seconds),
            usual_tokens + SMOOTHING * (tokens - usual_tokens),
            usual_pairs + SMOOTHING * (pairs - usual_pairs),
        )

    def on_idle(self) -> None:
        self._in_flight.clear()
        self._estimates.clear()
        self._expected.clear()
