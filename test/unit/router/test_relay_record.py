"""The router carries the record of a stream from pod to pod, and shows it to no client. The pods are mocks."""

from __future__ import annotations

import asyncio
import json
import random
import tracemalloc
import zlib
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import Any

import pytest

from kevlar_testing.fakes.relay_world import (
    UNPROTECTED,
    CrashError,
    Router,
    count_to,
    counting,
    crash,
    error_of,
    eventually,
    respond_with,
    router,
    token_event,
    tokens_of,
    worker,
)
from kevlar_testing.fakes.scripted_http import CHUNKED, ReceivedRequest, ScriptedHttpServer, Write, chunk
from sglang_cpu import cgroups
from sglang_kevlar.core.eligibility import MAX_REFUSALS
from sglang_kevlar.core.placement import Cause
from sglang_kevlar.http_common.body_limit import BodyBudget
from sglang_kevlar.pod_protocol import carried_record
from sglang_kevlar.pod_protocol.carried_record import COUNTS_LINE_START, KEEP_ALIVE_LINE, VOID_LINE, ResumePoint
from sglang_kevlar.pod_protocol.request_report import ATTEMPT_HEADER
from sglang_kevlar.router.relay import direct_path, planned_attempt
from sglang_kevlar.router.relay.record import CarriedRecord
from sglang_kevlar.router.relay.request import RelayedRequest
from sglang_kevlar.router.relay.resume import sse
from sglang_kevlar.router.relay.resume.transcript import TranscriptBudget
from sglang_kevlar.router.shared.media import UNCHECKED_MEDIA
from sglang_kevlar.router.workers import monitor, prefill_throttle, slow_polls, worker_channel

pytestmark = [pytest.mark.gate, pytest.mark.io]

CHAT, TOKENS = "/v1/chat/completions", 60
RECORD, RESUME = carried_record.RECORD_HEADER.decode(), carried_record.RESUME_HEADER.decode()
OFFER = {carried_record.OFFER_FIELD: carried_record.VERSION}
HEAD = CHUNKED.replace(b"\r\n\r\n", b"\r\n%b: 1\r\n\r\n" % carried_record.RECORD_HEADER)
#: Without a record, only a replay resumes this.
GRAMMAR = {"messages": [{"role": "user", "content": "hi"}], "regex": "[0-9 ]+", "temperature": 0, "stream": True}


def chat_events(kind: str = "content") -> list[bytes]:
    def event(delta: dict[str, Any], reason: str | None = None) -> bytes:
        choice = {"index": 0, "delta": delta, "finish_reason": reason, "matched_stop": None}
        return sse.encode({"id": "chat-1", "choices": [choice]})

    values = {"content": lambda n: f" {n}", "tool_calls": lambda n: [{"index": 0, "function": {"arguments": f"{n}"}}]}
    return [*(event({kind: values[kind](n)}) for n in range(TOKENS)), event({}, "stop"), sse.DONE]


def typed_events(delta: str, last: str) -> list[bytes]:
    deltas = (sse.encode({"type": delta, "delta": f"the text of token {n}"}, delta) for n in range(TOKENS))
    return [*deltas, sse.encode({"type": last}, last)]


GENERATED = [*(token_event(n + 1, n, n == TOKENS - 1) for n in range(TOKENS)), sse.DONE]
EVENTS = {
    "/generate": GENERATED,
    CHAT: chat_events(),
    "/v1/completions": [*(sse.encode({"choices": [{"text": f" {n}"}]}) for n in range(TOKENS)), sse.DONE],
    "/v1/messages": typed_events("content_block_delta", "message_stop"),
    "/v1/responses": typed_events("response.output_text.delta", "response.completed"),
    "/api/chat": [b'{"n": %d, "done": %b}\n' % (n, b"true" if n == TOKENS else b"false") for n in range(TOKENS + 1)],
}


