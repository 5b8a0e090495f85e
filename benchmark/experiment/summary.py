"""The serving metrics that `compare.py` reports, computed from the clients' records."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

import report
from sglang_kevlar.verify.load.timeline import LatencyTarget, RequestTimeline, SystemResult


def metrics(result: SystemResult, target: LatencyTarget) -> dict[str, str]:
    """One column of the table, by the names of its rows."""
    requests = result.requests
    started = [request for request in requests if request.tokens]
    gaps = [(end, itl) for request in requests for end, itl in zip(request.tokens[1:], request.itls, strict=True)]
    tokens = result.token_times()
    failures = Counter(failure for request in requests for failure in request.failures)
    prompt_tokens = sum(request.prompt_tokens for request in requests)
    cached_tokens = sum(request.cached_tokens for request in requests)

    def share(applies: Callable[[RequestTimeline], bool]) -> str:
        count = sum(map(applies, requests))
        return f"{count} ({count / len(requests):.1%})"

    return {
        "requests": str(len(requests)),
        "mid-stream at the kill, all replicas": str(sum(r.tokens[0] < 0 and _ends_after_kill(r) for r in started)),
        "failed requests (the client had to retry)": share(lambda request: bool(request.failures)),
        "failed attempts": ", ".join(f"{count} {how}" for how, count in sorted(failures.items())) or "0",
        "requests that never completed": share(lambda request: not request.is_complete),
        "requests that missed the latency target": share(lambda request: request.missed_at(target) is not None),
        "TTFT, ms (p50 / p99 / max)": report.milliseconds([r.tokens[0] - r.arrived for r in started]),
        "TTFT before the kill": report.milliseconds([r.tokens[0] - r.arrived for r in started if r.tokens[0] < 0]),
        "ITL, ms (p50 / p99 / max)": report.milliseconds([itl for _, itl in gaps]),
        "ITL before the kill": report.milliseconds([itl for end, itl in gaps if end < 0]),
        "output throughput, tokens/s": f"{len(tokens) / (max(tokens) - result.began):.1f}" if tokens else "0",
        "prefix cache hit rate": f"{cached_tokens / prompt_tokens:.1%}" if prompt_tokens else "-",
        "killed replica ready again, s": "not in this run" if result.recovered is None else f"{result.recovered:.1f}",
    }


def _ends_after_kill(request: RequestTimeline) -> bool:
    return not request.is_complete or request.tokens[-1] > 0


def table(results: Sequence[SystemResult], target: LatencyTarget) -> str:
    columns = [metrics(result, target) for result in results]
    rows = [[name, *(column[name] for column in columns)] for name in columns[0]]
    return report.markdown(["metric", *(result.name for result in results)], rows)
