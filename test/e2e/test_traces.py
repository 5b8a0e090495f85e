"""`--enable-trace`: a failover is recorded in the request's own trace, which continues on the new group."""

from __future__ import annotations

import importlib.util
import secrets
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest

from kevlar_testing.e2e.cases import Answer, Case, native
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.trace_collector import Collector, Span

pytestmark = [
    pytest.mark.gate,
    pytest.mark.skipif(
        any(
            importlib.util.find_spec("opentelemetry") is None
            or importlib.util.find_spec(f"opentelemetry.{name}") is None
            for name in ("sdk", "exporter", "proto")
        ),
        reason="no OpenTelemetry (pip install 'sglang-kevlar[tracing]')",
    ),
]


@pytest.fixture(scope="module")
def collector() -> Iterator[Collector]:
    collector = Collector()
    try:
        yield collector
    finally:
        collector.close()


@pytest.fixture(scope="module")
def server(models: Path, tmp_path_factory: pytest.TempPathFactory, collector: Collector) -> Iterator[Server]:
    flags = ("--enable-trace", "--otlp-traces-endpoint", collector.endpoint)
    env = {"OTEL_EXPORTER_OTLP_TRACES_PROTOCOL": "http/protobuf", "SGLANG_OTLP_EXPORTER_SCHEDULE_DELAY_MILLIS": "200"}
    with Server(models / "llama-f32", tmp_path_factory.mktemp("server") / "log", *flags, env=env) as server:
        yield server


def traced() -> Case:
    """A request whose name is the id of its trace."""
    return native(secrets.token_hex(16), sampling={"max_new_tokens": 200})


def ask(server: Server, case: Case, events: list[dict[str, Any]] | None = None) -> Answer:
    with httpx.Client(headers={"traceparent": f"00-{case.name}-{secrets.token_hex(8)}-01"}) as client:
        return case.run(server.url, client=client, events=events)


@pytest.mark.timeout(600)
def test_a_redirect_is_a_span_of_the_requests_own_trace(server: Server, collector: Collector) -> None:
    cases = [traced() for _ in range(4)]
    streams = Streams(partial(ask, server), cases)
    streams.wait()
    group = server.serving_group()
    server.kill(group)
    marked = [case.name for case, answer in zip(cases, streams.answers(), strict=True) if answer.redirects]
    assert marked, "the kill hit no request"
    spans = collector.wait(
        lambda all: (
            (found := [one for one in all if one.name == "kevlar_redirect"]) and len(found) >= len(marked) and found
        ),
        "span of each redirect",
    )
    assert sorted(span.trace for span in spans) == sorted(marked)
    failover = server.status()["failovers"][-1]
    for span in spans:
        said = span.attributes
        assert (said["kevlar.from_group"], said["kevlar.from_epoch"]) == (group, failover["epoch"])
        assert said["kevlar.to_group"] == 1 - group and said["kevlar.cause"] == failover["cause"]
        assert abs((span.end - span.begin) / 1e6 - said["kevlar.stall_ms"]) < 1
        assert 0 < said["kevlar.stall_ms"] <= failover["stall_ms"]["max"] + 0.001
    for name in ("recomputed_tokens", "restored_tokens"):
        assert sum(span.attributes[f"kevlar.{name}"] for span in spans) == failover[name]

    # Under the request's root span, beside SGLang's own spans, including those of the group that resumed the request.
    trace = marked[0]
    redirect = next(span for span in spans if span.trace == trace)

    def whole(all: list[Span]) -> dict[str, Span] | None:
        own = {span.id: span for span in all if span.trace == trace}
        return own if any(span.name.strip().startswith("Req ") for span in own.values()) else None

    own = collector.wait(whole, "root span of a moved request")
    root = own[own[redirect.parent].parent]
    assert root.name.strip().startswith("Req ") and root.begin <= redirect.begin and redirect.end <= root.end
    collector.wait(
        lambda all: any(s.trace == trace and s.begin > redirect.begin and "decode" in s.name.lower() for s in all),
        "decode of the group that goes on",
    )


@pytest.mark.timeout(600)
def test_a_request_without_a_failover_has_no_redirect_span(server: Server, collector: Collector) -> None:
    server.wait_ready()
    case = traced()
    assert ask(server, case).redirects == 0
    trace = case.name
    collector.wait(lambda all: any(s.trace == trace and s.name.strip().startswith("Req ") for s in all), "root span")
    assert not [s for s in collector.spans if s.trace == trace and s.name == "kevlar_redirect"]
