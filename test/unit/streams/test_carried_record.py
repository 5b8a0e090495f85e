"""A server resumes a stream from the record that the stream carried, or else refuses. The worker group is simulated."""

from __future__ import annotations

import copy
import dataclasses
import json
import random
import re
import socket
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest

from kevlar_testing.carried_streams import CarriedStream
from kevlar_testing.fakes.scripted_pod import KEY, ScriptedPod, scripted_pod
from kevlar_testing.waiting import eventually
from sglang_kevlar.core.weights_identity import WeightsIdentity
from sglang_kevlar.core.weights_name import AT_START
from sglang_kevlar.http_common.client_connection import ClientConnection
from sglang_kevlar.http_common.keep_alive import filler_for
from sglang_kevlar.pod_protocol.carried_record import (
    COUNTS_LINE_START,
    HELD_BACK_LINE_START,
    KEEP_ALIVE_LINE,
    MAX_RECORD_BYTES,
    OTHER_MEDIA,
    OTHER_PROMPT,
    OTHER_WEIGHTS,
    RECORD_HEADER,
    REFUSED,
    RESUME_HEADER,
    VOID_LINE,
)
from sglang_kevlar.server import endpoint_threads
from sglang_kevlar.server.app_limits import BodyLimit
from sglang_kevlar.server.fast_path import FastPathWriter
from sglang_kevlar.streams.carried import lines, middleware
from sglang_kevlar.streams.carried import record as carried
from sglang_kevlar.streams.carried.lines import BadRecordError, Lines, request_digest
from sglang_kevlar.streams.carried.record import CarriedProgress

pytestmark = pytest.mark.gate

TOKENS = 10
MESSAGES = [{"role": "user", "content": "hi"}]
GENERATE = ("/generate", {"text": "hi", "sampling_params": {"max_new_tokens": TOKENS}})
CHAT = ("/v1/chat/completions", {"model": "m", "messages": MESSAGES, "max_tokens": TOKENS})
REQUESTS: dict[str, tuple[str, dict[str, Any]]] = {
    "generate": GENERATE,
    "batch": ("/generate", {"text": ["a", "b"], "sampling_params": [{"max_new_tokens": n} for n in (2, TOKENS)]}),
    "completions": ("/v1/completions", {"model": "m", "prompt": "hi", "max_tokens": TOKENS}),
    "chat": CHAT,
    "choices": (CHAT[0], {**CHAT[1], "n": 2}),
    "messages": ("/v1/messages", CHAT[1]),
    "responses": ("/v1/responses", {"model": "m", "input": "hi", "max_output_tokens": TOKENS}),
    "ollama": ("/api/generate", {"model": "m", "prompt": "hi", "options": {"num_predict": TOKENS}}),
}


@pytest.fixture(scope="module")
def running(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ScriptedPod]:
    with scripted_pod(models / "llama-f32", tmp_path_factory.mktemp("run")) as pod:
        yield pod


@pytest.fixture
def pod(running: ScriptedPod) -> Iterator[ScriptedPod]:
    running.requests.clear()
    yield running
    eventually(lambda: not running.manager.failover.dispatcher.in_flight and not running.manager.rid_to_state)


