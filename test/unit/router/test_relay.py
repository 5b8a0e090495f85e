"""Relay mode, in a router without SGLang: responses come back unchanged, and survive the loss of their worker."""

from __future__ import annotations

import asyncio
import gc
import json
import weakref

import pytest

from kevlar_testing.fakes.relay_world import (
    MODE,
    ODD_JSON,
    REASON,
    UNPROTECTED,
    CrashError,
    count_to,
    counting,
    crash,
    error_of,
    eventually,
    respond_json,
    respond_with,
    router,
    token_event,
    tokens_of,
    worker,
)
from kevlar_testing.fakes.scripted_http import CHUNKED, HANG_TIMEOUT_S, ReceivedRequest, Write, chunk, dead_url, head
from sglang_kevlar.core import faults
from sglang_kevlar.http_common.probe_paths import FRONTEND_READY
from sglang_kevlar.router.relay import (
    attempt,
    client_response,
    prompt_estimate,
    route_table,
)
from sglang_kevlar.router.relay.resume import transcript
from sglang_kevlar.router.relay.standalone.flags import HttpArgs
from sglang_kevlar.router.workers import worker_channel

pytestmark = pytest.mark.gate

#: events in a form that our frontend never writes
EVENTS = [b'data: {"new":   "shape"}\n\n', b"data: \xc3", b"\xa9\n\n", b"data: [DONE]\n\n"]
MESSAGES = [{"role": "user", "content": "hi"}]
REQUESTS = {"/v1/completions": {"prompt": "hi"}, "/v1/chat/completions": {"messages": MESSAGES}}
#: the first worker gets the first request
IN_ORDER = {"policy": "round_robin"}


async def stream(asked: ReceivedRequest, write: Write) -> None:
    await write(CHUNKED)
    for event in EVENTS:
        await write(chunk(event))
        await asyncio.sleep(0.01)
    await write(b"0\r\n\r\n")


async def drop_connection(asked: ReceivedRequest, write: Write) -> None:
    raise ConnectionResetError


async def hang(*_: object) -> None:
    await asyncio.sleep(1000)


# ---- while nothing fails


@pytest.mark.io
async def test_response_is_relayed_byte_for_byte():
    async with worker(respond_json) as server, router(server) as ours:
        response = await ours.ask("/v1/chat/completions?a=%2F", {"model": "m", "messages": MESSAGES}, accept="x")
        assert response.body == ODD_JSON and response.headers["x-own"] == "1"
        assert "access-control-allow-origin" not in response.headers, "our own middleware says that"
        assert response.headers["content-length"] == str(len(response.body))
        assert (response.headers[MODE], response.headers[REASON]) == ("relay", "standalone")
        asked = server.asked[0]
        assert asked.path == "/v1/chat/completions?a=%2F" and json.loads(asked.body)["messages"] == MESSAGES
        assert asked.headers["accept"] == "x" and "user-agent" not in asked.headers
    async with worker(stream) as streams, router(streams) as ours:
        response = await ours.ask("/generate", {"text": "a", "stream": True})
        assert response.body == b"".join(EVENTS) and response.headers["content-type"].startswith("text/event")
        assert len(response.sent) > 3, "the events came in one piece"
        assert UNPROTECTED not in response.headers
        status = (await ours.ask("/kevlar/status", method="GET")).json()
        assert status["mode"]["default"] == "relay" and status["mode"]["requests"] == {"token": 0, "relay": 1}
        assert status["unprotected"]["requests"] == 0


@pytest.mark.io
async def test_health_probes_are_served_by_the_router():
    for path in (FRONTEND_READY, "/ready"):
        assert route_table.kind_of(None, path, only_routes=True) is route_table.RouteKind.OWN
    alive, ready = ("/health", "/healthz", "/liveness"), ("/ready", "/readyz", "/readiness")
    keys = HttpArgs(api_key="k")
    async with worker(respond_json) as server, router(server, http=keys) as ours:
        assert {(await ours.ask(path, method="GET")).status for path in (*alive, *ready)} == {200}
        assert not server.asked
    async with router(dead_url(), http=keys) as ours:
        assert {(await ours.ask(path, method="GET")).status for path in alive} == {200}
        assert {(await ours.ask(path, method="GET")).status for path in ready} == {503}


