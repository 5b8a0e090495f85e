"""What an outage costs at a given load, over several seeds: `compare.py`'s second table."""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Callable, Sequence

import numpy as np

import report
from experiment.figures import mean_p99
from sglang_kevlar.verify.load.streams import Stream
from sglang_kevlar.verify.load.timeline import RequestTimeline, SystemResult

#: Tokens that a replica had sent may still arrive this long after its kill.
LAST_TOKEN_S = 0.5


def saturated_throughput(streams: Sequence[Stream]) -> float:
    """Output tokens per second of a server that got all ``streams`` at once, while some of them were still queued.

    Raises RuntimeError if none was queued.
    """
    begin, end = min(each.times[-1] for each in streams), max(each.times[0] for each in streams)
    if end <= begin:
        raise RuntimeError("no request was queued, so the capacity is unknown; check --max-running-requests")
    return sum(begin < when <= end for each in streams for when in each.token_times()) / (end - begin)


def stall_at_kill(request: RequestTimeline) -> tuple[float, float] | None:
    """The longest gap at the kill between two tokens; None unless the request was mid-stream."""
    gaps = [(begin, end) for begin, end in itertools.pairwise(request.tokens) if begin < LAST_TOKEN_S and end > 0]
    return max(gaps, key=lambda gap: gap[1] - gap[0], default=None)


def longest_wait_beside_free_place(run: SystemResult, replicas: int, places: int) -> float:
    """The longest time without a break in which a stream stalled after the kill although a replica had a free place.

    Clients see a place as taken only from its first token on, so the result includes the prefill.
    """
    stalls = [stall for request in run.requests if (stall := stall_at_kill(request))]
    changes: Counter[float] = Counter({0.0: -places})
    changes[_recovered(run)] += places
    for request in filter(lambda request: request.tokens, run.requests):
        changes[request.tokens[0]] -= 1
        changes[request.tokens[-1]] += 1
    for begin, end in stalls:
        changes[begin] += 1
        changes[end] -= 1
    free, free_since, longest = replicas * places, 0.0, 0.0
    for at, change in sorted(changes.items()):
        if free > 0:
            longest = max([longest, *(min(at, end) - max(free_since, begin, 0.0) for begin, end in stalls)])
        else:
            free_since = at
        free += change
    return longest


def figures(runs: Sequence[SystemResult], replicas: int, places: int | None) -> dict[str, float]:
    """One system's column, over all requests of its runs. ``places``: --max-running-requests, if it was given."""
    requests = [request for run in runs for request in run.requests]

    def ttfts(arrived: Callable[[float, float], bool]) -> list[float | None]:
        return [each.ttft for run in runs for each in run.requests if arrived(each.arrived, _recovered(run))]

    column = {"streams lost after their first token": float(sum(map(_was_cut, requests)))}
    for name, values in {
        "latency": [each.tokens[-1] - each.arrived if each.is_complete else None for each in requests],
        "TTFT": ttfts(lambda at, back: True),
        "TTFT of arrivals before the kill": ttfts(lambda at, back: at < 0),
        "TTFT of arrivals during the outage": ttfts(lambda at, back: 0 <= at < back),
        "TTFT of arrivals after the outage": ttfts(lambda at, back: at >= back),
        "TTFT of first tokens after the outage": [
            each.ttft for run in runs for each in run.requests if min(each.tokens, default=math.inf) >= _recovered(run)
        ],
    }.items():
        column[f"{name}, mean, s"], column[f"{name}, p99, s"] = mean_p99(values)
    stalls = [stall[1] - stall[0] for request in requests if (stall := stall_at_kill(request))]
    column["longest stall, s"] = max(stalls, default=0.0)
    if places is not None:
        waits = [longest_wait_beside_free_place(run, replicas, places) for run in runs]
        column["longest stall while a replica had a free batch slot, s"] = max(waits)
    outages = [_recovered(run) for run in runs]
    column["tokens/s generated during the outage"] = sum(run.outage_tokens for run in runs) / sum(outages)
    column["duration of the outage, mean, s"] = float(np.mean(outages))
    return column


def table(systems: Sequence[Sequence[SystemResult]], replicas: int, places: int | None) -> str:
    """``systems``: the runs of each. The first is the baseline, and the others have their ratio to it in brackets."""
    baseline, *others = (figures(runs, replicas, places) for runs in systems)

    def cell(value: float, base: float) -> str:
        return f"{value:.3g} ({value / base:.2f})" if 0 < base < math.inf else f"{value:.3g}"

    rows = [[name, f"{base:.3g}", *(cell(each[name], base) for each in others)] for name, base in baseline.items()]
    return report.markdown([f"over {len(systems[0])} seeds", *(runs[0].name for runs in systems)], rows)


def _recovered(run: SystemResult) -> float:
    return math.inf if run.recovered is None else run.recovered


def _was_cut(request: RequestTimeline) -> bool:
    return request.failed is not None and any(when < request.failed for when in request.tokens[:1])
