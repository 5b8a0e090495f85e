"""Relay mode at its limits: slow clients, full budgets, many workers and malformed requests."""

from __future__ import annotations

import asyncio
import json
import tracemalloc
from contextlib import AsyncExitStack

import pytest

from kevlar_testing.fakes import served_app
from kevlar_testing.fakes.relay_world import (
    INFO,
    count_to,
    counting,
    eventually,
    respond_json,
    respond_with,
    router,
    token_event,
    tokens_of,
    worker,
)
from kevlar_testing.fakes.scripted_http import CHUNKED, ReceivedRequest, Write, chunk
from sglang_kevlar.core.failure import RefusedError
from sglang_kevlar.http_common.body_limit import BodyBudget, again
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.router.relay import client_response, crash_guards, prompt_estimate
from sglang_kevlar.router.relay.resume import routes, transcript
from sglang_kevlar.router.relay.resume.stream import ResumeSettings
from sglang_kevlar.router.workers import prefill_throttle, worker_channel
from sglang_kevlar.router.workers.discovery.routes import id_of
from sglang_kevlar.router.workers.server_info import facts_of

pytestmark = pytest.mark.gate


async def hang(*_: object) -> None:
    await asyncio.sleep(1000)


@pytest.mark.io
async def test_slow_client_does_not_block_the_resume_of_other_streams(monkeypatch):
    monkeypatch.setattr(prefill_throttle, "MAX_PREFILL_TOKENS", 1)
    monkeypatch.setattr(client_response, "MAX_BACKLOG_BYTES", 200)
    has_crashed = False

    async def script(asked: ReceivedRequest, write: Write) -> None:
        async def write_slowly(data: bytes) -> None:
            await write(data)
            await asyncio.sleep(0.01)

        await (counting() if has_crashed else counting(5, hang))(asked, write_slowly)

    async with worker(script) as server, router(server) as ours:
        slow = ours.begin("/generate", count_to(30) | {"input_ids": [0] * 100}, read=1)  # the longest goes first
        await eventually(lambda: ours.relay.serving()[0].paused)
        other = await ours.begin("/generate", count_to(8)).until(lambda response: len(response.events) == 5)
        server.crash()
        has_crashed = True
        await eventually(lambda: not ours.relay.serving())
        await server.restart()
        assert tokens_of(await other.end()) == [*range(1, 9)]
        (request,) = ours.core.failover.dispatcher.in_flight.values()
        assert request.events < 30, "the slow client still holds its worker back"
        slow.read(100)
        assert tokens_of(await slow.end()) == [*range(1, 31)]


@pytest.mark.io
async def test_prefill_that_never_ends_does_not_block_the_resume_of_other_streams(monkeypatch):
    monkeypatch.setattr(prefill_throttle, "MAX_PREFILL_TOKENS", 1)
    monkeypatch.setattr(worker_channel, "MAX_PREFILL_S", 0.05)
    async with worker(respond_json) as server, router(server) as ours, asyncio.timeout(20):
        (channel,) = ours.relay.serving()
        await channel.admit_migrated("never ends", 100, None)
        await channel.admit_migrated("other", 100, None)
        for rid in ("never ends", "other"):
            channel.prefilled(rid)
        assert channel._throttle._admitted_tokens == 0


@pytest.mark.parametrize("is_incremental", [True, False])
@pytest.mark.io
async def test_drain_does_not_migrate_a_stream_whose_transcript_is_lost(monkeypatch, is_incremental):
    monkeypatch.setattr(transcript, "BLOCK_BYTES", 256)
    info = {"incremental_streaming_output": is_incremental}
    may_finish = asyncio.Event()

    async def finish(write: Write) -> None:
        await may_finish.wait()
        await write(chunk(token_event(51, 50, is_last=True) + b"data: [DONE]\n\n") + b"0\r\n\r\n")

    async with worker(counting(50, finish), **info) as old, worker(counting(), **info) as new, router(old) as ours:
        monkeypatch.setattr(transcript.TranscriptBudget, "total_bytes", 50)
        stream = await ours.begin("/generate", count_to(51)).until(lambda response: len(response.events) == 50)
        await ours.ask("/workers", {"url": new.url})
        await ours.until_serving(2)
        await ours.core.drain_group(0, 0.0)
        await asyncio.sleep(0.05)
        may_finish.set()
        assert tokens_of(await stream.end()) == [*range(1, 52)] and not new.asked


@pytest.mark.io
async def test_a_drain_leaves_a_request_on_the_worker_that_has_its_previous_response():
    may_finish = asyncio.Event()

    async def respond_later(asked: ReceivedRequest, write: Write) -> None:
        await may_finish.wait()
        await respond_json(asked, write)

    async with worker(respond_later) as old, worker(respond_with(404)) as new, router(old) as ours:
        await ours.ask("/workers", {"url": new.url})
        await ours.until_serving(2)
        response = ours.begin("/v1/responses", {"input": "a", "previous_response_id": "r", "stream": True})
        await eventually(lambda: old.asked)
        await ours.core.drain_group(0, 0.0)
        await asyncio.sleep(0.05)
        may_finish.set()
        assert (await response.end()).status == 200


