"""Relay mode reports the reused and recomputed tokens of a failover as the new worker counts them, or not at all."""

from __future__ import annotations

import asyncio
import json
import logging
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from kevlar_testing.fakes.relay_world import Router, count_to, counting, crash, respond_with, router, worker
from kevlar_testing.fakes.scripted_http import CHUNKED, ReceivedRequest, Write, chunk
from sglang_kevlar.observability.events import FailoverEvents
from sglang_kevlar.router.relay.migration_report import MigrationReport
from sglang_kevlar.router.relay.resume import prompt_usage, sse
from sglang_kevlar.router.workers.server_info import facts_of

CHAT, COMPLETIONS, MESSAGES, RESPONSES = "/v1/chat/completions", "/v1/completions", "/v1/messages", "/v1/responses"
QUIET = facts_of({"model_path": "m", "version": "1.0.1"})
REPORTING = facts_of({**QUIET.info, "enable_cache_report": True})
REPORTING_0_5 = facts_of({**REPORTING.info, "version": "0.5.23"})
WITH_USAGE = {"stream_options": {"include_usage": True}}
DELTA = {"choices": [{"delta": {}}]}


def generated(prompt: Any, cached: Any) -> dict[str, Any]:
    meta = {"prompt_tokens": prompt, "cached_tokens": cached, "finish_reason": {"type": "length"}}
    return {"text": " 9", "output_ids": [9], "meta_info": meta}


def usage(prompt: int, cached: int | None) -> dict[str, Any]:
    details = None if cached is None else {"cached_tokens": cached}
    return {"choices": [], "usage": {"prompt_tokens": prompt, "prompt_tokens_details": details}}


#: by route: a body for a prompt of 100 tokens, of which 64 were cached
BODIES = {
    "/generate": generated(100, 64),
    CHAT: usage(100, 64),
    COMPLETIONS: usage(100, 64),
    MESSAGES: {"usage": {"input_tokens": 36, "cache_read_input_tokens": 64}},
    RESPONSES: {"usage": {"input_tokens": 100, "input_tokens_details": {"cached_tokens": 64}}},
}


@pytest.mark.parametrize(
    ("event", "facts", "expected"),
    [
        (generated(100, 0), QUIET, (100, 0)),
        ([generated(100, 64), generated(10, 1)], QUIET, (110, 65)),
        *((generated(100, odd), QUIET, (100, None)) for odd in (None, -1, 101, "64")),
        (usage(100, None), QUIET, (100, None)),
        (usage(100, None), REPORTING_0_5, (100, 0)),
        (usage(100, None) | DELTA, REPORTING, (100, None)),
        (usage(100, 64) | DELTA, REPORTING, (100, 64)),
        ({"response": BODIES[RESPONSES]}, QUIET, (100, 64)),
        ({"message": BODIES[MESSAGES]}, REPORTING, (100, 64)),
        ({"message": {"usage": {"input_tokens": 100}}}, REPORTING, (100, 0)),
        ({"message": {"usage": {"input_tokens": 100}}}, QUIET, (100, None)),
        ({"message": {"usage": {"input_tokens": 0}}}, REPORTING, None),
        *((odd, REPORTING, None) for odd in (None, 1, "text", [], [1], {"usage": None}, {"meta_info": 1})),
    ],
)
def test_cached_tokens_are_known_only_if_the_worker_reports_them(event, facts, expected):
    assert prompt_usage.of_response(event, facts, is_event=True) == expected


# ---- one attempt


class Migration:
    def __init__(self, path: str, ever_started: bool = True) -> None:
        self.metrics = Mock()
        self.events = FailoverEvents(self.metrics)
        self.entry = SimpleNamespace(rid="r", redirects=0, ever_started=ever_started)
        self.lose_worker()
        self.report = MigrationReport(self.events, self.entry, path, REPORTING)

    def lose_worker(self) -> None:
        self.entry.redirects += 1
        self.events.failover(group=0, epoch=1, cause="killed", kind="exit", detect_ms=0, rids=["r"])