@pytest.mark.io
async def test_unknown_routes_are_relayed():
    async with worker(respond_json) as server, router(server) as ours:
        assert (await ours.ask("/v2/thoughts", {"a": 1})).headers[UNPROTECTED] == "route"
        assert UNPROTECTED not in (await ours.ask("/v2/thoughts", method="GET")).headers, "it can be sent again"
        assert MODE not in (await ours.ask("/server_info", method="GET")).headers
        assert (await ours.ask("/v1/models", method="HEAD")).status == 200
        assert [asked.method for asked in server.asked] == ["POST", "GET", "GET", "HEAD"]


@pytest.mark.io
async def test_client_disconnect_reaches_the_worker():
    async with worker(counting(3, hang)) as server, router(server) as ours:
        exchange = ours.begin("/generate", count_to(9))
        await exchange.until(lambda response: len(response.events) == 3)
        await exchange.leave()
        await asyncio.wait_for(server.left.wait(), 20)
        assert ours.relay.load(ours.workers[0]) == 0 and not len(ours.core.failover.journal)


@pytest.mark.io
async def test_slow_client_causes_backpressure_on_its_worker_and_loses_no_event():
    written, event = 0, b"data: " + b"x" * 65536 + b"\n\n"

    async def flood(asked: ReceivedRequest, write: Write) -> None:
        nonlocal written
        await write(CHUNKED)
        for _ in range(1000):
            await write(chunk(event))
            written += 1
        await write(chunk(b"data: [DONE]\n\n") + b"0\r\n\r\n")

    async with worker(flood) as server, router(server, hang_timeout=HANG_TIMEOUT_S) as ours:
        exchange = ours.begin("/v1/chat/completions", {"messages": MESSAGES, "stream": True}, read=1)
        (channel,) = ours.relay.serving()
        await eventually(lambda: channel.paused)
        await asyncio.sleep(HANG_TIMEOUT_S + 2.5)  # and two polls of the hang detector
        (request,) = ours.core.failover.dispatcher.in_flight.values()
        assert written < 500 and request.response._backlog_bytes < 20 * client_response.MAX_BACKLOG_BYTES
        assert ours.workers[0].shown == "ready"
        exchange.read(10_000)
        assert (await exchange.end()).body == event * 1000 + b"data: [DONE]\n\n"


@pytest.mark.io
async def test_a_finished_request_is_freed_without_the_garbage_collector():
    async def main() -> None:
        async with worker(counting()) as server, router(server) as ours:
            exchange = ours.begin("/generate", count_to(3))
            while not ours.core.failover.dispatcher.in_flight:
                await asyncio.sleep(0)
            requests = [weakref.ref(request) for request in ours.core.failover.dispatcher.in_flight.values()]
            await exchange.end()
            await eventually(lambda: not any(request() for request in requests))

    gc.disable()
    try:
        await main()
    finally:
        gc.enable()


# ---- a worker is lost


@pytest.mark.io
async def test_crash_before_the_first_byte_is_retried_on_another_worker():
    async def crash_behind_headers(asked: ReceivedRequest, write: Write) -> None:
        await write(CHUNKED)
        raise CrashError

    async def crash_within_the_body(asked: ReceivedRequest, write: Write) -> None:
        await write(head(1000) + b'{"text": "a')
        await asyncio.sleep(0.05)
        raise CrashError

    for script in (crash, drop_connection, crash_behind_headers, crash_within_the_body):
        async with worker(script) as bad, worker(respond_json) as good, router(dead_url(), bad, good) as ours:
            responses = [await ours.ask("/generate", {"text": "a"}) for _ in range(4)]
            assert [(response.status, response.body) for response in responses] == [(200, ODD_JSON)] * 4
            assert bad.asked


