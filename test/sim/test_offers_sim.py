"""A pod offers our router what it cannot serve soon, and the router moves only that (`routed_pods`)."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kevlar_testing.fakes.frontend_fakes import tokenized
from kevlar_testing.fakes.relay_world import INFO
from kevlar_testing.sim import siblings_pod
from kevlar_testing.sim.routed_pods import Client, RoutedFleet, play_routed
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.http_common.limits import Limits
from sglang_kevlar.router.workers import monitor
from sglang_kevlar.siblings.borrower import Borrower

pytestmark = pytest.mark.gate

PLACES = 8


async def fill_first_pod(routed: RoutedFleet, requests: int) -> list[Client]:
    """None of the requests is streamed. Returns when the router presumes that they all run. Pod 1 stays drained."""
    await routed.router.core.drain_group(1, 0)
    clients = [routed.ask(200, is_stream=False) for _ in range(requests)]
    await asyncio.sleep(8)
    return clients


def tries(clients: list[Client]) -> list[int]:
    return [len(each.sent_to) for each in clients]


def test_a_drain_moves_the_queued_requests_that_are_not_streamed_and_leaves_those_that_run() -> None:
    async def scenario(routed: RoutedFleet) -> None:
        clients = await fill_first_pod(routed, PLACES + 3)
        await routed.router.core.drain_group(0, 0)
        await routed.router.core.undrain_group(1)
        await routed.finish()
        assert tries(clients) == [1] * PLACES + [2] * 3 and all(each.is_right for each in clients)

    play_routed(scenario, pods=2)


def test_the_request_that_waits_leaves_a_full_pod_although_it_was_sent_first(monkeypatch) -> None:
    async def scenario(routed: RoutedFleet) -> None:
        pod, delays_s = routed.fleet.pods[0], iter([3])
        serve = pod.serve

        async def download_and_serve(*call: Any, **options: Any) -> Any:
            await asyncio.sleep(next(delays_s, 0))
            return await serve(*call, **options)

        monkeypatch.setattr(pod, "serve", download_and_serve)
        clients = await fill_first_pod(routed, PLACES + 1)
        await routed.router.core.undrain_group(1)
        await routed.finish()
        assert tries(clients) == [2] + [1] * PLACES and all(each.is_right for each in clients)

    play_routed(scenario, pods=2)


def test_the_requests_that_wait_for_a_slot_of_the_concurrency_limit_leave_for_a_free_pod(monkeypatch) -> None:
    async def scenario(routed: RoutedFleet) -> None:
        pod = routed.fleet.pods[0]
        serve, slots = pod.serve, pod.actor.slots
        slots.free = 2

        async def endpoint(scope: dict[str, Any], *_: Any) -> None:
            scope["outcome"] = await serve(scope["request"], headers=scope["headers"])

        limits = Limits(endpoint, KevlarArgs(max_concurrent_requests=2), frozenset(), pod.actor.metrics, slots)

        async def serve_within_limit(request: Any, headers: Any) -> Any:
            scope = {"type": "http", "method": "POST", "path": "/generate", "headers": headers, "request": request}
            await limits(scope, asyncio.Event().wait, None)
            return scope["outcome"]

        monkeypatch.setattr(pod, "serve", serve_within_limit)
        clients = await fill_first_pod(routed, 5)
        await routed.router.core.undrain_group(1)
        await routed.finish()
        assert tries(clients) == [1, 1, 2, 2, 2] and all(each.is_right for each in clients)
        assert not slots.waiting_headers

    play_routed(scenario, pods=2)


@pytest.mark.parametrize("other_pod", ["is free", "is full", "has failed too"])
def test_a_pod_without_a_replica_offers_what_loses_no_work_if_another_pod(other_pod: str, monkeypatch) -> None:
    monkeypatch.setattr(monitor, "NO_REPLICA_GRACE_S", 20.0)  # after which the router needs no offer
    monkeypatch.setattr(Borrower, "lenders_for", lambda *_: ())
    monkeypatch.setitem(INFO, "max_running_requests", PLACES)

    async def scenario(routed: RoutedFleet) -> None:
        def streamed_as_asked(rid: str, prompt: list[int], *more: Any, **fields: Any) -> Any:
            return tokenized(rid, prompt, *more, **fields | {"stream": routed.fleet.requests[prompt[0]].is_stream})

        monkeypatch.setattr(siblings_pod, "tokenized", streamed_as_asked)
        core, (pod, other) = routed.router.core, routed.fleet.pods
        await core.drain_group(1, 600)
        clients = [routed.ask(200, is_stream=number < 2) for number in range(4)]
        await asyncio.sleep(1)
        await core.undrain_group(1)
        await core.drain_group(0, 600)
        for _ in range(PLACES if other_pod == "is full" else 0):
            routed.ask(200)
        await asyncio.sleep(4.1)
        await core.undrain_group(0)
        if other_pod == "has failed too":
            other.kill_rank()
        await asyncio.sleep(0.1)
        pod.kill_rank()
        await asyncio.sleep(1.25)
        assert tries(clients) == ([2, 2, 1, 1] if other_pod == "is free" else [1] * 4)
        await routed.finish()
        assert all(each.is_right for each in routed.clients)

    play_routed(scenario, pods=2)


def test_no_request_moves_between_pods_that_all_lack_a_replica() -> None:
    async def scenario(routed: RoutedFleet) -> None:
        for pod in routed.fleet.pods:
            pod.kill_rank()
        await asyncio.sleep(3)
        clients = [routed.ask(5), routed.ask(5)]
        await asyncio.sleep(routed.fleet.restart_s / 2)
        assert tries(clients) == [1, 1]
        await routed.finish()

    play_routed(scenario, pods=3)