@dataclass
class Pod:
    """Its record has one line for each event, with that event's position."""

    events: list[bytes]
    #: the position before which it crashes, or else waits for `proceed`
    stops_at: int | None = None
    proceed: asyncio.Event | None = None
    #: the status with which it refuses any record
    refusal: int = 0
    #: the value of its `RESUME` header then
    refusal_cause: bytes = carried_record.REFUSED
    voids_at: int | None = None
    #: for how long its parser holds back the first token after a resume
    held_back_ms: int = 0
    #: how it writes the chunks: alone, joined with the next, or cut, as a busy router or a proxy gets them
    seed: int = 0

    async def __call__(self, asked: ReceivedRequest, write: Write) -> None:
        if RECORD not in asked.headers:
            script = counting() if asked.path in ("/generate", "/v1/detokenize") else respond_with(400)
            return await script(asked, write)
        start = self._resumed_at(asked) if RESUME in asked.headers else 0
        if start is None:
            header = b"%b: %b\r\n" % (RESUME.encode(), self.refusal_cause)
            return await respond_with(self.refusal or 409, headers=header)(asked, write)
        is_sse = self.events[0].endswith(b"\n\n")
        await write(HEAD if is_sse else HEAD.replace(b"text/event-stream", b"application/x-ndjson"))
        chance, pending = random.Random(self.seed), b""
        for position in range(start, len(self.events)):
            if position == self.stops_at:
                await write(pending)
                pending = b""
                await self._stop()
            data = (VOID_LINE if position == self.voids_at else b"k:[%d]\n" % position) + self.events[position]
            if start and position == start:
                data = COUNTS_LINE_START + b"3 97\n" + data
                if self.held_back_ms:
                    data = b"%b%d\n%b" % (carried_record.HELD_BACK_LINE_START, self.held_back_ms, data)
            elif chance.random() < 0.1:
                pending += chunk(KEEP_ALIVE_LINE) + chunk(b": from a proxy\n\n") * is_sse
            pending += chunk(data[:3]) + chunk(data[3:]) if chance.random() < 0.1 else chunk(data)
            end = chance.choices([len(pending), 0, chance.randrange(len(pending))], [7, 2, 1])[0]
            await write(pending[:end])
            pending = pending[end:]
            await asyncio.sleep(0.001)
        await write(pending + b"0\r\n\r\n")

    async def _stop(self) -> None:
        if self.proceed is None:
            await asyncio.sleep(0.02)
            raise CrashError
        await self.proceed.wait()

    def _resumed_at(self, asked: ReceivedRequest) -> int | None:
        """None unless the router has passed on the first events, and has kept the line of each, once and in order."""
        point = ResumePoint.parse(asked.headers[RESUME].encode())
        assert isinstance(json.loads(asked.body[point.record_bytes :]), dict)
        lines = asked.body[: point.record_bytes].replace(KEEP_ALIVE_LINE, b"").split()
        passed_on = b"".join(self.events[: len(lines)])
        is_whole = lines == [b"k:[%d]" % position for position in range(len(lines))]
        is_proven = (len(passed_on), zlib.crc32(passed_on)) == (point.event_bytes, point.event_crc)
        return len(lines) if is_whole and is_proven and not self.refusal else None


@asynccontextmanager
async def fleet(first: Callable, *others: Callable, **flags: Any) -> AsyncIterator[tuple[Router, list[Any]]]:
    """A script that is no `Pod` is an unmodified worker. The first request goes to ``first``."""
    async with AsyncExitStack() as stack:
        workers: list[ScriptedHttpServer] = [
            await stack.enter_async_context(worker(script, **(OFFER if isinstance(script, Pod) else {})))
            for script in (first, *others)
        ]
        ours = await stack.enter_async_context(router(*workers, policy="round_robin", **flags))
        yield ours, workers
        await eventually(lambda: ours.relay.settings.budget.used_bytes == 0)


def in_turn(*pods: Pod) -> list[Pod]:
    """Pods that behave as the next of ``pods``, in whichever order the router chooses them."""
    waiting = iter(pods)

    class NextPod(Pod):
        async def __call__(self, asked: ReceivedRequest, write: Write) -> None:
            await (next(waiting) if RECORD in asked.headers else pods[-1])(asked, write)

    return [NextPod([]) for _ in pods]


def resumes(pod: ScriptedHttpServer) -> int:
    return sum(RESUME in asked.headers for asked in pod.asked)


async def failovers(ours: Router) -> list[dict[str, Any]]:
    return (await ours.ask("/kevlar/status", method="GET")).json()["failovers"]


@pytest.mark.parametrize("path", EVENTS)
async def test_a_stream_survives_two_pods_in_turn_unchanged_and_unmarked(path, monkeypatch):
    copied, copy = [], direct_path.DirectPath.copy
    monkeypatch.setattr(direct_path.DirectPath, "copy", lambda *call: copied.append(copy(*call)) or copied[-1])
    events = EVENTS[path]
    async with fleet(*in_turn(Pod(events, 20), Pod(events, 40, seed=1), Pod(events, seed=2))) as (ours, _):
        response = await ours.ask_by_socket(path, GRAMMAR)
        reported = [(each["recomputed_tokens"], each["restored_tokens"]) for each in await failovers(ours)]
    assert response.content == b"".join(events)
    assert not {RECORD, RESUME, UNPROTECTED} & set(response.headers)
    assert reported == [(3, 97), (3, 97)]
    assert any(copied) or path == "/api/chat"