async def half_an_event(write: Write) -> None:
    await write(chunk(token_event(99, 99)[:40]))
    await asyncio.sleep(0.02)
    raise CrashError


@pytest.mark.io
async def test_a_stall_includes_the_silence_before_the_worker_exits():
    silence_s = 0.5

    async def exit_late(write: Write) -> None:
        await eventually(lambda: len(tokens_of(response)) == 3)
        await asyncio.sleep(silence_s)
        raise CrashError

    async with worker(counting(3, exit_late)) as a, worker(counting()) as b, router(a, b, **IN_ORDER) as ours:
        response = ours.begin("/generate", count_to(5))
        assert tokens_of(await response.end()) == [1, 2, 3, 4, 5]
        (failover,) = ours.core.kevlar_status()["failovers"]
        assert failover["stall_ms"]["max"] >= silence_s * 1e3


async def end_early(write: Write) -> None:
    await write(b"0\r\n\r\n")


@pytest.mark.parametrize("then", [None, half_an_event, end_early], ids=["crash", "mid-event", "proxy-ends-cleanly"])
@pytest.mark.io
async def test_a_stream_resumes_after_each_of_two_failures(then):
    async with worker(counting(3, then)) as a, worker(counting(4, then)) as b, worker(counting(6, then)) as c:
        async with router(a, b, c, **IN_ORDER) as ours:
            response = await ours.ask("/generate", count_to(12))
            assert tokens_of(response) == [*range(1, 13)] and response.body.endswith(b"data: [DONE]\n\n")
            failovers = ours.core.kevlar_status()["failovers"]
            assert [each["redirected"] for each in failovers] == ([] if then is end_early else [1, 1])
            mark = json.loads(response.events[-2][6:])["meta_info"].get("kevlar")
            assert mark == (None if then is end_early else {"redirects": 2})
            assert all(each["stall_ms"] and not each["pending"] for each in failovers)
            assert ours.relay.settings.budget.used_bytes == 0


@pytest.mark.io
async def test_a_stream_that_was_requested_by_put_resumes():
    async with worker(counting(3)) as a, worker(counting()) as b, router(a, b, **IN_ORDER) as ours:
        assert tokens_of(await ours.ask("/generate", count_to(6), "PUT")) == [*range(1, 7)]


@pytest.mark.io
async def test_a_stream_waits_for_its_only_worker_to_restart():
    async with worker(counting(5)) as server, router(server) as ours:
        exchange = ours.begin("/generate", count_to(8))
        await eventually(lambda: len(ours.core.failover.dispatcher.waiting))
        await server.restart()
        assert tokens_of(await exchange.end()) == [*range(1, 9)]


@pytest.mark.io
async def test_a_stream_is_not_resumed_by_a_worker_with_another_model():
    async with worker(counting(2)) as old, worker(counting(), model_path="other") as new, router(old) as ours:
        exchange = ours.begin("/generate", count_to(8))
        await eventually(lambda: len(ours.core.failover.dispatcher.waiting))
        assert (await ours.ask("/workers", {"url": new.url})).status == 202
        assert "another model" in error_of(await exchange.end())["message"] and tokens_of(exchange) == [1, 2]


@pytest.mark.io
async def test_poison_request_does_not_crash_every_worker():
    async def crash_soon(asked: ReceivedRequest, write: Write) -> None:
        await asyncio.sleep(0.02)
        raise CrashError

    async with worker(crash_soon) as a, worker(crash_soon) as b, worker(crash_soon) as c:
        async with router(a, b, c, poison_deaths=2) as ours:
            response = await ours.ask("/generate", {"text": "a"})
            assert response.status == 500 and "one after the other" in response.message
            assert len(a.asked) + len(b.asked) + len(c.asked) == 2
    async with worker(drop_connection) as a, worker(drop_connection) as b:
        async with router(a, b) as ours:
            response = await ours.ask("/v2/orders", {"text": "a"})
            assert response.status == 502 and "not sent twice" in response.message
            assert response.headers["x-should-retry"] == "false" and len(a.asked) + len(b.asked) == 1
        async with router(a, b, max_redirects=0) as ours:  # no request may be retried
            response = await ours.ask("/generate", {"text": "a"})
            assert response.status == 502 and len(a.asked) + len(b.asked) == 2


