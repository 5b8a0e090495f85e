"""Resumable streams on a small test endpoint: runs, readers, keys, event ids and failures."""

from __future__ import annotations

from typing import Any

import pytest
from fastapi import Request
from fastapi.responses import StreamingResponse

from kevlar_testing.fakes.resumable_world import KEY, World, events, play, until
from sglang_cpu import torchvision_shim
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.server.outcome import outcome_of
from sglang_kevlar.upstream.adapter import http_api


def test_request_without_the_header_is_not_retained() -> None:
    async def test(world: World) -> None:
        world.put("a", "b", None)
        response = await world.post(headers={}).end()
        assert b"id:" not in response.body and "x-kevlar-request-id" not in response.headers
        assert len(world.runs.requests) == 0
        cut = await world.post(headers={}).leave()
        assert not cut.complete
        await until(lambda: world.aborted == 1)

    play(test)


def test_event_ids_count_tokens_and_events_per_token() -> None:
    async def test(world: World) -> None:
        world.put("a", "b", "c", None)
        response = await world.post().end()
        assert response.rid == "r" and response.status == 200
        assert response.ids == ["r:1.0", "r:1.1", "r:2.0", "r:3.0", "r:3.1", "r:3.2"]
        assert response.events[-1] == b"id: r:3.2\ndata: [DONE]\n\n"

    play(test)


def test_concurrent_duplicates_run_once() -> None:
    async def test(world: World) -> None:
        exchanges = [world.post() for _ in range(5)]
        world.put("a", "b", None)
        answers = [await exchange.end() for exchange in exchanges]
        assert world.started == 1
        assert len({answer.body for answer in answers}) == 1 and answers[0].events
        assert (await world.post().end()).body == answers[0].body

    play(test)


def test_repeated_non_streaming_request_gets_the_same_response() -> None:
    async def test(world: World) -> None:
        first = world.post(b'{"stream": false}')
        await until(lambda: world.started == 1)
        await first.leave()
        second, third = world.post(b'{"stream": false}'), world.post(b'{"stream": false}')
        world.put("x")
        await second.end()
        await third.end()
        assert second.json() == {"text": "x"} and second.headers["x-own"] == "1"
        assert (second.status, second.headers, second.body) == (third.status, third.headers, third.body)
        assert world.started == 1
        later = await world.post(b'{"stream": false}', {**KEY, "Last-Event-ID": f"{second.rid}:0.0"}).end()
        assert later.status == 400 and "no events" in later.message

    play(test)


def test_json_lines_have_no_ids_and_are_resent_from_the_start() -> None:
    async def test(world: World) -> None:
        body = b'{"type": "application/x-ndjson"}'
        first = world.post(body)
        world.put("a")
        await first.until(lambda e: e.body)
        await first.leave()
        world.put(None)
        second = await world.post(body).end()
        assert second.body.startswith(first.body) and b"id:" not in second.body

    play(test)


def test_a_key_belongs_to_one_request() -> None:
    async def test(world: World) -> None:
        world.put("a", None)
        await world.post().end()
        other = await world.post(b'{"x": 1}').end()
        assert other.status == 422 and "another request" in other.message
        wrong = await world.post(headers={**KEY, "X-Kevlar-Request-Id": "other"}).end()
        assert wrong.status == 409 and "another stream" in wrong.message
        assert world.started == 1

    play(test)


@pytest.mark.parametrize("key", ["", " ", '""', "a\tb", "\u00e4", "x" * 256, '"' + "x" * 256 + '"'])
def test_malformed_key_is_rejected(key: str) -> None:
    async def test(world: World) -> None:
        response = await world.post(headers={"Idempotency-Key": key}).end()
        assert response.status == 400 and "Idempotency-Key" in response.message
        assert world.started == 0

    play(test)


@pytest.mark.parametrize(
    ("forms", "runs"),
    [
        (["a b", '"a b"', " a b "], 1),
        (["8e03978e-40d5-43e8-bc93-6894a57f9324", '"8e03978e-40d5-43e8-bc93-6894a57f9324"'], 1),
        (['"a\\"b\\\\c"', 'a"b\\c'], 1),
        (["x" * 255, '"' + "x" * 255 + '"'], 1),
        (["a", "A", "a b", "a  b", '" a"', '"a', '"a";p=1'], 7),
    ],
)
def test_quoted_and_unquoted_key_are_the_same(forms: list[str], runs: int) -> None:
    async def test(world: World) -> None:
        world.put(*("a", None) * runs)
        answers = {(await world.post(headers={"Idempotency-Key": form}).end()).body for form in forms}
        assert world.started == len(answers) == runs

    play(test)


