"""TTFT and inter-token latency (ITL) for each second of the last minutes. The caller passes the time in."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any, Protocol

#: for how many seconds the numbers are kept
WINDOW_S = 600
#: how many seconds `rolling` covers
ROLLING = 60
#: Upper bounds of the histogram buckets in seconds, from 1 ms to a minute. Each is a quarter above the last.
BOUNDS = tuple(0.001 * 1.25**i for i in range(50))


class LatencySink(Protocol):
    """A histogram that gets the exact times, in seconds."""

    def observe(self, value: float, count: int = 1) -> None: ...

    def observe_sorted(self, values: Sequence[float]) -> None: ...


class _Second:
    __slots__ = ("end", "first_max", "firsts", "gap_max", "gaps", "second", "tokens", "waits")

    def __init__(self, second: int) -> None:
        self.second, self.end = second, second + 1.0
        self.tokens = 0
        #: the histogram of TTFT
        self.firsts = [0] * (len(BOUNDS) + 1)
        self.first_max = 0.0
        #: the histogram of ITL
        self.gaps = [0] * (len(BOUNDS) + 1)
        self.gap_max = 0.0
        #: the ITL of each token that came alone, until `count`
        self.waits: list[float] = []

    def count(self, sink: LatencySink | None) -> None:
        """Put `waits` into their buckets. Doing that for each token would take as long as reading the token."""
        if not (waits := self.waits):
            return
        waits.sort()
        if sink is not None:
            sink.observe_sorted(waits)
        self.tokens += len(waits)
        self.gap_max = max(self.gap_max, waits[-1])
        ends = [0, *(bisect_right(waits, bound) for bound in BOUNDS), len(waits)]
        for bucket, (start, end) in enumerate(pairwise(ends)):
            self.gaps[bucket] += end - start
        waits.clear()


class RollingLatency:
    """Counts each output of a request. ``now`` is in monotonic seconds and must not go back."""

    def __init__(self) -> None:
        self._current = _Second(-1)
        self._past: deque[_Second] = deque(maxlen=WINDOW_S)
        #: for metrics. ``itl`` lacks the latest tokens until `count_waits`.
        self.ttft: LatencySink | None = None
        self.itl: LatencySink | None = None

    def tokens(
        self, now: float, waited: float, count: int, first: bool, steps: int = 1, is_streamed: bool = True
    ) -> None:
        """A request got ``count`` tokens at once, ``waited`` seconds after its last ones, or after it arrived.

        As in SGLang's metrics, each of these tokens counts with its share of the time. The longest wait is divided
        only if the tokens came in several ``steps``, and the first ones were held back. The sinks get only the
        tokens of streams, whose times a client sees.
        """
        current = self._current
        second = int(now)
        if second != current.second:
            current = self._rotate(second)
        if count == 1 and not first and is_streamed:
            current.waits.append(waited)
            return
        current.tokens += count
        if first:
            current.firsts[bisect_left(BOUNDS, waited)] += 1
            if waited > current.first_max:
                current.first_max = waited
            if self.ttft is not None and is_streamed:
                self.ttft.observe(waited)
        else:
            current.gaps[bisect_left(BOUNDS, waited / count)] += count
            if waited / steps > current.gap_max:
                current.gap_max = waited / steps
            if self.itl is not None and is_streamed:
                self.itl.observe(waited / count, count)

    def waits(self, now: float) -> tuple[list[float], float]:
        """For a caller to which a call of `tokens` costs too much: a list to which it may append the ITL of each
        token that comes alone, and the time until which it may."""
        second = int(now)
        current = self._current if second == self._current.second else self._rotate(second)
        return current.waits, current.end

    def count_waits(self) -> None:
        self._current.count(self.itl)

    def _rotate(self, second: int) -> _Second:
        self.count_waits()
        if self._current.tokens:
            self._past.append(self._current)
        self._current = _Second(second)
        return self._current

    def seconds(self, now: float, after: int) -> list[list[Any]]:
        """One row for each full second later than ``after``: the second and its tokens, the time to first token (p50
        and longest), and the time between tokens (p50, p99 and longest wait). Times are in ms, and None if there were
        none.
        """
        return [
            [
                one.second,
                one.tokens,
                _quantile(one.firsts, 0.5, one.first_max),
                _ms(one.firsts, one.first_max),
                _quantile(one.gaps, 0.5, one.gap_max),
                _quantile(one.gaps, 0.99, one.gap_max),
                _ms(one.gaps, one.gap_max),
            ]
            for one in self._over(now, WINDOW_S)
            if one.second > after
        ]

    def rolling(self, now: float) -> dict[str, Any]:
        """The numbers of the last ROLLING full seconds."""
        recent = list(self._over(now, ROLLING))
        firsts = [sum(counts) for counts in zip(*(one.firsts for one in recent), strict=True)] if recent else []
        gaps = [sum(counts) for counts in zip(*(one.gaps for one in recent), strict=True)] if recent else []
        first_max = max((one.first_max for one in recent), default=0.0)
        gap_max = max((one.gap_max for one in recent), default=0.0)
        return {
            "seconds": ROLLING,
            "tokens_per_s": round(sum(one.tokens for one in recent) / ROLLING, 1),
            "first_token_ms": _summary(firsts, first_max),
            "inter_token_ms": _summary(gaps, gap_max),
        }

    def _over(self, now: float, seconds: int) -> Iterator[_Second]:
        last = int(now)
        self.count_waits()
        for one in (*self._past, self._current):
            if last - seconds <= one.second < last and one.tokens:
                yield one


def _summary(counts: list[int], longest: float) -> dict[str, float | None]:
    return {
        "p50": _quantile(counts, 0.5, longest),
        "p99": _quantile(counts, 0.99, longest),
        "max": _ms(counts, longest),
    }


def _quantile(counts: list[int], share: float, longest: float) -> float | None:
    """The quantile in ms, as the upper bound of its bucket: at most a quarter too high."""
    total = sum(counts)
    if not total:
        return None
    wanted, seen = share * total, 0
    for bound, count in zip(BOUNDS, counts, strict=False):
        seen += count
        if seen >= wanted:
            return round(min(bound, longest) * 1e3, 2)
    return round(longest * 1e3, 2)


def _ms(counts: list[int], longest: float) -> float | None:
    return round(longest * 1e3, 2) if any(counts) else None