@pytest.mark.io
async def test_truncated_response_does_not_look_complete(monkeypatch):
    async def cut(asked: ReceivedRequest, write: Write) -> None:
        if b'"stream": true' not in asked.body:
            await write(head(1000) + b'{"text": "a')
        else:
            await write(CHUNKED + chunk(b'data: {"a": 1}\n\n') + chunk(b'data: {"b"'))
        await asyncio.sleep(0.05)
        raise ConnectionResetError

    async with worker(cut) as server, router(server) as ours:
        response = await ours.ask("/v1/audio/transcriptions", {"stream": True})
        assert response.body.startswith(b'data: {"a": 1}\n\ndata: {"b"\n\ndata: {"error"')
        assert "cannot resume" in error_of(response)["message"] and response.headers[UNPROTECTED] == "route"
        response = await ours.ask("/generate", {"text": "a", "stream": True})
        assert response.body.startswith(b'data: {"a": 1}\n\ndata: {"error"') and error_of(response)["retryable"]
        monkeypatch.setattr(attempt, "MAX_BUFFERED_BYTES", 5)
        response = await ours.ask("/generate", {"text": "a"})
        assert response.body == b'{"text": "a' and not response.complete


@pytest.mark.io
async def test_stream_that_exceeds_the_transcript_budget_continues_but_cannot_resume(monkeypatch):
    monkeypatch.setattr(transcript, "BLOCK_BYTES", 256)
    async with worker(counting(50)) as a, worker(counting()) as b, router(a, b, **IN_ORDER) as ours:
        monkeypatch.setattr(transcript.TranscriptBudget, "total_bytes", 300)
        cut, whole = [await ours.ask("/generate", count_to(60)) for _ in range(2)]
        assert tokens_of(cut) == [*range(1, 51)] and "--relay-memory" in error_of(cut)["message"]
        assert tokens_of(whole) == [*range(1, 61)] and ours.relay.settings.budget.used_bytes == 0


@pytest.mark.io
async def test_resume_retries_a_full_worker_until_the_busy_timeout(monkeypatch):
    monkeypatch.setattr(worker_channel, "QUEUE_FULL_INTERVAL_S", 0.01)
    for refusals, timeout_s in ((3, 60), (10**9, 0.1)):
        monkeypatch.setattr(faults, "STREAM_QUEUE_FULL_TIMEOUT_S", timeout_s)

        async def busy(asked: ReceivedRequest, write: Write, refusals: int = refusals) -> None:
            is_full = asked.path == "/generate" and sum(each.path == "/generate" for each in b.asked) <= refusals
            await (respond_with(503) if is_full else counting())(asked, write)

        async with worker(counting(2)) as a, worker(busy) as b, router(a, b, **IN_ORDER) as ours:
            response = await ours.ask("/generate", count_to(5))
            if refusals == 3:
                assert tokens_of(response) == [1, 2, 3, 4, 5]
            else:
                assert "full" in error_of(response)["message"]


@pytest.mark.io
async def test_loads_report_held_requests_while_no_worker_is_reachable():
    async with router(dead_url(), hold_timeout=60.0) as ours:
        ours.begin("/generate", {"text": "a"})
        await eventually(lambda: ours.relay.held)
        assert (await ours.ask("/v1/loads", method="GET")).json()["loads"][0]["num_waiting_reqs"] == 1