@pytest.mark.parametrize(
    "pods",
    [
        pytest.param([Pod(GENERATED, 20), Pod(GENERATED, refusal=409)], id="refused"),
        pytest.param([Pod(GENERATED, 20), Pod(GENERATED, refusal=500)], id="it breaks the endpoint"),
        pytest.param([Pod(GENERATED, 20), Pod(GENERATED, refusal=413)], id="too large for a proxy"),
        pytest.param([Pod(GENERATED, 20, voids_at=10), Pod(GENERATED)], id="void"),
        pytest.param([Pod(GENERATED, 20), counting()], id="to an unmodified worker"),
        pytest.param([counting(20), Pod(GENERATED)], id="from an unmodified worker"),
    ],
)
async def test_a_stream_whose_record_is_of_no_use_resumes_as_any_other(pods):
    async with fleet(*pods) as (ours, workers):
        response = await ours.ask("/generate", count_to(TOKENS))
    assert tokens_of(response) == [*range(1, TOKENS + 1)]
    assert json.loads(workers[1].asked[-1].body)["input_ids"] == [*range(21)]
    unmodified = [each for each, script in zip(workers, pods, strict=True) if not isinstance(script, Pod)]
    assert not any(RECORD in asked.headers for each in unmodified for asked in each.asked)


WITH_ADAPTER = count_to(TOKENS) | {"lora_path": "a"}
RETRAINED = Pod(GENERATED, refusal=409, refusal_cause=carried_record.OTHER_WEIGHTS)


async def test_a_stream_passes_a_pod_with_a_retrained_adapter_and_resumes_on_an_equal_one():
    async with fleet(*in_turn(Pod(GENERATED, 20), RETRAINED, Pod(GENERATED))) as (ours, workers):
        assert (await ours.ask("/generate", WITH_ADAPTER)).body == b"".join(GENERATED)
    assert sorted(map(resumes, workers)) == [0, 1, 1]


async def test_a_stream_fails_if_only_pods_with_a_retrained_adapter_are_left():
    async with fleet(Pod(GENERATED, 20), RETRAINED, RETRAINED) as (ours, _):
        response = await ours.ask("/generate", WITH_ADAPTER)
    assert tokens_of(response) == [*range(1, 21)] and "other weights" in error_of(response)["message"]


@pytest.mark.parametrize("has_adapter", [True, False])
async def test_a_stream_that_resumes_without_its_record_is_marked_if_it_has_an_adapter(has_adapter):
    async with fleet(Pod(GENERATED, 20), Pod(GENERATED, refusal=409)) as (ours, _):
        response = await ours.ask("/generate", WITH_ADAPTER if has_adapter else count_to(TOKENS))
    assert tokens_of(response) == [*range(1, TOKENS + 1)]
    assert (b"unknown_weights" in response.body) == has_adapter


async def test_a_record_is_not_used_after_another_method_has_written_events():
    class RefusesAndCrashes(Pod):
        async def __call__(self, asked: ReceivedRequest, write: Write) -> None:
            is_fallback = RECORD not in asked.headers
            await (counting(10)(asked, write) if is_fallback else respond_with(409)(asked, write))

    async with fleet(Pod(GENERATED, 20), RefusesAndCrashes([])) as (ours, _), worker(Pod(GENERATED), **OFFER) as late:
        response = await ours.begin("/generate", count_to(TOKENS)).until(lambda got: len(got.events) >= 30)
        await ours.ask("/workers", {"url": late.url})
        assert tokens_of(await response.end()) == [*range(1, TOKENS + 1)]


async def test_a_client_can_neither_ask_for_a_record_nor_supply_one():
    async with fleet(Pod(GENERATED)) as (ours, (pod,)):
        headers = {RECORD: "1", RESUME: "4 0 0"}
        streamed = await ours.ask("/generate", count_to(TOKENS), **headers)
        await ours.ask("/generate", count_to(TOKENS) | {"stream": False}, **headers)
        await ours.ask("/unknown", GRAMMAR, **headers)
    assert streamed.body == b"".join(GENERATED) and RECORD not in streamed.headers
    assert [asked.headers.keys() & headers for asked in pod.asked] == [{RECORD}, set(), set()]