def counts(failover: dict[str, Any]) -> tuple[int, int]:
    assert failover["saved"] == 1 and not failover.get("pending")
    return failover["restored_tokens"], failover["recomputed_tokens"]


async def test_counts_at_the_end_of_a_stream_reach_log_and_metrics_without_adding_to_the_stall(caplog):
    migration = Migration(COMPLETIONS)
    read = migration.report.reader(COMPLETIONS, WITH_USAGE)
    await asyncio.sleep(2)
    read(sse.encode(DELTA))
    migration.report.on_resumed()
    await asyncio.sleep(60)
    with caplog.at_level(logging.INFO):
        read(sse.encode(usage(100, 64)) + sse.DONE)
    migration.metrics.resumed.assert_called_once_with(pytest.approx(2), 36, 64)
    assert counts(json.loads(caplog.messages[-1])) == (64, 36)


@pytest.mark.parametrize(
    ("path", "ever_started", "responses", "expected"),
    [
        pytest.param(CHAT, True, [usage(100, 0), generated(100, 99)], (0, 101), id="retry finds recomputed KV"),
        pytest.param(CHAT, True, [DELTA, generated(100, 99)], (0, 0), id="first request reports nothing"),
        pytest.param(RESPONSES, True, [{"response": BODIES[RESPONSES]}, usage(108, 100)], (64, 44), id="prompt first"),
        pytest.param("/api/chat", True, [generated(100, 99)], (0, 0), id="Ollama has prefilled before"),
        pytest.param(CHAT, False, [usage(100, 64)], (0, 0), id="no work was lost"),
    ],
)
async def test_only_kv_that_the_worker_had_before_the_resume_counts_as_reused(path, ever_started, responses, expected):
    migration = Migration(path, ever_started)
    for response in responses:
        migration.report.reader(path, {})(sse.encode(response))
    migration.report.on_resumed()
    assert counts(migration.events.history()[0]) == expected


async def test_report_of_a_lost_attempt_does_not_end_the_next_failover():
    migration = Migration(COMPLETIONS)
    migration.report.reader(COMPLETIONS, WITH_USAGE)(sse.encode(DELTA))
    migration.report.on_resumed()
    migration.lose_worker()
    migration.report.close()
    assert migration.events.history()[-1]["pending"] == 1


async def test_an_attempt_that_ends_before_its_first_token_counts_too():
    migration = Migration(CHAT)
    migration.report.reader(CHAT, {})(sse.encode(usage(100, 0)))
    migration.events.moved("r", from_group=1, group=2, epoch=1)
    last = MigrationReport(migration.events, migration.entry, CHAT, REPORTING)
    last.reader(CHAT, {})(sse.encode(usage(100, 96)))
    last.on_resumed()
    assert counts(migration.events.history()[0]) == (96, 104)
    migration.metrics.recomputed.assert_called_once_with(100)


# ---- through the router


def streaming(*events: dict[str, Any], crashes: bool = False):
    async def respond(asked: ReceivedRequest, write: Write) -> None:
        if asked.path == "/v1/detokenize":
            return await counting()(asked, write)
        await write(CHUNKED + b"".join(chunk(sse.encode(event)) for event in events))
        if crashes:
            await asyncio.sleep(0.02)
            await crash(asked, write)
        await write(chunk(sse.DONE) + b"0\r\n\r\n")

    return respond


async def status_counts(ours: Router) -> tuple[int, int]:
    return counts((await ours.ask("/kevlar/status", method="GET")).json()["failovers"][0])