@pytest.mark.io
async def test_a_stored_response_is_found_among_many_workers():
    async with AsyncExitStack() as stack:
        scripts = [*[respond_with(404)] * 7, respond_json]
        workers = [await stack.enter_async_context(worker(script)) for script in scripts]
        async with router(*workers, policy="round_robin", max_redirects=1) as ours:
            assert (await ours.ask("/v1/responses/r", method="GET")).status == 200


async def test_request_body_is_not_duplicated_in_memory():
    receive = again(bytes(1 << 20), hang)
    tracemalloc.start()
    try:
        async with BodyBudget().read(receive) as body:
            assert tracemalloc.get_traced_memory()[0] < 1.5 * len(body)
    finally:
        tracemalloc.stop()


WRONG_VALUES = (None, True, -1, 1 << 70, 0.5, "", "x", [], [None], [-1], [[]], [{}], [1 << 62], {}, {"type": []})
FIELDS = """
    messages prompt text input input_ids system sampling_params n max_tokens min_tokens seed stop tools tool_choice
    response_format stream_options return_token_ids temperature repetition_penalty regex options require_reasoning
    custom_logit_processor chat_template_kwargs logprob_start_len rid
"""


@pytest.mark.parametrize("path", ["/generate", "/v1/completions", "/v1/chat/completions", "/v1/responses", "/api/chat"])
def test_field_of_a_wrong_type_raises_no_exception_in_the_router(path):
    facts, settings = facts_of(INFO), ResumeSettings(transcript.TranscriptBudget(1), exact_only=True)
    for value in WRONG_VALUES:
        changes = [{name: value} for name in FIELDS.split()]
        for change in (*changes, *({"sampling_params": each} for each in changes)):
            request = {"stream": True, "prompt": "a", "text": "a"} | change
            if crash_guards.problem(request, None) is None:
                crash_guards.repair(request)
                prompt_estimate.estimate(request)
                routes.is_reliable(path, request, facts, settings)
                stream = routes.open_stream(path, json.dumps(request).encode(), request, facts, settings)
                assert json.loads(stream.first_body).keys() >= request.keys(), request


@pytest.mark.parametrize("stream", ["false", "0", "Off"])
@pytest.mark.io
async def test_completion_with_stream_false_as_a_string_reaches_the_worker_unchanged(stream):
    async with worker(respond_json) as server, router(server) as ours:
        request = {"prompt": "a", "stream": stream}
        await ours.ask("/v1/completions", request)
        assert json.loads(server.asked[0].body) == request


async def test_body_truncated_by_a_client_disconnect_is_refused():
    messages = [{"type": "http.request", "body": b"half", "more_body": True}, {"type": "http.disconnect"}]

    async def receive() -> dict:
        return messages.pop(0)

    with pytest.raises(RefusedError, match="disconnected"):
        async with BodyBudget().read(receive):
            pass


@pytest.mark.io
async def test_requests_wait_for_a_new_worker_after_all_were_removed():
    async with worker(respond_json) as old, worker(respond_json) as new, router(old) as ours:
        await ours.ask(f"/workers/{id_of(old.url)}", method="DELETE")
        await eventually(lambda: not ours.workers)
        waiting = ours.begin("/generate", {"text": "a"})
        await eventually(lambda: len(ours.core.failover.dispatcher.waiting) or waiting.status)
        assert (await ours.ask("/server_info", method="GET")).status == 503
        await ours.ask("/workers", {"url": new.url})
        assert (await waiting.end()).status == 200


@pytest.mark.parametrize("discovers", [False, True])
async def test_a_request_that_finds_no_worker_is_counted_as_refused(monkeypatch, discovers):
    kinds = []
    monkeypatch.setattr(NoMetrics, "refused", lambda _, kind: kinds.append(kind))
    async with router(service_discovery=discovers, hold_timeout=5.0) as ours:
        assert (await ours.ask("/health_generate", method="GET")).status == 503
        refused = await ours.ask("/generate", {"text": "a"})
        assert refused.status == 503 and ("waited 5 s" in refused.message) is discovers and kinds == ["no_group"]


@pytest.mark.io
async def test_a_client_that_never_reads_loses_its_slot_at_the_timeout():
    async def flood(asked: ReceivedRequest, write: Write) -> None:
        if asked.path != "/flood":
            return await respond_json(asked, write)
        await write(CHUNKED)
        while True:
            await write(chunk(bytes(1 << 20)))

    limits = {"max_concurrent_requests": 1, "request_timeout_secs": 0.5, "queue_timeout_secs": 10.0}
    async with worker(flood) as server, router(server, **limits) as ours, served_app.serving(ours.app) as port:
        _, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"POST /flood HTTP/1.1\r\nHost: router\r\n\r\n")
        await eventually(lambda: server.asked)
        queued = await ours.ask("/generate", {"text": "a"})
        writer.transport.abort()
    assert queued.status == 200