@pytest.mark.parametrize(
    "pods", [[Pod(EVENTS[CHAT]), counting()], [Pod(EVENTS[CHAT], voids_at=0)]], ids=["mixed fleet", "void record"]
)
async def test_a_record_that_some_worker_cannot_use_is_no_protection(pods):
    async with fleet(*pods) as (ours, _):
        assert (await ours.ask(CHAT, GRAMMAR)).headers[UNPROTECTED] == "replay"


@pytest.mark.parametrize("held_back_ms", [0, 3_600_000])
async def test_the_time_for_which_a_parser_holds_tokens_back_is_no_stall(held_back_ms):
    async with fleet(Pod(EVENTS[CHAT], 20), Pod(EVENTS[CHAT], held_back_ms=held_back_ms)) as (ours, _):
        assert (await ours.ask(CHAT, GRAMMAR)).body == b"".join(EVENTS[CHAT])
        (failover,) = await failovers(ours)
        assert (failover["stall_ms"]["max"] == 0) == bool(held_back_ms)


async def test_held_tool_calls_survive_the_loss_of_their_pod():
    events, request = chat_events("tool_calls"), GRAMMAR | {"tools": [{"function": {"name": "f"}}]}
    events.insert(0, chat_events()[0])
    async with fleet(Pod(events, 20), Pod(events), hold_tool_calls=True) as (ours, _):
        assert (await ours.ask(CHAT, request)).body == b"".join(events)


async def test_a_client_that_reads_nothing_during_the_loss_gets_the_whole_stream():
    events = [event.replace(b"chat-1", b"x" * 4000) for event in EVENTS[CHAT]]
    async with fleet(Pod(events, 40, asyncio.Event()), Pod(events)) as (ours, (first, second)):
        response = ours.begin(CHAT, GRAMMAR, read=1)
        await eventually(lambda: any(channel.paused for channel in ours.relay.serving()))
        first.crash()
        await eventually(lambda: resumes(second))
        response.read(10_000)
        assert (await response.end()).body == b"".join(events)


@pytest.mark.parametrize("refusal", [0, 409], ids=["accepted", "refused"])
async def test_a_drain_moves_a_stream_with_its_record_or_leaves_it_exact(refusal):
    events, proceed = EVENTS[CHAT], asyncio.Event()
    async with fleet(Pod(events, 20, proceed), Pod(events, refusal=refusal)) as (ours, (first, second)):
        response = await ours.begin(CHAT, GRAMMAR).until(lambda got: len(got.events) == 20)
        await ours.core.drain_group(0, 0)
        await eventually(lambda: resumes(second))
        proceed.set()
        assert (await response.end()).body == b"".join(events)
    assert (resumes(first), resumes(second)) == (0, 1)


LINKED = count_to(TOKENS) | {"image_data": "https://images.example/a.png?expires=1"}
INLINE = count_to(TOKENS) | {"image_data": "/9j/4AAQ"}


@pytest.mark.parametrize(("request_", "moves"), [(LINKED, False), (INLINE, True)], ids=["URL", "inline"])
async def test_a_drain_leaves_a_stream_whose_media_would_be_downloaded_again(request_, moves):
    proceed = asyncio.Event()
    async with fleet(Pod(GENERATED, 20, proceed), Pod(GENERATED)) as (ours, (_, second)):
        response = await ours.begin("/generate", request_).until(lambda got: len(got.events) == 20)
        await ours.core.drain_group(0, 0)
        await ours.relay._failover.drainer.migrate_away(0)
        await eventually(lambda: not any(ours.relay._failover.drainer.planned.pending()))
        proceed.set()
        assert (await response.end()).body == b"".join(GENERATED)
    assert resumes(second) == moves


async def test_a_stream_with_a_url_stays_on_a_pod_that_restarts_its_replica():
    proceed = asyncio.Event()
    async with fleet(Pod(GENERATED, 20, proceed), Pod(GENERATED)) as (ours, (_, second)):
        response = await ours.begin("/generate", LINKED).until(lambda got: len(got.events) == 20)
        assert await ours.relay._failover.drainer.spare_requests(ours.workers[0].lifecycle, "it has no replica")
        proceed.set()
        assert (await response.end()).body == b"".join(GENERATED)
    assert not resumes(second)