@pytest.mark.io
@pytest.mark.parametrize("first", [counting(stop_after=3), crash], ids=["mid-stream", "before the first token"])
@pytest.mark.parametrize(("cached", "expected", "mark"), [(3, (3, 1), {"recomputed_tokens": 1}), (None, (0, 0), {})])
async def test_generate_stream_reports_counts_in_its_events_and_in_the_status(first, cached, expected, mark):
    second = streaming(generated(4, cached))
    async with worker(first) as a, worker(second) as b, router(a, b, policy="round_robin") as ours:
        response = await ours.ask("/generate", count_to(4))
        *_, last, _ = sse.decode(response.body)
        assert last["meta_info"]["kevlar"] == {"redirects": 1} | mark
        assert await status_counts(ours) == expected


@pytest.mark.io
@pytest.mark.parametrize("path", BODIES)
async def test_request_that_is_not_streamed_reports_counts(path):
    body = json.dumps(BODIES[path]).encode()
    request = {"text": "hi", "prompt": "hi", "messages": [{"role": "user", "content": "hi"}]}
    async with worker(crash) as a, worker(respond_with(200, body)) as b, router(a, b, policy="round_robin") as ours:
        response = await ours.ask(path, request)
        assert await status_counts(ours) == (64, 36)
        assert ours.core.kevlar_status()["failovers"][0]["stall_ms"] is None, "its whole generation is no stall"
        assert response.headers["content-length"] == str(len(response.body))
        if path == "/generate":
            assert response.json()["meta_info"]["kevlar"] == {"redirects": 1, "recomputed_tokens": 36}
        else:
            assert response.body == body
        assert (await ours.ask(path, request)).body == body, "a request that has not migrated is unchanged"


@pytest.mark.io
@pytest.mark.parametrize("headers", [{}, {"x-request-id": "mine.1"}])
async def test_log_events_name_a_request_by_the_id_that_its_client_got(headers, caplog):
    async with worker(counting(3)) as a, worker(counting()) as b, router(a, b, policy="round_robin") as ours:
        with caplog.at_level(logging.INFO, "sglang_kevlar.events"):
            response = await ours.ask("/generate", count_to(4), **headers)
    events = [json.loads(each.message) for each in caplog.records if each.name == "sglang_kevlar.events"]
    assert {event["rid"] for event in events if "rid" in event} == {response.headers["x-request-id"]}


def completed(token: int, **fields: Any) -> dict[str, Any]:
    return {"choices": [{"index": 0, "text": f" {token}", "token_ids": [token], **fields}]}


@pytest.mark.io
@pytest.mark.parametrize(("last_events", "expected"), [([usage(4, 3)], (3, 1)), ([], (0, 0))])
async def test_resumed_completion_asks_for_usage_that_its_client_does_not_get(last_events, expected):
    async with (
        worker(streaming(completed(4, prompt_token_ids=[1, 2, 3]), crashes=True), enable_cache_report=True) as a,
        worker(streaming(completed(5, finish_reason="length"), *last_events), enable_cache_report=True) as b,
        router(a, b, policy="round_robin") as ours,
    ):
        response = await ours.ask(COMPLETIONS, {"prompt": [1, 2, 3], "max_tokens": 2, "stream": True})
        assert response.body.endswith(sse.DONE) and b"usage" not in response.body
        assert b"include_usage" not in a.asked[-1].body and b"include_usage" in b.asked[-1].body
        assert await status_counts(ours) == expected


@pytest.mark.io
async def test_prompt_of_the_routers_own_is_not_counted():
    """Only the usage is missing, whose format the router learns from a request of its own."""
    finished = completed(4, prompt_token_ids=[1, 2, 3], finish_reason="length")
    async with (
        worker(streaming(finished, crashes=True)) as a,
        worker(streaming(usage(2, 1))) as b,
        router(a, b, policy="round_robin") as ours,
    ):
        response = await ours.ask(COMPLETIONS, {"prompt": [1, 2, 3], "stream": True} | WITH_USAGE)
        assert response.body.endswith(sse.DONE) and b.asked
        assert await status_counts(ours) == (0, 0)
