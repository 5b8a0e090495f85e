"""Load and waits for the tests in which a server loses devices or nodes for good."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from kevlar_testing.e2e.cases import Answer
from kevlar_testing.e2e.closed_loop_clients import Repeated
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import assert_same, request, tokens
from sglang_cpu import pacing

PACE = {pacing.VARIABLE: "slowdown=2,load_s=0.1"}
CASES = [request(tokens(80, seed), 60) for seed in range(4)]


def through(server: Server, baseline: list[Answer], fault: Callable[[], None]) -> None:
    """Run `CASES`, with ``fault`` in the middle of their responses."""
    streams = Streams(server, CASES, silence=600)
    streams.wait(5)
    fault()
    assert_same(baseline, streams.answers())
    assert any(answer.redirects for answer in streams.answers()), "the fault hit no request"


def wait_for_layouts(
    server: Server, *layouts: str | None, at_home: bool = False, under_load: Sequence[Answer] = ()
) -> None:
    """Wait until the groups serve in these layouts. ``under_load``: the baseline of `CASES`, which run meanwhile."""

    def has_layouts(status: dict[str, Any]) -> bool:
        ready = {group["name"] for group in status["groups"] if group["state"] == "ready"}
        if at_home and any(each["displaced"] for each in status["layouts"]):
            return False
        found = [each["layout"] if each["group"] in ready and each["ready"] else None for each in status["layouts"]]
        return found == list(layouts)

    with server.network(), Repeated(server.url, zip(CASES, under_load, strict=False)):
        server.wait(has_layouts, f"layouts {layouts}")