@pytest.mark.parametrize(
    ("request_", "successor", "is_marked"),
    [(LINKED, Pod(GENERATED), False), (LINKED, counting(), True), (INLINE, counting(), False)],
    ids=["same digest", "no digest", "inline"],
)
async def test_a_crash_marks_a_stream_whose_media_cannot_be_compared(request_, successor, is_marked):
    async with fleet(Pod(GENERATED, 20), successor) as (ours, _):
        response = await ours.ask("/generate", request_)
    assert tokens_of(response) == [*range(1, TOKENS + 1)]
    assert (UNCHECKED_MEDIA.encode() in response.body) == is_marked


NEW_TEMPLATE = Pod(GENERATED, refusal=409, refusal_cause=carried_record.OTHER_PROMPT)
NEW_PICTURE = Pod(GENERATED, refusal=409, refusal_cause=carried_record.OTHER_MEDIA)
NEW_KEY = Pod(GENERATED, refusal=409)


@pytest.mark.parametrize(
    ("request_", "others", "said"),
    [
        (LINKED, [NEW_PICTURE, NEW_PICTURE], "other media"),
        (LINKED, [NEW_PICTURE, NEW_KEY], "other media"),
        (count_to(TOKENS), [NEW_TEMPLATE] * 4, "another prompt"),
    ],
    ids=["changed picture", "then a pod that cannot judge", "changed template"],
)
async def test_a_stream_ends_with_an_error_after_a_proven_difference(request_, others, said):
    async with fleet(*in_turn(Pod(GENERATED, 20), *others)) as (ours, workers):
        response = await ours.ask("/generate", request_)
    assert tokens_of(response) == [*range(1, 21)] and said in error_of(response)["message"]
    assert sum(map(resumes, workers)) == min(len(others), MAX_REFUSALS)


async def test_an_unmodified_worker_does_not_resume_after_a_proven_difference():
    proceed = asyncio.Event()

    class WaitsAndRefuses(Pod):
        async def __call__(self, asked: ReceivedRequest, write: Write) -> None:
            if RESUME in asked.headers:
                await proceed.wait()
            await NEW_PICTURE(asked, write)

    async with fleet(Pod(GENERATED, 20), WaitsAndRefuses([])) as (ours, (_, second)), worker(counting()) as late:
        response = ours.begin("/generate", LINKED)
        await eventually(lambda: resumes(second))
        await ours.ask("/workers", {"url": late.url})
        await eventually(lambda: any(channel.http.url == late.url for channel in ours.relay.serving()))
        proceed.set()
        assert "other media" in error_of(await response.end())["message"]


async def test_a_stream_passes_a_pod_with_another_template_and_resumes_on_an_equal_one():
    async with fleet(*in_turn(Pod(GENERATED, 20), NEW_TEMPLATE, Pod(GENERATED))) as (ours, _):
        assert (await ours.ask("/generate", count_to(TOKENS))).body == b"".join(GENERATED)


async def test_a_stream_waits_at_a_full_pod_and_does_not_return_to_one_that_has_refused_it(monkeypatch):
    monkeypatch.setattr(worker_channel, "QUEUE_FULL_INTERVAL_S", 0.01)
    asked_pods: list[str] = []

    class RefusesOrIsFull(Pod):
        async def __call__(self, asked: ReceivedRequest, write: Write) -> None:
            if RESUME not in asked.headers:
                return await Pod(GENERATED)(asked, write)
            asked_pods.append(asked.headers["host"])
            if asked_pods[-1] == asked_pods[0]:
                return await NEW_TEMPLATE(asked, write)
            await (respond_with(503) if len(asked_pods) < 5 else Pod(GENERATED))(asked, write)

    async with fleet(Pod(GENERATED, 20), RefusesOrIsFull([]), RefusesOrIsFull([])) as (ours, _):
        assert (await ours.ask("/generate", count_to(TOKENS))).body == b"".join(GENERATED)
    assert asked_pods.count(asked_pods[0]) == 1


@pytest.mark.parametrize(("path", "request_"), [(CHAT, GRAMMAR), ("/generate", LINKED)], ids=["chat", "URL"])
async def test_a_stream_keeps_its_record_for_a_pod_that_has_its_key(path, request_):
    events = EVENTS[path]
    async with fleet(*in_turn(Pod(events, 20), NEW_KEY, NEW_KEY, Pod(events))) as (ours, _):
        assert (await ours.ask(path, request_)).body == b"".join(events)