@pytest.mark.io
async def test_requests_wait_while_no_worker_is_reachable():
    async with router(dead_url(), hold_timeout=0.01) as ours:
        response = await ours.ask("/generate", {"text": "a"})
        assert response.status == 503 and "retry-after" in response.headers
    async with router() as ours:
        assert "POST /workers" in (await ours.ask("/generate", {"text": "a"})).message
    async with worker(respond_json) as server, router(server, hold_timeout=60.0) as ours:
        server.crash()
        await eventually(lambda: not ours.relay.serving())
        exchange = ours.begin("/generate", {"text": "a"})
        assert (await ours.ask("/server_info", method="GET")).status == 503  # at once
        await server.restart()
        assert (await exchange.end()).status == 200


@pytest.mark.io
async def test_held_requests_are_not_sent_until_the_worker_serves():
    async with worker(respond_json) as server, router(server, hold_timeout=60.0) as ours:
        ours.core.registry.withhold(ours.workers[0], "its pod is not ready")
        exchange = ours.begin("/generate", {"text": "a"})
        await eventually(lambda: len(ours.core.failover.dispatcher.waiting))
        assert not server.asked
        ours.core.registry.withhold(ours.workers[0], "")
        assert (await exchange.end()).status == 200


@pytest.mark.io
async def test_requests_on_a_hung_worker_resume_once_the_worker_is_declared_lost():
    async def good_script(asked: ReceivedRequest, write: Write) -> None:
        await (respond_json if asked.path == "/encode" else counting())(asked, write)

    async def bad_script(asked: ReceivedRequest, write: Write) -> None:
        await (hang if asked.path == "/encode" else counting(2, hang))(asked, write)

    async with worker(bad_script) as bad, worker(good_script) as good, router(bad, good) as ours:
        await ours.core.drain_group(1, 1000)  # so that both requests go to the first worker
        streamed, other = ours.begin("/generate", count_to(5)), ours.begin("/encode", {"text": "a"})
        await streamed.until(lambda response: len(response.events) == 2)
        await eventually(lambda: len(bad.asked) == 2)
        await ours.core.undrain_group(1)
        await ours.core.restart_group(0)
        assert (await other.end()).body == ODD_JSON and tokens_of(await streamed.end()) == [1, 2, 3, 4, 5]


@pytest.mark.io
async def test_without_a_load_report_a_silent_stream_resumes_but_a_long_unstreamed_request_stays():
    flags = {"hang_timeout": 0.5, "hang_per_ktoken": 0.0, **IN_ORDER}
    patient = flags | {"hang_timeout": HANG_TIMEOUT_S}
    async with worker(counting(2, hang)) as a, worker(counting()) as b, router(a, b, **patient) as ours:
        assert tokens_of(await ours.ask("/generate", count_to(5))) == [1, 2, 3, 4, 5]
        assert not ours.core.kevlar_status()["failovers"], "the worker passes its health check"

    async def slow(asked: ReceivedRequest, write: Write) -> None:
        await asyncio.sleep(3.5)
        await respond_json(asked, write)

    async with worker(slow) as server, router(server, **flags) as ours:
        with_tools = {"input": "a", "tools": [{}], "stream": True}
        exchanges = ours.begin("/generate", {"text": "a"}), ours.begin("/v1/responses", with_tools)
        assert [(await exchange.end()).body for exchange in exchanges] == [ODD_JSON] * 2
        assert len(server.asked) == 2 and not ours.core.kevlar_status()["failovers"]


@pytest.mark.io
async def test_responses_that_need_no_scheduler_do_not_hide_a_hang():
    async def script(asked: ReceivedRequest, write: Write) -> None:
        if asked.path != "/v1/responses":
            return await respond_json(asked, write)
        await write(CHUNKED + chunk(b'event: response.created\ndata: {"type": "response.created"}\n\n'))
        await hang()

    async with worker(script) as server, router(server) as ours:
        (channel,) = ours.relay.serving()
        await ours.ask("/v1/tokenize", {"prompt": "a"})
        await ours.ask("/v1/models", method="GET")
        opened = await ours.begin("/v1/responses", {"input": "a", "stream": True}).until(lambda each: each.events)
        assert channel.tokens == 0
        await opened.leave()


