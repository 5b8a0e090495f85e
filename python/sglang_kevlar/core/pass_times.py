"""How long a rank's forward passes usually take, so that a hung GPU is noticed in seconds. Reads no clock.

A pass is timed from its launch to its result, which includes the passes that it overlaps with. The estimate errs on the
long side: a larger batch is taken to be slower in proportion, and a smaller one to be no faster.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

#: At this context length, attention costs about as much as the rest of a small model.
ATTENTION_PARITY_TOKENS = 8192
#: the weight of a new sample in the moving averages
SMOOTHING = 0.25
#: A sample counts as this multiple of its estimate at most, so that one compilation does not hide the next hang.
MAX_SAMPLE_FACTOR = 4.0
#: more than the microbatches of any pipeline
MAX_IN_FLIGHT = 256


@dataclass(slots=True)
class _Pass:
    kind: str | None
    cost: float
    launched_at: float
    #: 0 if unknown
    estimate_s: float


class PassTimes:
    def __init__(self) -> None:
        #: by kind of pass: the averages of duration and cost
        self._averages: dict[str | None, tuple[float, float]] = {}
        self._in_flight: deque[_Pass] = deque(maxlen=MAX_IN_FLIGHT)

    @property
    def usual_s(self) -> float:
        """For the slowest pass in flight; 0 if that is unknown."""
        estimates = [each.estimate_s for each in self._in_flight]
        return max(estimates, default=0.0) if all(estimates) else 0.0

    def on_launch(self, kind: str | None, tokens: int, context_tokens: int, now: float) -> None:
        """``kind``: equal for comparable passes. None if tokens do not predict the time, as with a video encoder."""
        cost = max(1, tokens) * (1 + context_tokens / ATTENTION_PARITY_TOKENS)
        seconds, usual_cost = self._averages.get(kind, (0.0, cost))
        self._in_flight.append(_Pass(kind, cost, now, seconds * max(1.0, cost / usual_cost)))

    def on_result(self, now: float) -> None:
        if not self._in_flight or (done := self._in_flight.popleft()).kind is None:
            return
        took_s = min(now - done.launched_at, MAX_SAMPLE_FACTOR * done.estimate_s or float("inf"))
        seconds, cost = self._averages.get(done.kind, (took_s, done.cost))
        self._averages[done.kind] = seconds + SMOOTHING * (took_s - seconds), cost + SMOOTHING * (done.cost - cost)

    def on_idle(self) -> None:
        self._in_flight.clear()