async def test_a_stream_resumes_by_another_method_once_three_pods_could_not_judge_its_record():
    async with fleet(Pod(GENERATED, 20), *[NEW_KEY] * 4) as (ours, workers):
        response = await ours.ask("/generate", LINKED)
    assert tokens_of(response) == [*range(1, TOKENS + 1)] and UNCHECKED_MEDIA.encode() in response.body
    assert sum(map(resumes, workers)) == MAX_REFUSALS


async def test_other_features_of_inline_media_prove_no_difference():
    async with fleet(Pod(GENERATED, 20), NEW_PICTURE) as (ours, _):
        assert tokens_of(await ours.ask("/generate", INLINE)) == [*range(1, TOKENS + 1)]


@pytest.mark.parametrize("origin_refuses", [False, True])
async def test_a_move_that_has_let_go_towards_another_template_does_not_end_the_stream(origin_refuses):
    proceed = asyncio.Event()
    origin = replace(NEW_TEMPLATE, refusal=409 * origin_refuses, stops_at=20, proceed=proceed)
    async with fleet(origin, NEW_TEMPLATE) as (ours, (first, _)):
        response = await ours.begin("/generate", count_to(TOKENS)).until(lambda got: len(got.events) == 20)
        dispatcher = ours.relay._failover.dispatcher
        dispatcher.relocate(*dispatcher.in_flight.values(), Cause.RELIEF, 1)
        await eventually(lambda: resumes(first))
        proceed.set()
        assert tokens_of(await response.end()) == [*range(1, TOKENS + 1)]
    assert (b"another prompt" in response.body) == origin_refuses


# ---- a planned move holds on until its target has accepted


@dataclass
class Target(Pod):
    """It takes a record, waits for `go`, and then responds with ``then``."""

    then: Callable | None = None
    is_asked: asyncio.Event = field(default_factory=asyncio.Event)
    go: asyncio.Event = field(default_factory=asyncio.Event)

    async def __call__(self, asked: ReceivedRequest, write: Write) -> None:
        if RESUME in asked.headers:
            self.is_asked.set()
            await self.go.wait()
        await (self.then if self.then and RESUME in asked.headers else super().__call__)(asked, write)


def beginning_with(data: bytes, crashes: bool = False) -> Callable:
    async def respond(asked: ReceivedRequest, write: Write) -> None:
        await write(HEAD + chunk(data))
        await (crash(asked, write) if crashes else asyncio.Event().wait())

    return respond


#: what a pod that samples would have sent after the 20th event
SAMPLED = [*GENERATED[:20], *(token_event(n + 101, n, n == TOKENS - 1) for n in range(20, TOKENS)), sse.DONE]
QUEUE_IS_FULL = sse.encode({"error": {"message": "The request queue is full.", "code": 503}})


@asynccontextmanager
async def moving(target: Target, *others: Pod, by_socket: bool = False) -> AsyncIterator[Any]:
    """Yields the body of a stream whose drained origin has generated on, while ``target`` has yet to respond."""
    proceed, has_run_on = asyncio.Event(), asyncio.Event()

    class Origin(Pod):
        async def __call__(self, asked: ReceivedRequest, write: Write) -> None:
            async def write_and_tell(data: bytes) -> None:
                await write(data)
                if b"k:[30]" in data:
                    has_run_on.set()

            await super().__call__(asked, write_and_tell)

    async def body() -> bytes:
        if by_socket:
            return (await ours.ask_by_socket("/generate", count_to(TOKENS))).content
        return (await ours.ask("/generate", count_to(TOKENS))).body

    async with fleet(Origin(GENERATED, 20, proceed), target, *others) as (ours, workers):
        response, requests = asyncio.ensure_future(body()), ours.relay._failover.dispatcher.in_flight
        await eventually(lambda: [each.delivered_tokens for each in requests.values()] == [20])
        await ours.core.drain_group(0, 0)
        await asyncio.wait_for(target.is_asked.wait(), 20)
        proceed.set()
        await asyncio.wait_for(has_run_on.wait(), 20)
        yield ours, workers, response