def test_event_source_that_has_all_events_gets_204() -> None:
    """An EventSource reconnects after the end of a stream, with its last event id, until it gets a 204."""

    async def test(world: World) -> None:
        first = world.post()
        world.put("a")
        await first.until(events(2))
        running = world.get("r/stream", Last_Event_ID=first.ids[-1])
        await running.until(lambda e: e.sent)
        assert running.status == 200
        world.put(None)
        await first.end()
        await running.end()
        last = first.ids[-1]
        before = await world.get("r/stream", Last_Event_ID=first.ids[-2]).end()
        assert before.status == 200 and before.events == first.events[-1:]
        for again in (
            world.get("r/stream", Last_Event_ID=last),
            world.post(headers={**KEY, "Last-Event-ID": last}),
        ):
            await again.end()
            assert again.status == 204 and again.body == b"" and again.complete and again.rid == "r"
            assert "content-length" not in again.headers and again.headers["cache-control"] == "no-store"
        # A client that names the request was disconnected while reading, and resumes the same response.
        resumed = await world.post(headers={**KEY, "Last-Event-ID": last, "X-Kevlar-Request-Id": "r"}).end()
        assert resumed.status == 200 and resumed.headers == first.headers and resumed.events == []

    play(test)


def test_errors_have_the_openai_format_and_disable_client_retries() -> None:
    async def test(world: World) -> None:
        missing = await world.get("r").end()
        message = "no stream with this id is known here: use the X-Kevlar-Request-Id of its response"
        assert missing.json() == {
            "error": {"message": message, "type": "invalid_request_error", "param": None, "code": 404}
        }
        assert missing.headers["x-should-retry"] == "false"
        # The OpenAI and Anthropic clients retry a 409 by default.
        world.put("a", None)
        await world.post().end()
        taken = await world.post(headers={**KEY, "X-Kevlar-Request-Id": "other"}).end()
        assert taken.status == 409 and taken.headers["x-should-retry"] == "false"
        assert "another stream" in taken.json()["error"]["message"] == taken.json()["message"]

    play(test)


@pytest.mark.parametrize("rid", ["", "a b", "a/b", "a\\n", "x" * 129])
def test_rid_is_left_to_the_endpoint(rid: str) -> None:
    async def test(world: World) -> None:
        world.put("a", None)
        response = await world.post(b'{"rid": "%s"}' % rid.encode()).end()
        assert response.status == 200 and response.rid == "r"

    play(test)


@pytest.mark.parametrize("body", [b"", b"\xff", b"[1]", b'{"rid": 1}', b"[" * 100_000])
def test_invalid_body_is_left_to_the_endpoint_to_reject(body: bytes) -> None:
    async def test(world: World) -> None:
        world.put("a", None)
        response = await world.post(body).end()
        assert (response.status, response.json()) == (400, {"invalid": len(body)})

    play(test)


def test_requests_with_the_same_rid_and_different_keys_are_separate_streams() -> None:
    async def test(world: World) -> None:
        world.put("a", None, "b", None)
        first = await world.post(b'{"rid": "same"}').end()
        second = await world.post(b'{"rid": "same"}', {"Idempotency-Key": "other"}).end()
        assert b"data: a" in first.body and b"data: b" in second.body
        for response in (first, second):
            assert (await world.get(f"{response.rid}/stream").end()).body == response.body

    play(test)


def test_resuming_an_unknown_request_never_starts_it() -> None:
    async def test(world: World) -> None:
        for headers in ({"Last-Event-ID": "r:1.0"}, {"X-Kevlar-Request-Id": "r"}):
            response = await world.post(headers={**KEY, **headers}).end()
            assert response.status == 404
        assert world.started == 0
        assert (await world.get("r").end()).status == 404
        assert (await world.get("r/stream").end()).status == 404

    play(test)


@pytest.mark.parametrize(
    ("last_id", "status"),
    [
        ("r:1.0", 200),
        ("r:2.0", 200),
        ("r:2.1", 409),
        ("r:1.7", 409),
        ("r:9", 409),
        ("other:1.0", 400),
        ("r:x", 400),
        ("r:1.-1", 400),
        ("r", 400),
        ("r:" + "9" * 500, 400),
    ],
)
def test_last_event_id_is_validated(last_id: str, status: int) -> None:
    async def test(world: World) -> None:
        first = world.post()
        world.put("a", "b")
        await first.until(events(3))
        for again in (
            world.post(headers={**KEY, "Last-Event-ID": last_id}),
            world.get("r/stream", Last_Event_ID=last_id),
        ):
            if status == 200:
                await again.until(lambda e: e.sent)
                assert again.status == 200
                await again.leave()
            else:
                await again.end()
                assert again.status == status and len(again.body) < 600
        await first.leave()

    play(test)


