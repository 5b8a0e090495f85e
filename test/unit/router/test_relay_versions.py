"""A relayed request with a version constraint reaches only workers that enforce it."""

from __future__ import annotations

from typing import Any

import pytest

from kevlar_testing.fakes.mock_worker import StandIn
from kevlar_testing.fakes.relay_world import eventually, respond_json, router, worker

pytestmark = pytest.mark.io


def request_with(constraint: object) -> dict[str, Any]:
    return {"input_ids": [1], "sampling_params": {"max_new_tokens": 1}, "weight_version": constraint}


async def test_a_constraint_is_refused_if_every_worker_would_ignore_it() -> None:
    async with worker(respond_json, weight_version="6") as server, router(server) as ours:
        for constraint in ({"exact_version": 7}, {"min_version": 99, "wait": 1}, {"min_version": 0}, {"min": 7}):
            response = await ours.ask("/generate", request_with(constraint))
            assert response.status == 400 and b"token mode" in response.body
        assert not server.asked
        for no_constraint in (None, {}, {"min_version": None, "exact_version": None, "wait": 5}):
            assert (await ours.ask("/generate", request_with(no_constraint))).status == 200


async def test_a_constraint_goes_to_our_pod_and_not_to_an_unmodified_worker_after_its_loss() -> None:
    unmodified, pod = await StandIn().start(), await StandIn().start()
    pod.become_sibling(holder=None)
    try:
        async with router(unmodified, pod, policy="round_robin") as ours:
            body = request_with({"exact_version": 7})
            assert [(await ours.ask("/generate", body)).status for _ in range(4)] == [200] * 4
            assert [asked["weight_version"] for asked in pod.asked] == [{"exact_version": 7}] * 4
            await pod.die()
            assert (await ours.ask("/generate", body)).status in (400, 409)
            await eventually(lambda: len(ours.relay.serving()) == 1)
            assert not unmodified.asked
    finally:
        await unmodified.die()
        await pod.die()