async def test_streams_that_move_to_the_holder_of_their_kv_wait_their_turn_on_their_origin(monkeypatch):
    monkeypatch.setattr(RelayedRequest, "kv_holder", property(lambda _: 1, lambda *_: None), raising=False)
    monkeypatch.setattr(prefill_throttle, "MAX_PREFILL_TOKENS", planned_attempt.MIN_REPLAY_TOKENS)
    proceed, target = asyncio.Event(), Target(SAMPLED)
    async with fleet(Pod(GENERATED, 20, proceed), target) as (ours, (_, second)):
        await ours.core.drain_group(1, 0)
        responses = [
            await ours.begin("/generate", count_to(TOKENS)).until(lambda got: len(got.events) == 20) for _ in "ab"
        ]
        await ours.core.undrain_group(1)
        await ours.core.drain_group(0, 0)
        await asyncio.wait_for(target.is_asked.wait(), 20)
        proceed.set()
        await eventually(lambda: any(len(each.events) > TOKENS for each in responses))
        assert resumes(second) == 1
        target.go.set()
        assert {(await each.end()).body for each in responses} == {b"".join(GENERATED), b"".join(SAMPLED)}


@pytest.mark.parametrize("by_socket", [False, True], ids=["usual path", "direct path"])
async def test_a_client_gets_only_the_continuation_of_a_target_that_accepts(by_socket):
    async with moving(target := Target(SAMPLED), by_socket=by_socket) as (ours, (_, second), response):
        target.go.set()
        assert await response == b"".join(SAMPLED)
        assert [(each["kind"], each["redirected"], each["pending"]) for each in await failovers(ours)] == [
            ("operator", 1, 0)
        ]
    assert resumes(second) == 1 and ATTEMPT_HEADER.decode() in second.asked[-1].headers


@pytest.mark.parametrize(
    "then",
    [
        pytest.param(NEW_TEMPLATE, id="has another template"),
        pytest.param(NEW_KEY, id="has another key"),
        pytest.param(respond_with(503), id="shuts down"),
        pytest.param(beginning_with(b"k:[20]\n" + QUEUE_IS_FULL), id="is full"),
        pytest.param(crash, id="crashes"),
        pytest.param(beginning_with(b"k:[20]\n" + SAMPLED[20][:30], crashes=True), id="crashes within an event"),
        pytest.param(beginning_with(KEEP_ALIVE_LINE), id="keeps it queued"),
    ],
)
async def test_a_stream_finishes_unchanged_on_its_origin_if_the_target(then, monkeypatch):
    monkeypatch.setattr(planned_attempt, "ACCEPT_TIMEOUT_S", 1.0)
    async with moving(target := Target(SAMPLED, then=then)) as (ours, (first, _), response):
        target.go.set()
        assert await response == b"".join(GENERATED)
        assert not any(each["redirected"] or each["pending"] for each in await failovers(ours))
    assert not resumes(first)


@pytest.mark.parametrize(("then", "asked"), [(NEW_KEY, MAX_REFUSALS), (crash, 1)], ids=["refusal", "crash"])
async def test_a_planned_move_asks_three_targets_and_none_after_a_crash(then, asked):
    proceed, targets = asyncio.Event(), [Target(SAMPLED, then=then) for _ in range(4)]
    async with fleet(Pod(GENERATED, 20, proceed), *targets) as (ours, workers):
        response = await ours.begin("/generate", count_to(TOKENS)).until(lambda got: len(got.events) == 20)
        drainer = ours.relay._failover.drainer
        await ours.core.drain_group(0, 0)
        for target in targets:
            target.go.set()
        for _ in targets:
            assert await drainer.migrate_away(0) == 1
            await eventually(lambda: not any(drainer.planned.pending()))
        proceed.set()
        assert (await response.end()).body == b"".join(GENERATED)
    assert sum(map(resumes, workers)) == asked