@pytest.mark.parametrize(
    ("start", "expected"),
    [("0", 0), ("1", 0), ("1.1", 1), ("2", 2), ("2.5", 3), ("3.2", 5), ("3.3", 409), ("x", 400), ("-1", 400)],
)
def test_stream_resumes_from_a_position(start: str, expected: int) -> None:
    async def test(world: World) -> None:
        world.put("a", "b", "c", None)
        whole = await world.post().end()
        part = await world.get(f"r/stream?from={start}").end()
        if expected >= 400:
            assert part.status == expected
        else:
            assert part.events == whole.events[expected:] and part.events

    play(test)


def test_state_endpoint_describes_the_stream() -> None:
    async def test(world: World) -> None:
        first = world.post()
        world.put("a", "b")
        await first.until(events(3))
        running = (await world.get("r").end()).json()
        assert running == {
            "rid": "r",
            "state": "running",
            "clients": 1,
            "tokens": 2,
            "last_event": "r:2.0",
            "expires_in_s": None,
        }
        await first.leave()
        left = (await world.get("r").end()).json()
        assert left["clients"] == 0 and 0 < left["expires_in_s"] <= 60
        world.put(None)
        await until(lambda: world.ended == 1)
        assert (await world.get("r").end()).json()["state"] == "ended"
        assert world.runs.status() == {"running": 0, "ended": 1, "bytes": world.runs.requests.used}

    play(test)


def test_streams_are_private_to_their_principal() -> None:
    async def test(world: World) -> None:
        one, other = {"Authorization": "Bearer one"}, {"Authorization": "Bearer other"}
        world.put("a", None)
        first = await world.post(headers={**KEY, **one}).end()
        for authorization in ("Bearer other", "", "Basic one"):
            for path in ("r", "r/stream"):
                assert (await world.get(path, Authorization=authorization).end()).status == 404
        assert (await world.get("r/stream", Authorization="bearer one").end()).body == first.body
        world.put("b", None)
        second = await world.post(headers={**KEY, **other}).end()
        assert world.started == 2 and second.body != first.body

    play(test)


def test_api_key_is_checked_first() -> None:
    async def test(world: World) -> None:
        torchvision_shim.install()

        http_api.check_keys(world.app, api_key="user", admin_api_key=None)
        world.put("a", None)
        right, wrong = {"Authorization": "Bearer user"}, {"Authorization": "Bearer other"}
        first = await world.post(headers={**KEY, **right}).end()
        assert first.status == 200
        for headers in ({}, wrong):
            for path in ("r", "r/stream"):
                assert (await world.get(path, **headers).end()).status == 401
            assert (await world.post(headers={**KEY, **headers}).end()).status == 401
        assert (await world.get("r/stream", **right).end()).body == first.body
        assert world.started == 1

    play(test)


def test_error_responses_are_not_retained() -> None:
    failure = Failure(503, "no worker group", "no_group", retry_after=5)

    async def test(world: World) -> None:
        world.queue.put_nowait("unused")
        app = world.app

        async def refuse(request: Request) -> Any:
            world.started += 1
            outcome = outcome_of(request)
            assert outcome is not None
            outcome.fail(failure)
            return StreamingResponse(iter(["data: x\n\n"]), media_type="text/event-stream")

        app.router.routes[:] = [route for route in app.router.routes if getattr(route, "path", "") != "/generate"]
        app.add_api_route("/generate", refuse, methods=["POST"])
        for number in range(1, 4):
            response = await world.post().end()
            assert response.status == 503 and response.headers["retry-after"] == "5"
            assert world.started == number
        assert len(world.runs.requests) == 0

    play(test)


def test_a_failure_in_the_stream_is_an_event_with_an_id() -> None:
    async def test(world: World) -> None:
        world.put("a", Failure(500, "request r cannot be continued", "not_continuable"), None)
        response = await world.post().end()
        assert b"cannot be continued" in response.events[-1] and b"[DONE]" not in response.body
        assert response.ids[-1] == "r:2.0"
        again = await world.post(headers={**KEY, "Last-Event-ID": "r:1.1"}).end()
        assert again.events == response.events[-1:]

    play(test)


def test_endpoint_failure_mid_response_truncates_client_responses() -> None:
    async def test(world: World) -> None:
        first = world.post()
        world.put("a")
        await first.until(events(2))
        world.put(ValueError("bug"))
        with pytest.raises(Exception, match=r"bug|failed mid-response"):
            await first.end()
        assert not first.complete
        gone = await world.post().end()
        assert gone.status == 410 and "failed mid-response" in gone.message

    play(test)
