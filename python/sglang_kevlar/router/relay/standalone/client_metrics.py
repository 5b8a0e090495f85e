"""Prometheus metrics of what a router's clients got: status, duration, TTFT and inter-token latency (ITL).

The names are those of SGLang's router. The workers export ``sglang:`` metrics of the same requests, which a sum over
routers and workers would otherwise count twice.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import accumulate
from typing import Any

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.core import clock
from sglang_kevlar.http_common import client_connection
from sglang_kevlar.observability.latency import RollingLatency
from sglang_kevlar.router.relay.route_table import RouteKind, kind_of
from sglang_kevlar.router.relay.standalone import sglang_routes

TTFT_BUCKETS_S = (0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1, 2, 4, 6, 8, 10, 20, 40, 60, 100, 200, 400)
ITL_BUCKETS_S = (0.002, 0.005, 0.01, 0.015, 0.02, 0.03, 0.04, 0.06, 0.08, 0.1, 0.2, 0.4, 0.6, 1, 2, 4, 8, 20, 60)
DURATION_BUCKETS_S = (0.1, 0.2, 0.4, 0.6, 0.8, 1, 2, 4, 6, 8, 10, 20, 40, 60, 100, 200, 400, 600, 1200, 2400)
#: nginx's status for a client that has left before its response began
CLIENT_LEFT = 499
#: These begin at zero, or Prometheus' `increase()` would miss the first of each.
_USUAL_STATUSES = (200, 429, CLIENT_LEFT, 500, 502, 503, 504)
_ROUTES = frozenset(
    path for path, endpoint in sglang_routes.BY_PATH.items() if kind_of(endpoint, path, True) is RouteKind.INFERENCE
)


class Histogram:
    """Unlike prometheus_client's, it takes many values at once."""

    def __init__(self, bounds: Sequence[float]) -> None:
        self._bounds = bounds
        #: not cumulative; the last one is for values above all bounds
        self._counts = [0] * (len(bounds) + 1)
        self.sum = 0.0

    def observe(self, value: float, count: int = 1) -> None:
        self._counts[bisect_left(self._bounds, value)] += count
        self.sum += value * count

    def observe_sorted(self, values: Sequence[float]) -> None:
        start = 0
        for bucket, end in enumerate([*(bisect_right(values, bound) for bound in self._bounds), len(values)]):
            self._counts[bucket] += end - start
            start = end
        self.sum += sum(values)

    def buckets(self) -> list[tuple[str, int]]:
        names = [*(str(float(bound)) for bound in self._bounds), "+Inf"]
        return list(zip(names, accumulate(self._counts), strict=True))


class ClientMetrics:
    """A collector for prometheus_client. It takes the tokens' times from ``latency``, which has them already."""

    def __init__(self, latency: RollingLatency) -> None:
        self._latency = latency
        self._ttft = latency.ttft = Histogram(TTFT_BUCKETS_S)
        self._itl = latency.itl = Histogram(ITL_BUCKETS_S)
        #: by route
        self._durations: dict[str, Histogram] = defaultdict(partial(Histogram, DURATION_BUCKETS_S))
        #: by route and status
        self._responses: dict[str, Counter[int]] = defaultdict(lambda: Counter(dict.fromkeys(_USUAL_STATUSES, 0)))

    def on_response(self, route: str, status: int, duration_s: float) -> None:
        self._responses[route][status] += 1
        self._durations[route].observe(duration_s)

    def collect(self) -> Iterator[Any]:
        from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily

        self._latency.count_waits()
        for name, text, values in (
            ("ttft", "Time to the first token of streams.", self._ttft),
            ("itl", "Time between two events of streams, including failovers.", self._itl),
        ):
            yield HistogramMetricFamily(f"sgl_router_{name}_seconds", text, values.buckets(), values.sum)
        durations = HistogramMetricFamily(
            "sgl_router_request_duration_seconds", "Time from a request to the end of its response.", labels=["route"]
        )
        for route, values in self._durations.items():
            durations.add_metric([route], values.buckets(), values.sum)
        yield durations
        responses = CounterMetricFamily(
            "sgl_router_responses_total",
            "Responses. A stream that the router has ended with an error has that error's status.",
            labels=["route", "method", "status_code"],
        )
        for route, counts in self._responses.items():
            for status, count in counts.items():
                responses.add_metric([route, "POST", str(status)], count)
        yield responses


class CountResponses:
    """An ASGI middleware. It goes right inside `ClientConnections`, so that it sees each refusal."""

    def __init__(self, app: ASGIApp, metrics: ClientMetrics) -> None:
        self._app = app
        self._metrics = metrics

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        route = scope["path"].removeprefix(scope.get("root_path", "")) if scope.get("method") == "POST" else ""
        if route not in _ROUTES:
            await self._app(scope, receive, send)
            return
        began = clock.monotonic()
        status = CLIENT_LEFT

        async def note_status(message: Message) -> None:
            nonlocal status
            status = message.get("status", status)
            await send(message)

        try:
            await self._app(scope, receive, note_status)
        except Exception:
            status = 500
            raise
        finally:
            failure_status = scope[client_connection.SCOPE_KEY].failure_status
            self._metrics.on_response(route, int(failure_status or status), clock.monotonic() - began)