@pytest.mark.io
async def test_removed_worker_migrates_exactly_resumable_streams_and_finishes_the_others():
    finish = asyncio.Event()

    async def script(asked: ReceivedRequest, write: Write) -> None:
        if asked.path == "/generate":
            return await counting(2, hang)(asked, write)
        await write(CHUNKED + chunk(b"data: 1\n\n"))
        await finish.wait()
        await write(chunk(b"data: [DONE]\n\n") + b"0\r\n\r\n")

    async with worker(script) as old, worker(counting()) as new, router(old) as ours:
        exact, other = ours.begin("/generate", count_to(5)), ours.begin("/v2/new", {"stream": True})
        await exact.until(lambda response: len(response.events) == 2)
        await other.until(lambda response: response.events)
        await ours.ask("/workers", {"url": new.url})
        await ours.until_serving(2)
        old_id = (await ours.ask("/workers", method="GET")).json()["workers"][0]["id"]
        await ours.ask(f"/workers/{old_id}", method="DELETE")
        assert tokens_of(await exact.end()) == [1, 2, 3, 4, 5] and 0 in ours.workers
        finish.set()
        assert (await other.end()).body.endswith(b"[DONE]\n\n")
        await eventually(lambda: 0 not in ours.workers)


@pytest.mark.parametrize(
    "event",
    [
        b'data: {"error": {"message": "The request queue is full.", "code": 503}}\n\n',
        b'data: {"meta_info": {"finish_reason": {"type": "abort", "status_code": 503, "message": "full"}}}\n\n',
    ],
)
@pytest.mark.io
async def test_stream_refused_by_a_full_worker_is_retried_on_another_worker(event):
    async def full(asked: ReceivedRequest, write: Write) -> None:
        await write(CHUNKED + chunk(event) + chunk(b"data: [DONE]\n\n") + b"0\r\n\r\n")

    async with worker(full) as a, worker(counting()) as b:
        async with router(a, b, **IN_ORDER) as ours:
            assert tokens_of(await ours.ask("/generate", count_to(2))) == [1, 2] and a.asked
        async with router(a) as ours:
            assert (await ours.ask("/generate", count_to(2))).body.startswith(event), "the worker's own refusal"


# ---- routing, keys and limits


@pytest.mark.io
async def test_workers_get_their_own_key_and_clients_cannot_choose_the_host():
    shared = HttpArgs(api_key="shared")
    async with worker(respond_json) as server:
        async with router(server) as ours:
            await ours.ask("/generate", {}, authorization="Bearer mine")
        async with router(server, http=shared) as ours:
            assert (await ours.ask("/generate", {}, authorization="Bearer mine")).status == 401
            await ours.ask("/generate", {}, authorization="Bearer shared")
        async with router(server, http=shared, worker_api_key="theirs") as ours:
            paths = ("/generate", "@127.0.0.1:9/x", "//127.0.0.1:9/x", "/\\127.0.0.1:9")
            responses = [await ours.ask(path, {}, host="127.0.0.1:9", authorization="Bearer shared") for path in paths]
            assert [response.status for response in responses] == [200, 400, 400, 400]
        keys = [asked.headers["authorization"] for asked in server.asked[:3]]
        assert keys == ["Bearer mine", "Bearer shared", "Bearer theirs"]
        assert {asked.headers["host"] for asked in server.asked} == {server.url.removeprefix("http://")}
        assert all(asked.path.startswith("/") for asked in server.asked)


@pytest.mark.io
async def test_single_worker_update_is_refused_and_flush_is_broadcast():
    async with worker(respond_json) as one, worker(respond_json) as other:
        async with router(one, other) as ours:
            response = await ours.ask("/update_weights_from_disk", {"model_path": "m"})
            assert response.status == 400 and one.url in response.message and other.url in response.message
            assert (await ours.ask("/load_lora_adapter_from_tensors", {})).status == 400 and not one.asked
            assert (await ours.ask("/flush_cache")).status == 200
            assert [asked.path for asked in one.asked + other.asked] == ["/flush_cache"] * 2
            loads = (await ours.ask("/get_loads", method="GET")).json()
            assert loads == {"workers": [{"worker": one.url, "load": 0}, {"worker": other.url, "load": 0}]}
        async with router(one, dead := dead_url()) as ours:
            response = await ours.ask("/flush_cache")
            assert response.status == 500 and dead in response.body.decode()


