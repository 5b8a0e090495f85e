"""How long a rank's forward passes usually take, so that a hung GPU is noticed in seconds. Reads no clock.

A pass is timed from its launch to its result, which includes the passes that it overlaps with. The estimate errs on the
long side: a larger batch is taken to be slower in proportion, and a smaller one to be no faster.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from sglang_kevlar.core.prefill_time import DEFAULT_PARITY_TOKENS, Prefill, PrefillTime

#: Attention counts so many times as much as `PrefillTime` says, and never less than its default says.
ATTENTION_MARGIN = 4
#: the weight of a new sample in the moving averages
SMOOTHING = 0.25
#: A sample counts as this multiple of its estimate at most, so that one compilation does not hide the next hang.
MAX_SAMPLE_FACTOR = 4.0
#: more than the microbatches of any pipeline
MAX_IN_FLIGHT = 256


@dataclass(slots=True)
class _Pass:
    kind: str | None
    size: Prefill
    launched_at: float
    #: 0 if unknown
    estimate_s: float
    prefill: Prefill | None


class PassTimes:
    def __init__(self) -> None:
        self.prefill_time = PrefillTime()
        #: by kind of pass: the averages of duration, tokens, and tokens times context
        self._averages: dict[str | None, tuple[float, ...]] = {}
        self._in_flight: deque[_Pass] = deque(maxlen=MAX_IN_FLIGHT)

    @property
    def usual_s(self) -> float:
        """For the slowest pass in flight; 0 if that is unknown."""
        estimates = [each.estimate_s for each in self._in_flight]
        return max(estimates, default=0.0) if all(estimates) else 0.0

    def on_launch(
        self, kind: str | None, tokens: int, context_tokens: int, now: float, prefill: Prefill | None = None
    ) -> None:
        """``kind``: equal for comparable passes. None if tokens do not predict the time, as with a video encoder.

        ``prefill``: what this rank prefills in the pass, which then is a sample for `prefill_time`.
        """
        size = Prefill(max(1, tokens), context_tokens)
        parity = min(self.prefill_time.parity_tokens, DEFAULT_PARITY_TOKENS) / ATTENTION_MARGIN
        seconds, usual_tokens, usual_pairs = self._averages.get(kind, (0.0, 1.0, 0.0))
        estimate_s = seconds * max(1.0, size.cost(parity) / (usual_tokens + usual_pairs / parity))
        self._in_flight.append(_Pass(kind, size, now, estimate_s, prefill))

    def on_result(self, now: float) -> None:
        if not self._in_flight or (done := self._in_flight.popleft()).kind is None:
            return
        took_s = min(now - done.launched_at, MAX_SAMPLE_FACTOR * done.estimate_s or float("inf"))
        sample = took_s, done.size.tokens, done.size.tokens * done.size.position
        averages = zip(self._averages.get(done.kind, sample), sample, strict=True)
        self._averages[done.kind] = tuple(old + SMOOTHING * (new - old) for old, new in averages)
        if done.prefill is not None:
            self.prefill_time.on_prefill(done.prefill, now - done.launched_at)

    def on_idle(self) -> None:
        self._in_flight.clear()
