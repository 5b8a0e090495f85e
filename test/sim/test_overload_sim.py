"""Overload is no fault: our router declares no slow pod lost, and moves nothing in vain (`routed_pods`)."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Any

import pytest

from kevlar_testing.fakes.relay_world import INFO
from kevlar_testing.sim import routed_pods
from kevlar_testing.sim.routed_pods import RoutedFleet, play_routed
from sglang_kevlar.router.workers.health import PROBE_RID_PREFIX
from sglang_kevlar.router.workers.slow_polls import MAX_TIMEOUT_S

pytestmark = pytest.mark.gate

PLACES = 8


@pytest.fixture
def delay_replies(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """A function after which the first pod takes so long to read each request. A probe waits for a forward pass."""
    respond, delays_s = routed_pods._Connection._respond, [0.0]

    async def respond_late(connection: Any, request: bytes) -> None:
        if connection.pod is connection.pod.fleet.pods[0]:
            await asyncio.sleep(delays_s[-1])
        while PROBE_RID_PREFIX.encode() in request and not connection.pod.is_healthy:
            await asyncio.sleep(0.1)
        await respond(connection, request)

    monkeypatch.setattr(routed_pods._Connection, "_respond", respond_late)
    monkeypatch.setitem(INFO, "max_running_requests", PLACES)
    return delays_s.append


def failovers(routed: RoutedFleet) -> list[str]:
    return [each["kind"] for each in routed.router.core.failover._events.history()]


def test_a_pod_whose_replies_take_ever_longer_keeps_a_response_that_is_not_streamed(delay_replies) -> None:
    async def scenario(routed: RoutedFleet) -> None:
        client = routed.ask(160, is_stream=False)
        await asyncio.sleep(1)
        for delay_s in (1.2, 1.9, 3.0, 4.0):
            delay_replies(delay_s)
            await asyncio.sleep(8)
        await routed.finish()
        assert client.is_right and client.sent_to == routed.fleet.pods[:1] and not failovers(routed)

    play_routed(scenario, pods=2)


def test_a_slow_pod_that_stops_responding_is_still_lost(delay_replies) -> None:
    async def scenario(routed: RoutedFleet) -> None:
        client = routed.ask(160, is_stream=False)
        await asyncio.sleep(1)
        delay_replies(1.9)
        await asyncio.sleep(10)
        assert not failovers(routed)
        delay_replies(math.inf)
        await asyncio.sleep(3 * MAX_TIMEOUT_S)
        assert failovers(routed) == ["hang"]
        await routed.finish()
        assert client.is_right

    play_routed(scenario, pods=2)


def test_full_pods_that_pause_in_turn_keep_their_requests(delay_replies) -> None:
    async def scenario(routed: RoutedFleet) -> None:
        clients = [routed.ask(120) for _ in range(3 * PLACES)]
        await asyncio.sleep(3)
        for pod in 2 * routed.fleet.pods:
            pod.stall(4.6)
            await asyncio.sleep(5)
        await routed.finish()
        assert all(each.is_right and len(each.sent_to) == 1 for each in clients) and not failovers(routed)

    play_routed(scenario, pods=3)