@pytest.mark.io
async def test_abort_spares_requests_of_other_routers():
    async def script(asked: ReceivedRequest, write: Write) -> None:
        await (hang if asked.path == "/generate" else respond_json)(asked, write)

    async with worker(script) as server, router(server) as ours:
        exchange = ours.begin("/generate", {"rid": "a"})
        await eventually(lambda: server.asked)
        refused = await ours.ask("/abort_request", {"rid": "", "abort_all": True})
        assert refused.status == 400 and server.url in refused.message
        assert (await ours.ask("/abort_request", {"rid": "a"})).status == 200
        assert [json.loads(asked.body)["rid"] for asked in server.asked] == ["a", "a"]
        await exchange.leave()


@pytest.mark.parametrize("header", ["x-smg-routing-key", "x-session-id", "x-claude-code-session-id", "session-id"])
@pytest.mark.io
async def test_requests_with_the_same_routing_key_go_to_the_same_worker(header):
    async with worker(respond_json) as one, worker(respond_json) as other:
        async with router(one, other, policy="manual") as ours:
            for key in [*map(str, range(40))] * 2:
                await ours.ask("/generate", {"text": "a"}, **{header: key})
        first, second = ({asked.headers[header] for asked in each.asked} for each in (one, other))
        assert first and second and not first & second


@pytest.mark.io
async def test_chats_with_one_long_prefix_go_to_one_worker():
    async with worker(hang) as one, worker(hang) as other, router(one, other) as ours:
        exchanges = []
        for number in range(8):
            system = {"role": "system", "content": [{"type": "text", "text": "ab"[number % 2] * 2000}]}
            exchanges.append(ours.begin("/v1/chat/completions", {"messages": [system, {"content": str(number)}]}))
            await eventually(lambda: len(one.asked) + len(other.asked) == len(exchanges))
        assert [{b"aaaa" in asked.body for asked in each.asked} for each in (one, other)] == [{True}, {False}]
        await asyncio.gather(*(exchange.leave() for exchange in exchanges))


@pytest.mark.io
async def test_dp_aware_routing_sets_routed_dp_rank_unless_the_client_did():
    async with worker(respond_json, dp_size=2) as server, router(server, dp_aware=True) as ours:
        for body in ({"text": "a"}, {"text": "a", "routed_dp_rank": 7}):
            await ours.ask("/generate", body)
        chosen, given = (json.loads(asked.body)["routed_dp_rank"] for asked in server.asked)
        assert chosen in (0, 1) and given == 7


@pytest.mark.io
async def test_concurrency_limit_and_timeout_apply():
    limits = {"max_concurrent_requests": 1, "queue_size": 0, "request_timeout_secs": 1.0}
    async with worker(counting(2, hang)) as server, router(server, **limits) as ours:
        exchange = await ours.begin("/generate", count_to(5)).until(lambda response: response.events)
        assert (await ours.ask("/generate", count_to(5))).status == 429
        assert error_of(await exchange.end())["code"] == 504
        await asyncio.wait_for(server.left.wait(), 20)


@pytest.mark.parametrize(
    "request_",
    [
        {"messages": 5, "max_tokens": "many"},
        {"input_ids": [1, "a"], "sampling_params": [None]},
        {"input_ids": [1 << 80]},
        {"prompt": [[1], [2]]},
        {"text": "\ud800"},
    ],
)
def test_unusual_request_bodies_get_a_small_prompt_estimate(request_):
    assert 0 < prompt_estimate.estimate(request_).tokens < 10


