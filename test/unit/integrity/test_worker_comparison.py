"""The router compares the known answer among external workers."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any

import pytest

from kevlar_testing.fakes.relay_world import eventually, respond_with, router, worker
from kevlar_testing.fakes.scripted_http import ReceivedRequest, Write
from sglang_kevlar.integrity.comparison import scores_in
from sglang_kevlar.integrity.kv_audit import Verdict
from sglang_kevlar.integrity.probe import InconclusiveError
from sglang_kevlar.integrity.report import MAX_FINDINGS, Finding, IntegrityReport
from sglang_kevlar.integrity.standing import FAILURES_TO_LEAVE, PASSES_TO_RETURN
from sglang_kevlar.integrity.wrong_answers import POLL_INTERVAL_S
from sglang_kevlar.observability.metrics import NoMetrics

pytestmark = pytest.mark.gate


class Fleet:
    """Scripted workers behind a router in relay mode."""

    def __init__(self, *workers: tuple[float | None, str]) -> None:
        """For each worker: by how much its logprobs are off (None: it refuses probes), and its weight version."""
        self.workers = list(workers)

    @asynccontextmanager
    async def running(self, **flags: Any) -> AsyncIterator[Fleet]:
        async with AsyncExitStack() as stack:
            scripts = (partial(self._respond, number) for number in range(len(self.workers)))
            servers = [await stack.enter_async_context(worker(script)) for script in scripts]
            ours = router(*servers, audit_workers=True, policy="round_robin", **flags)
            self.router = await stack.enter_async_context(ours)
            yield self

    async def _respond(self, number: int, asked: ReceivedRequest, write: Write) -> None:
        offset, version = self.workers[number]
        if asked.path == "/v1/chat/completions":
            return await respond_with(200, b'{"worker":%d}' % number)(asked, write)
        meta_info = {"input_token_logprobs": [[-3 - (offset or 0), 1]] * 8, "output_token_logprobs": []}
        body = json.dumps({"meta_info": meta_info | {"weight_version": version}}).encode()
        await respond_with(400 if offset is None else 200, body)(asked, write)

    async def results(self) -> list[str]:
        return [row["result"] for row in (await self.router.ask("/kevlar/audit")).json()["audits"]]

    async def chats(self) -> dict[int, bool]:
        """For each worker that gets requests: whether its responses are marked."""
        responses = [(await self.router.ask("/v1/chat/completions", {"messages": []})).json() for _ in range(6)]
        return {each["worker"]: "corruption" in each.get("kevlar", {}) for each in responses}

    def states(self) -> list[tuple[int, str]]:
        return [(each.group, each.state) for each in self.router.core.integrity.report.findings]


def is_marked(fleet: Fleet, worker: int) -> bool:
    return "corruption" in fleet.router.workers[worker].marks


@pytest.mark.io
async def test_a_wrong_worker_is_marked_then_leaves_service_and_returns_when_it_passes():
    async with Fleet((1.5, "a"), (0, "a"), (0.01, "a")).running() as fleet:
        assert await fleet.results() == ["corrupt", "healthy", "healthy"]
        assert await fleet.chats() == {1: False, 2: False} and is_marked(fleet, 0)
        assert not fleet.router.workers[0].drains
        for _ in range(FAILURES_TO_LEAVE - 1):
            await fleet.results()
        await eventually(lambda: fleet.router.workers[0].drains)
        assert await fleet.chats() == {1: False, 2: False} and fleet.states() == [(0, "reported")]

        fleet.workers[0] = 0, "a"
        for _ in range(PASSES_TO_RETURN):
            assert await fleet.results() == ["healthy"] * 3
        await eventually(lambda: fleet.states() == [(0, "repaired")])
        assert await fleet.chats() == {0: False, 1: False, 2: False}


@pytest.mark.io
async def test_a_worker_that_may_only_round_differently_is_reported_and_serves_unmarked():
    async with Fleet((0.5, "a"), (0, "a"), (0.01, "a")).running() as fleet:
        for _ in range(FAILURES_TO_LEAVE + 1):
            await fleet.results()
        await asyncio.sleep(2 * POLL_INTERVAL_S)
        assert await fleet.chats() == {0: False, 1: False, 2: False} and fleet.states() == [(0, "reported")]

        fleet.workers[0] = 1.5, "a"
        await fleet.results()
        assert await fleet.chats() == {1: False, 2: False} and is_marked(fleet, 0)


@pytest.mark.io
async def test_a_rollout_raises_no_alarm():
    async with Fleet((2, "b"), (0, "a"), (0, "a")).running() as fleet:
        assert await fleet.results() == ["inconclusive", "healthy", "healthy"]


@pytest.mark.io
async def test_of_two_workers_that_disagree_neither_is_named():
    async with Fleet((2, "a"), (0, "a"), (None, "a")).running() as fleet:
        assert await fleet.results() == ["inconclusive"] * 3


def test_findings_are_bounded():
    report = IntegrityReport(NoMetrics())
    for group in range(10 * MAX_FINDINGS):
        report.found(Finding(group, "known_answer", Verdict(1.0, 0.15, True)), "")
    assert len(report.status()["findings"]) == MAX_FINDINGS


@pytest.mark.parametrize("response", [None, [], {}, {"meta_info": {"input_token_logprobs": [[None, 1, None]]}}])
def test_a_response_without_logprobs_is_inconclusive(response):
    with pytest.raises(InconclusiveError, match="no logprobs"):
        scores_in(response)


def test_null_logprobs_stand_for_nan():
    meta_info = {"input_token_logprobs": [[None, 1], [None, 2]], "output_token_logprobs": [[-1.0, 3]]}
    assert not scores_in({"meta_info": meta_info}).is_finite