def cut_of(pod: ScriptedPod, request: tuple[str, dict[str, Any]] = CHAT) -> CarriedStream:
    cuts = CarriedStream(*request).continued(pod.url).cuts()
    pod.requests.clear()
    return cuts[len(cuts) // 2]


def in_flight(pod: ScriptedPod) -> Any:
    return next(iter(pod.manager.failover.dispatcher.in_flight.values()))


# ---- resuming


@pytest.mark.parametrize("name", REQUESTS)
def test_stream_resumes_after_any_event(pod: ScriptedPod, name: str) -> None:
    whole = CarriedStream(*REQUESTS[name]).continued(pod.url)
    assert any(" w0 w1 w2" in str(each) for each in whole.said().values())
    for cut in whole.cuts():
        assert cut.continued(pod.url).said() == whole.said()
    assert any(hasattr(request, "resume") for request in pod.requests), "it continues from token ids"


@pytest.mark.parametrize("name", REQUESTS)
def test_resumed_stream_resumes_again_from_a_record_that_is_ahead(pod: ScriptedPod, name: str) -> None:
    whole = CarriedStream(*REQUESTS[name]).continued(pod.url)
    first = len(whole.cuts()) // 3
    resumed = whole.cuts()[first].continued(pod.url)
    assert COUNTS_LINE_START in resumed.data
    cut, later = resumed.cuts()[first + 2 : first + 4]
    assert cut.continued(pod.url, record=KEEP_ALIVE_LINE + later.record + KEEP_ALIVE_LINE).said() == whole.said()


def test_stream_returns_to_a_server_that_still_has_its_first_attempt(pod: ScriptedPod) -> None:
    """An abort waits for the running prefill. The Responses API draws its ``rid``, so a replay draws the same."""
    path, body = REQUESTS["responses"]
    cut = CarriedStream(path, {**body, "max_output_tokens": 200})
    with httpx.stream("POST", pod.url + path, **cut.request()) as first:
        chunks = first.iter_raw()
        eventually(lambda: pod.requests)
        cut.data = next(chunks)
        whole = cut.cuts()[0].continued(pod.url)
    assert whole.said()[0].endswith(" w199") and len({*re.findall(rb'"resp_\w+', whole.events)}) == 1


def test_recorded_stream_takes_the_fast_path(pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch) -> None:
    written, write = [], FastPathWriter.write
    monkeypatch.setattr(FastPathWriter, "write", lambda *args: written.append(write(*args)) or written[-1])
    CarriedStream(CHAT[0], {**CHAT[1], "max_tokens": 100}).continued(pod.url)
    assert sum(written) > 50


def test_stream_whose_tokens_were_merged_for_a_slow_client_resumes(
    pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pod, "word", lambda index: f" {index:04}" * 8_000 if index % 7 else "")
    stream = CarriedStream(CHAT[0], {**CHAT[1], "max_tokens": 250})
    transport = httpx.HTTPTransport(socket_options=[(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)])
    with (
        httpx.Client(transport=transport) as client,
        client.stream("POST", pod.url + stream.path, **stream.request()) as response,
    ):
        eventually(lambda: pod.requests and not pod.manager.failover.dispatcher.in_flight)
        stream.data = response.read()
    assert stream.data.count(b"\n\n") < 210, "the backlog was merged"
    stream.data = stream.data.removesuffix(b"data: [DONE]\n\n")
    assert stream.post(pod.url).content == b"data: [DONE]\n\n"


def test_streams_resume_although_their_frontend_lagged_behind_a_large_batch(
    pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SGLang yields after 16 rows of a batch, so later rows get an output when the next is in the journal."""
    monkeypatch.setattr(pod, "steps_at_once", 2)
    whole = CarriedStream("/generate", {**GENERATE[1], "text": ["hi"] * 20}).continued(pod.url)
    assert whole.cuts()[-25].continued(pod.url).said() == whole.said()


def test_mark_that_a_stream_got_on_the_fast_path_stays(pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch) -> None:
    def mark(index: int) -> None:
        if index == 4:
            pod.manager.failover.journal.add_mark(in_flight(pod).entry, "corruption", "an audit has failed")

    with monkeypatch.context() as patch:
        patch.setattr(pod, "before_step", mark)
        cut = CarriedStream(CHAT[0], {**CHAT[1], "max_tokens": 40}).continued(pod.url).cuts()[-10]
    assert b"an audit has failed" not in cut.events
    assert b"an audit has failed" in cut.continued(pod.url).events


def test_router_may_change_the_unbound_fields_and_the_client_keeps_its_id(pod: ScriptedPod) -> None:
    cut = cut_of(pod, (CHAT[0], {"rid": "mine", **CHAT[1]}))
    resumed = cut.continued(pod.url, body={**CHAT[1], "max_tokens": TOKENS - 1, "routed_dp_rank": 0})
    assert resumed.said()[0].endswith(f" w{TOKENS - 2}")
    assert set(re.findall(rb'"id": ?"(.*?)"', resumed.events)) == {b"mine"}


@pytest.mark.parametrize("name", ["chat", "messages", "responses", "long", "logged"])
def test_template_that_prints_the_time_renders_the_same_prompt_later(
    pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """Long and logged requests are rendered in threads."""
    tokenizer = pod.manager.tokenizer
    monkeypatch.setattr(tokenizer, "chat_template", "{{ strftime_now('%c %f') }}" + tokenizer.chat_template)
    if name == "long":
        monkeypatch.setattr(endpoint_threads, "LONG_TEXT_CHARS", 1)
    if name == "logged":
        logger = copy.copy(pod.manager.request_logger)
        logger.configure(log_requests=True, log_requests_level=2)
        monkeypatch.setattr(pod.manager, "request_logger", logger)
    whole = CarriedStream(*REQUESTS.get(name, CHAT)).continued(pod.url)
    assert whole.cuts()[5].continued(pod.url).said() == whole.said()
    CarriedStream(*REQUESTS.get(name, CHAT)).continued(pod.url)
    first, resumed, later = (request.input_ids for request in pod.requests)
    assert first == resumed != later


def test_other_streams_get_tokens_during_a_long_replay(pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pod, "step_s", 0)
    path, body = REQUESTS["responses"]  # its events are numbered, so its outputs cannot be joined
    cut = CarriedStream(path, {**body, "max_output_tokens": 400}).continued(pod.url).cuts()[-10]
    journal_sizes: set[int] = set()

    def note_replay(_: int) -> None:
        requests = pod.manager.failover.dispatcher.in_flight.values()
        journal_sizes.update(each.delivered_tokens for each in requests if each.entry.attempt is None)

    monkeypatch.setattr(pod, "before_step", note_replay)
    endless = {"text": "hi", "stream": True, "sampling_params": {"max_new_tokens": 1500}}
    monkeypatch.setattr(pod, "step_s", 0.002)
    with httpx.stream("POST", f"{pod.url}/generate", json=endless):
        cut.continued(pod.url)
    assert len(journal_sizes) > 3


# ---- streams without a record


def test_stream_has_no_record_unless_a_router_asks_for_one(pod: ScriptedPod) -> None:
    asked = {RECORD_HEADER.decode(): "1"}
    for headers in ({}, {RECORD_HEADER.decode(): "2"}, {**asked, "idempotency-key": "k"}):
        response = httpx.post(pod.url + CHAT[0], json={**CHAT[1], "stream": True}, headers=headers, timeout=20)
        assert RECORD_HEADER.decode() not in response.headers and not re.search(r"(?m)^k:", response.text)
    whole = httpx.post(pod.url + CHAT[0], json=CHAT[1], headers=asked)
    assert RECORD_HEADER.decode() not in whole.headers and whole.json()["usage"]["completion_tokens"] == TOKENS


def test_record_becomes_void_before_it_outgrows_its_limit(pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lines, "KEEP_ALIVE_RESERVE_BYTES", MAX_RECORD_BYTES - 2000)
    stream = CarriedStream(CHAT[0], {**CHAT[1], "max_tokens": 100}).continued(pod.url)
    assert stream.record.endswith(b"\n" + VOID_LINE) and len(stream.record) < 2010
    assert stream.said()[0].endswith(" w99")


def test_record_becomes_void_when_the_weights_are_updated_under_it(
    pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch
) -> None:
    def update(index: int) -> None:
        if index == 5:
            pod.manager.failover.journal.span_update(in_flight(pod).entry, "1", keeps_kv=True)

    monkeypatch.setattr(pod, "before_step", update)
    assert CarriedStream(*CHAT).continued(pod.url).record.endswith(b"\n" + VOID_LINE)


def test_keep_alive_of_a_recorded_stream_is_no_event() -> None:
    headers = [(b"content-type", b"application/x-ndjson"), (RECORD_HEADER, b"1")]
    assert filler_for({"headers": headers}, ()) == (KEEP_ALIVE_LINE, b"\n")


# ---- refusals


def test_forged_cut_and_foreign_records_are_refused_before_any_group_gets_the_request(pod: ScriptedPod) -> None:
    other, cut = cut_of(pod), cut_of(pod)
    record = cut.record
    for forged in (record.replace(b"[103]", b"[999]"), record[:-1], record[1:], b"", b"\xff" * 100, VOID_LINE):
        assert forged != record and "damaged" in cut.refusal(pod.url, record=forged)
    first, second, *rest = record.splitlines(keepends=True)
    assert "damaged" in cut.refusal(pod.url, record=b"".join([first, *rest]))
    assert "ends before" in cut.refusal(pod.url, record=first + second)
    assert "other events" in cut.refusal(pod.url, record=other.record)
    assert "another request" in cut.refusal(pod.url, body={**cut.body, "temperature": 0.5})
    assert "another request" in dataclasses.replace(cut, path="/v1/messages").refusal(pod.url)
    assert "more tokens" in cut.refusal(pod.url, body={**cut.body, "max_tokens": 2})
    assert pod.requests == []


def test_record_with_any_byte_changed_or_missing_is_refused(pod: ScriptedPod) -> None:
    cut, chance = cut_of(pod), random.Random(1)
    for at in chance.sample(range(len(cut.record)), 10):
        before, after = cut.record[:at], cut.record[at + 1 :]
        for forged in (before, before + after, before + bytes([cut.record[at] ^ 1 << chance.randrange(8)]) + after):
            cut.refusal(pod.url, record=forged)
    assert pod.requests == []


@pytest.mark.parametrize("point", [b"x", b"1 2", b"-1 0 0", b"99999 0 0", b"%d 0 0" % (MAX_RECORD_BYTES + 1)])
def test_malformed_resume_point_is_refused(pod: ScriptedPod, point: bytes) -> None:
    request = cut_of(pod).request()
    request["headers"][RESUME_HEADER] = point
    response = httpx.post(pod.url + CHAT[0], **request)
    assert response.status_code == 409 and RESUME_HEADER.decode() in response.headers


def test_server_that_renders_another_prompt_refuses(pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch) -> None:
    cut = cut_of(pod)
    monkeypatch.setattr(pod.manager.tokenizer, "chat_template", "Be brief. " + pod.manager.tokenizer.chat_template)
    assert "another prompt" in cut.refusal(pod.url)
    assert cause_of_refusal(pod, cut) == OTHER_PROMPT


def cause_of_refusal(pod: ScriptedPod, cut: CarriedStream) -> bytes:
    return cut.post(pod.url).headers[RESUME_HEADER.decode()].encode()


@pytest.mark.parametrize("local_time", [None, datetime(2000, 1, 1)], ids=["earlier release", "earlier day"])
def test_other_prompt_is_no_proof_if_a_date_may_be_its_cause(
    pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch, local_time: datetime | None
) -> None:
    monkeypatch.setattr(middleware, "datetime", SimpleNamespace(now=lambda: local_time))
    cut = cut_of(pod)
    monkeypatch.setattr(pod.manager.tokenizer, "chat_template", "Be brief. " + pod.manager.tokenizer.chat_template)
    assert cause_of_refusal(pod, cut) == REFUSED


@pytest.mark.parametrize("has_random_identities", [False, True])
def test_refusal_tells_other_media_from_media_without_a_digest(
    pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch, has_random_identities: bool
) -> None:
    monkeypatch.setenv("SGLANG_MM_SKIP_COMPUTE_HASH", str(int(has_random_identities)))
    cut = cut_of(pod)
    digests = carried._prompt_digests
    monkeypatch.setattr(carried, "_prompt_digests", lambda request: (b"another picture", digests(request)[1]))
    assert cause_of_refusal(pod, cut) == (REFUSED if has_random_identities else OTHER_MEDIA)


@pytest.mark.parametrize("name", ["chat", "responses"])
def test_server_with_other_weights_refuses(pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr(pod.channel.lifecycle, "identity", WeightsIdentity(AT_START, fingerprint="a"))
    whole = CarriedStream(*REQUESTS[name]).continued(pod.url)
    pod.channel.lifecycle.identity = WeightsIdentity(AT_START, fingerprint="b")
    assert "other weights" in whole.cuts()[0].refusal(pod.url, record=whole.cuts()[5].record)


@pytest.mark.parametrize(("digest", "cause"), [("new", OTHER_WEIGHTS), ("id random", REFUSED)])
def test_refusal_tells_a_retrained_adapter_from_an_unknown_one(
    pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch, digest: str, cause: bytes
) -> None:
    monkeypatch.setattr(CarriedProgress, "_adapter_of", lambda *_: "old")
    cut = cut_of(pod)
    monkeypatch.setattr(CarriedProgress, "_adapter_of", lambda *_: digest)
    assert cut.post(pod.url).headers[RESUME_HEADER.decode()] == cause.decode()


@pytest.fixture
def counted_refusals(pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    kinds: list[str] = []
    monkeypatch.setattr(pod.manager.metrics, "refused", kinds.append)
    return kinds


@pytest.mark.parametrize(("threshold_s", "lines_sent"), [(-1, 1), (3600, 0)])
def test_resumed_stream_says_once_how_long_its_first_token_was_held_back(
    pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch, threshold_s: float, lines_sent: int
) -> None:
    monkeypatch.setattr(carried, "MIN_HELD_BACK_S", threshold_s)
    assert cut_of(pod).continued(pod.url).data.count(HELD_BACK_LINE_START) == lines_sent


def test_refused_record_counts_as_no_failed_request_because_the_router_resumes_it(
    pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch, counted_refusals: list[str]
) -> None:
    cut = cut_of(pod)
    assert "more tokens" in cut.refusal(pod.url, body={**cut.body, "max_tokens": 2})
    monkeypatch.setattr(pod.manager.tokenizer, "chat_template", "Be brief. " + pod.manager.tokenizer.chat_template)
    assert "another prompt" in cut.refusal(pod.url)
    assert counted_refusals == []


def test_full_queue_refuses_a_resumed_request_as_any_other(
    pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch, counted_refusals: list[str]
) -> None:
    cut = cut_of(pod)
    monkeypatch.setattr(pod.manager.failover.dispatcher, "sheds", lambda _: True)
    response = cut.post(pod.url)
    assert response.status_code == 503 and RESUME_HEADER.decode() not in response.headers
    assert counted_refusals == ["queue_full"]


def test_known_poison_request_is_refused_with_a_record_too(pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch) -> None:
    cut = cut_of(pod)
    monkeypatch.setattr(pod.manager.failover.dispatcher.detector.refused, "find", lambda _: "It was poison.")
    assert "It was poison" in cut.post(pod.url).text and pod.requests == []


def test_suspect_that_returns_with_a_record_is_judged_as_any_retry(
    pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch
) -> None:
    cut, arrivals = cut_of(pod), []
    monkeypatch.setattr(pod.manager.failover.dispatcher.detector, "on_arrival", arrivals.append)
    cut.continued(pod.url)
    assert len(arrivals) == 1


def test_batch_whose_later_prompt_is_too_long_here_leaves_nothing_behind(
    pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch
) -> None:
    cut = cut_of(pod, ("/generate", {**GENERATE[1], "text": ["hi", "hi " * 200]}))
    for limit in ("context_len", "max_req_len", "max_req_input_len"):
        monkeypatch.setattr(pod.manager, limit, 100)
    response = cut.post(pod.url)
    assert response.status_code in (400, 409) and pod.requests == [], response.text


def test_body_limit_applies_to_the_body_and_not_to_the_record(
    pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch
) -> None:
    cut, call = cut_of(pod), BodyLimit.__call__

    async def limited(limit: BodyLimit, *arguments: Any) -> None:
        monkeypatch.setattr(limit, "most", 300)
        await call(limit, *arguments)

    monkeypatch.setattr(BodyLimit, "__call__", limited)
    assert len(cut.record) > 300 and cut.post(pod.url).status_code == 200
    assert cut.post(pod.url, body={**cut.body, "rid": "r" * 300}).status_code == 413


def test_second_resume_of_a_record_replaces_the_first(pod: ScriptedPod) -> None:
    """A proxy has closed only the router's side of the first."""
    cut = cut_of(pod)
    with httpx.stream("POST", pod.url + cut.path, **cut.request(body={**cut.body, "max_tokens": 1500})) as first:
        assert cut.continued(pod.url).said()[0].endswith(f" w{TOKENS - 1}")
        with pytest.raises(httpx.TransportError):
            first.read()


def test_record_resumes_only_one_stream_at_a_time(pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ClientConnection, "abort", lambda _: None)
    monkeypatch.setattr(middleware, "REPLACE_TIMEOUT_S", 0.01)
    cut = cut_of(pod)
    with httpx.stream("POST", pod.url + cut.path, **cut.request(body={**cut.body, "max_tokens": 1500})):
        assert "running here already" in cut.refusal(pod.url)


# ---- lines


async def test_record_of_another_cluster_is_refused() -> None:
    record = Lines(KEY).write(["a"], 0.0)
    assert (await Lines(KEY).read(record)).draws == ["a"]
    with pytest.raises(BadRecordError, match="cluster key"):
        await Lines(b"x" * 40).read(record)


async def test_record_expires_after_its_last_line_and_not_after_its_first(monkeypatch: pytest.MonkeyPatch) -> None:
    start, writer, record = time.time(), Lines(KEY), b""
    for elapsed_s in range(0, 10 * 3600, 20):
        monkeypatch.setattr(time, "time", lambda elapsed_s=elapsed_s: start + elapsed_s)
        record += writer.write(["a"], elapsed_s)
    for clock_ahead_s in (-600, 600):
        monkeypatch.setattr(time, "time", lambda ahead_s=clock_ahead_s: start + 10 * 3600 + ahead_s)
        assert len((await Lines(KEY).read(record)).draws) == 10 * 180
    monkeypatch.setattr(time, "time", lambda: start + 11 * 3600)
    with pytest.raises(BadRecordError, match="expired"):
        await Lines(KEY).read(record)


def test_request_digest_ignores_only_what_a_router_changes() -> None:
    def digest(body: Any, **options: Any) -> bytes:
        return request_digest("/generate", b"", json.dumps(body, **options).encode())

    body = {"text": "ü", "sampling_params": [{"max_new_tokens": 9, "top_k": 1}]}
    rewritten = {"rid": "r", "text": "ü", "sampling_params": [{"max_new_tokens": 5, "top_k": 1}], "routed_dp_rank": 1}
    assert digest(body) == digest(rewritten, ensure_ascii=False, indent=1)
    assert digest({"messages": [{"rid": 1}]}) != digest({"messages": [{"rid": 2}]})
    assert digest({"text": "a", "top_p": float("nan")}) != digest({"text": "b", "top_p": float("nan")})