async def test_a_pod_that_is_busy_with_a_resume_gets_a_longer_lease(monkeypatch):
    proceed, unanswered = asyncio.Event(), []
    monkeypatch.setattr(monitor, "POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(monitor, "ENCODE_S_PER_MTOKEN", 20_000)

    async def time_out(*_: object) -> None:
        unanswered.append(True)
        raise TimeoutError

    pods = Pod(GENERATED, 20), Pod(GENERATED, 20, proceed)
    async with fleet(*in_turn(*pods), lease=0.3) as (ours, workers):
        response = asyncio.ensure_future(ours.ask_by_socket("/generate", {"input_ids": [0], "stream": True}))
        await eventually(lambda: any(map(resumes, workers)))
        (busy,) = (each for each in workers if resumes(each))
        with monkeypatch.context() as blocked:
            ask = slow_polls.SlowPolls.ask
            blocked.setattr(
                slow_polls.SlowPolls, "ask", lambda *call: (time_out if call[1].url == busy.url else ask)(*call)
            )
            await eventually(lambda: len(unanswered) > 10)
        proceed.set()
        assert (await response).content == b"".join(GENERATED)
        assert len(await failovers(ours)) == 1


async def test_a_stream_whose_origin_is_killed_during_the_move_fails_over_from_what_its_client_has():
    async with moving(target := Target(SAMPLED)) as (_, (first, second), response):
        first.crash()
        await eventually(lambda: resumes(second) == 2 and second.left.is_set())
        target.go.set()
        assert await response == b"".join(SAMPLED)


async def test_a_move_is_dropped_if_its_drain_has_ended_before_the_target_accepts():
    async with moving(target := Target(SAMPLED)) as (ours, _, response):
        await ours.core.undrain_group(0)
        target.go.set()
        assert await response == b"".join(GENERATED)


async def test_a_client_that_leaves_during_a_move_ends_its_request_on_both_pods():
    proceed, target = asyncio.Event(), Target(SAMPLED)
    async with fleet(Pod(GENERATED, 20, proceed), target) as (ours, workers):
        response = await ours.begin("/generate", count_to(TOKENS)).until(lambda got: len(got.events) == 20)
        await ours.core.drain_group(0, 0)
        await eventually(target.is_asked.is_set)
        await response.leave()
        await eventually(lambda: all(each.left.is_set() for each in workers))
        await eventually(lambda: not ours.relay._failover.drainer.planned._moves)


async def test_records_count_against_the_memory_limit_and_leave_half_of_it_to_transcripts(caplog):
    budget = TranscriptBudget(1000)
    first, second = CarriedRecord(budget), CarriedRecord(budget)
    line = b"k:%b\n" % (b"x" * 297)
    assert first.strip(line + sse.DONE) == sse.DONE
    assert (first.is_usable, budget.used_bytes) == (True, 300)
    assert second.strip(line + sse.DONE) == second.strip(b"k:1\n" + sse.DONE) == sse.DONE
    assert (second.is_usable, budget.used_bytes) == (False, 300)
    assert "--relay-memory" in caplog.text


@pytest.mark.parametrize(("relay_memory", "fits"), [(None, True), (96, False)])
async def test_a_router_with_a_gib_keeps_the_records_of_a_thousand_long_streams(monkeypatch, relay_memory, fits):
    for name in ("free_memory", "available_memory"):
        monkeypatch.setattr(cgroups, name, lambda: 950 << 20)
    async with worker(respond_with(200)) as pod, router(pod, relay_memory=relay_memory) as ours:
        await ours.ask("/health", method="GET")
        budget = ours.relay.settings.budget
        budget.used_bytes = 1000 * 5000 * 60  # with their transcripts
        record = CarriedRecord(budget)
        record.keep(b"k:1\n")
        assert record.is_usable == fits


async def test_records_yield_their_memory_to_request_bodies():
    budget, bodies = TranscriptBudget(100), BodyBudget(memory=10_000)
    budget.share_with(bodies)
    budget.stream_bytes = 10_000
    record = CarriedRecord(budget)
    record.keep(b"x" * 2000)
    assert record.is_usable
    bodies._memory_used = 7000
    record.keep(b"x")
    assert not record.is_usable


async def test_a_resumed_stream_holds_no_copy_of_its_record_outside_the_memory_limit():
    size, events, proceed = 4 << 20, EVENTS[CHAT], asyncio.Event()

    class Large(Pod):
        async def __call__(self, asked: ReceivedRequest, write: Write) -> None:
            if RECORD not in asked.headers:
                return await respond_with(400)(asked, write)
            if RESUME not in asked.headers:
                await write(HEAD + chunk(b"k:%b\n%b" % (b"x" * size, events[0])))
                await proceed.wait()
                raise CrashError
            await write(HEAD + chunk(events[1]))
            await asyncio.Event().wait()

    async with fleet(Large([]), Large([])) as (ours, _):
        response = await ours.begin(CHAT, GRAMMAR).until(lambda got: len(got.events) == 1)
        tracemalloc.start()
        try:
            proceed.set()
            await response.until(lambda got: len(got.events) == 2)
            held = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/sglang_kevlar/*")])
        finally:
            tracemalloc.stop()
        assert ours.relay.settings.budget.used_bytes > size
        await response.leave()
    assert sum(trace.size for trace in held.traces) < size / 2