@pytest.mark.io
async def test_oversized_body_is_refused():
    async with worker(respond_json) as server:
        async with router(server, max_payload_size=1000) as ours:
            assert (await ours.ask("/generate", {"text": "a" * 900})).status == 200
            assert (await ours.ask("/generate", {"text": "a" * 1100})).status == 413


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/generate", {"text": ""}),
        ("/generate", {"text": ["a", ""]}),
        ("/generate", {"input_ids": [[1], [-1]]}),
        ("/generate", {"text": "a", "logprob_start_len": -2}),
        ("/generate", {"text": "a", "sampling_params": [{"regex": 5}]}),
        ("/v1/completions", {"prompt": [1, 1 << 40]}),
        ("/v1/completions", {"prompt": ["a", ""]}),
        ("/v1/completions", {"prompt": "a", "min_tokens": 2, "stop_token_ids": [-5]}),
    ],
)
@pytest.mark.io
async def test_request_that_would_crash_a_worker_is_not_relayed(path, body):
    async with worker(respond_json) as server, router(server) as ours:
        assert (await ours.ask(path, body)).status == 400 and not server.asked
        assert (await ours.ask("/generate", {"text": "", "image_data": "a"})).status == 200
        assert (await ours.ask("/v1/completions", {"prompt": ""})).body == ODD_JSON, "the worker refuses it"


@pytest.mark.parametrize(
    ("status", "path", "method"),
    [
        (502, "/generate", "POST"),
        (504, "/generate", "POST"),
        (503, "/generate", "POST"),
        (404, "/v1/responses/r", "GET"),
    ],
)
@pytest.mark.io
async def test_worker_specific_refusal_is_retried_on_another_worker(status, path, method):
    """A proxy's worker has crashed, a queue is full, or another worker has the stored response."""
    async with worker(respond_with(status)) as bad, worker(respond_json) as good:
        async with router(bad, good) as ours:
            responses = [await ours.ask(path, {"text": "a"}, method) for _ in range(4)]
            assert [response.status for response in responses] == [200] * 4 and bad.asked


@pytest.mark.parametrize("path", ["/checkpoint/prepare", "/plugin_weight_update", "/unified-cache/external-linker"])
@pytest.mark.io
async def test_admin_routes_of_later_releases_are_refused_instead_of_relayed(path):
    async with worker(respond_json) as server, router(server) as ours:
        assert (await ours.ask(path, {})).status == 400 and not server.asked


@pytest.mark.parametrize(
    ("path", "grammar", "status"),
    [
        ("/v1/completions", {"json_schema": "{}"}, 200),
        ("/v1/chat/completions", {"response_format": {"type": "json_object"}}, 200),
        ("/v1/chat/completions", {"tools": [{}], "tool_choice": "required"}, 200),
        ("/v1/completions", {"regex": "a"}, 400),
        ("/v1/completions", {"ebnf": 'root ::= "a"'}, 400),
    ],
)
@pytest.mark.io
async def test_min_tokens_with_a_grammar_is_dropped_or_refused(path, grammar, status):
    async with worker(respond_json) as server, router(server) as ours:
        body = REQUESTS[path] | grammar
        assert (await ours.ask(path, body | {"min_tokens": 9})).status == status
        assert [json.loads(asked.body) for asked in server.asked] == ([body] if status == 200 else [])
        await ours.ask(path, REQUESTS[path] | {"min_tokens": 9})
        assert json.loads(server.asked[-1].body)["min_tokens"] == 9


@pytest.mark.io
async def test_the_marks_of_the_worker_that_resumes_a_stream_join_its_counts():
    async def marks_its_response(asked: ReceivedRequest, write: Write) -> None:
        # The same length, so that the chunks stay valid.
        plain, marked = b'"id": "r", "finish_reason": null, ', b'"kevlar":{"corruption":"why"},    '
        await counting()(asked, lambda data: write(data.replace(plain, marked)))

    async with worker(counting(3)) as a, worker(marks_its_response) as b, router(a, b, **IN_ORDER) as ours:
        response = await ours.ask("/generate", count_to(8))
        assert json.loads(response.events[-2][6:])["meta_info"]["kevlar"] == {"redirects": 1, "corruption": "why"}
