"""Resumable streams across several frontends, over HTTP: forwarding, adoption and refusals."""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path
from types import SimpleNamespace

import httpx
import msgspec
import pytest

from kevlar_testing.certificates import certificate
from kevlar_testing.fakes.cluster_world import eventually
from kevlar_testing.fakes.frontend_fakes import plan
from kevlar_testing.fakes.peer_messages import opened
from kevlar_testing.fakes.peer_nodes import Cluster, Events, ids, play
from kevlar_testing.ports import free_port
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core import clock
from sglang_kevlar.streams.peers import forward, takeover
from sglang_kevlar.streams.peers import records as records_module
from sglang_kevlar.streams.peers.forward import FORWARDED
from sglang_kevlar.streams.peers.startup import identity_of
from sglang_kevlar.streams.resumable.lineage import EventId
from sglang_kevlar.streams.resumable.stream_id import rid_of

pytestmark = pytest.mark.gate

WORDS = ["one", "two", "three", "four"]


def say(cluster: Cluster, name: str, *words: str | None, prompt: str = "p") -> None:
    for word in words:
        cluster[name].say[prompt].put_nowait(word)


# ---- forwarding


def test_request_is_forwarded_to_the_frontend_that_runs_it():
    async def script(c: Cluster) -> None:
        say(c, "a", *WORDS, None)
        first = await c.answer("a")
        second = await c.answer("b")
        assert first.status_code == second.status_code == 200 and second.content == first.content
        rid = first.headers["x-kevlar-request-id"]
        assert (
            second.headers["x-kevlar-request-id"] == rid
            and second.headers["content-type"] == "text/event-stream; charset=utf-8"
        )
        events = first.content.split(b"\n\n")[:-1]
        rest = await c.answer("b", last_event_id=ids(events)[1])
        assert rest.content.split(b"\n\n")[:-1] == events[2:]
        url = f"{c['b'].url}/kevlar/requests/{rid}"
        assert (await c.client.get(url)).json()["state"] == "ended"
        # An EventSource that has all events is told not to reconnect, and the connection stays usable.
        over = await c.client.get(f"{url}/stream", headers={"Last-Event-ID": ids(events)[-1]})
        assert over.status_code == 204 and over.content == b"" and over.headers["x-kevlar-request-id"] == rid
        assert (await c.client.get(f"{url}/stream")).content == first.content
        assert (await c.client.get(f"{url}/stream?from=2")).content.split(b"\n\n")[:-1] == events[1:]
        assert c["a"].started == ["p"] and not c["b"].started

    play(script)


def test_forwarded_response_is_streamed_as_it_is_generated():
    # A response's headers come with its first token.
    async def script(c: Cluster) -> None:
        say(c, "a", "zero")
        async with c.post("a") as first, c.post("b") as second:
            assert first.status_code == second.status_code == 200
            one, other = Events(first), Events(second)
            for word in WORDS:
                say(c, "a", word)
                await one.next()
                await other.next()
            say(c, "a", None)
            assert await other.all() == await one.all()
            assert [b'"zero' in event for event in one.got] == [True] * 5 + [False]

    play(script)


def test_non_streaming_request_is_forwarded_too():
    async def script(c: Cluster) -> None:
        say(c, "a", *WORDS, None)
        answers = await asyncio.gather(
            c.answer("a", body={"stream": False}), _later(c.answer("b", body={"stream": False}))
        )
        assert {answer.content for answer in answers} == {b'{"text":"one two three four"}'}
        assert c["a"].started == ["p"] and not c["b"].started

    play(script)


async def _later(coroutine):
    await asyncio.sleep(0.2)
    return await coroutine


def test_different_request_with_the_same_key_is_refused_by_every_frontend():
    async def script(c: Cluster) -> None:
        say(c, "a", *WORDS, None)
        await c.answer("a")
        other = await c.answer("b", prompt="another")
        assert other.status_code == 422 and "another request" in other.text
        wanted = await c.answer("b", x_kevlar_request_id="x")
        assert wanted.status_code == 409

    play(script)


def test_every_frontend_checks_the_principal():
    async def script(c: Cluster) -> None:
        say(c, "a", *WORDS, None)
        first = await c.answer("a", authorization="Bearer one")
        rid = first.headers["x-kevlar-request-id"]
        for name in "ab":
            url = f"{c[name].url}/kevlar/requests/{rid}"
            assert (await c.client.get(url, headers={"authorization": "Bearer one"})).status_code == 200
            for other in ({}, {"authorization": "Bearer two"}):
                assert (await c.client.get(url, headers=other)).status_code == 404
        say(c, "b", "mine", None)
        mine = await c.answer("b", authorization="Bearer two")
        assert b"mine" in mine.content and mine.headers["x-kevlar-request-id"] != rid
        await c.lose("a")
        assert (await c.answer("b", authorization="Bearer two")).content == mine.content
        assert (await c.answer("b", authorization="Bearer one")).content == first.content

    play(script)


def test_only_its_id_opens_a_stream_at_any_frontend_also_after_an_adoption():
    async def script(c: Cluster) -> None:
        say(c, "a", *WORDS, None)
        first = await c.answer("a", body={"rid": "mine"})
        stream_id = first.headers["x-kevlar-request-id"]

        async def check(name: str) -> None:
            url = f"{c[name].url}/kevlar/requests"
            for guess in ("mine", rid_of(stream_id)):
                assert (await c.client.get(f"{url}/{guess}/stream")).status_code == 404
            own = await c.client.get(f"{url}/{stream_id}/stream")
            assert own.content == first.content and own.headers["x-kevlar-request-id"] == stream_id

        await check("a")
        await check("b")
        await c.lose("a")
        c["b"].records.directory._missing.clear()  # or else an unknown stream gets 503 for a while
        await check("b")

    play(script)


def test_request_that_no_frontend_has_is_not_found():
    async def script(c: Cluster) -> None:
        for name in "ab":
            missing = await c.client.get(f"{c[name].url}/kevlar/requests/unknown")
            assert missing.status_code == 404 and "no frontend has this request" in missing.text
            begun = await c.answer(name, key="new", last_event_id="r:1.0~a1")
            assert begun.status_code == 404
            begun = await c.answer(name, key="new", x_kevlar_request_id="r")
            assert begun.status_code == 404
        assert not c["a"].started and not c["b"].started

    play(script, "abc")


@pytest.mark.parametrize("is_news_late", [False, True])
def test_expiry_reason_comes_from_the_frontend_that_had_the_stream(is_news_late):
    async def script(c: Cluster) -> None:
        say(c, "a", "one", None)
        rid = (await c.answer("a")).headers["x-kevlar-request-id"]
        if is_news_late:
            c["a"].records._publish = lambda message: 0  # so the peer still takes "a" for the owner
        c["a"].runs.requests.retention = 0.0
        await eventually(lambda: not len(c["a"].runs.requests))
        for answer in (await c.client.get(f"{c['a'].url}/kevlar/requests/{rid}"), await c.answer("a")):
            assert answer.status_code == 410 and "--stream-retention" in answer.text

    play(script)


def test_forwarded_request_is_not_forwarded_again():
    """The receiver of a forwarded request responds itself, even if it knows the owner."""

    async def script(c: Cluster) -> None:
        say(c, "a", *WORDS, None)
        await c.answer("a")
        there = await c.answer("b", **{FORWARDED: "c"})
        assert there.status_code == 503 and "frontend a has this request" in there.text
        new = await c.answer("b", key="new", **{FORWARDED: "c"})
        assert new.status_code == 404 and not c["b"].started
        # Two frontends each believe that the other owns the request.
        source = c["a"].records.directory._peers["b"]
        record = next(iter(c["b"].records.directory._peers["a"].records.values()))
        c["a"].runs.abandon("", record.opened.rid, "a test")
        source.records["", record.opened.rid] = record
        source.by_key["", "k"] = ("", record.opened.rid)
        answer = await c.answer("a", x_kevlar_request_id=record.opened.stream_id)
        assert answer.status_code in (404, 409, 503)

    play(script)


def test_forwarded_path_has_no_root_path():
    def path(raw: str, root: str) -> str:
        return forward.path_of({"raw_path": raw.encode(), "root_path": root})

    assert path("/root/generate", "/root") == path("/generate", "/root") == path("/generate", "") == "/generate"
    assert path("/rooted/generate", "/root") == "/rooted/generate"


# ---- adoption


def test_stream_is_adopted_twice_in_a_row():
    async def script(c: Cluster) -> None:
        say(c, "a", "one")
        async with c.post("a") as response:
            events = Events(response)
            await events.next()
            rid = response.headers["x-kevlar-request-id"]
            await c.lose("a")
        say(c, "b", "two")
        async with c.post("c", last_event_id=events.last_id) as response:
            more = Events(response)
            await more.next()
            await c.lose("b")
        say(c, "c", "three", None)
        rest = await c.answer("c", last_event_id=more.last_id)
        got = events.got + more.got + rest.content.split(b"\n\n")[:-1]
        assert ids(got) == [f"{rid}:1.0~a1", f"{rid}:2.0~b1", f"{rid}:3.0~c1", f"{rid}:3.1~c1"]
        assert (await c.answer("c")).content.split(b"\n\n")[:-1] == got

    play(script, "abc")


def test_successor_without_the_record_does_not_block_the_client():
    async def script(c: Cluster) -> None:
        say(c, "a", "one")
        async with c.post("a") as response:
            events = Events(response)
            await events.next()
            c["b"].records.directory._peers["a"].begin()  # b is connected to a, and has not received its records yet
            await c.lose("a")
        say(c, "c", "two", None)
        rest = await c.answer("c", last_event_id=events.last_id)
        assert rest.status_code == 200 and b"one two" in rest.content, rest.text

    play(script, "abc")


def test_restarted_frontend_does_not_deny_a_stream_that_a_peer_may_have():
    async def script(c: Cluster) -> None:
        # a's records of b are from before b crashed.
        c["a"].records.directory._peers["b"].apply(opened("r", principal=""))
        begun = {"key": "key-r", "last_event_id": "r:1.0~b1"}
        missing = c["b"].records.directory._missing
        missing["c"] = clock.monotonic()
        unsure = await c.answer("a", **begun)
        assert unsure.status_code == 503 and unsure.headers["retry-after"] == "1" and "frontend c may" in unsure.text
        missing.clear()
        assert (await c.answer("a", **begun)).status_code == 404

    play(script)


def test_request_without_output_restarts_even_if_it_is_a_batch():
    async def script(c: Cluster) -> None:
        for key, body in (("k1", {}), ("k2", {"n": 3}), ("k3", {"stream": False})):
            task = asyncio.ensure_future(c.answer("a", prompt=key, key=key, body=body))
            await eventually(lambda key=key: key in c["a"].started)
            task.cancel()
        await c.whole()
        await asyncio.sleep(0.1)
        await c.lose("a")
        for key, body in (("k1", {}), ("k2", {"n": 3}), ("k3", {"stream": False})):
            say(c, "b", *WORDS, None, prompt=key)
            answer = await c.answer("b", prompt=key, key=key, body=body)
            assert answer.status_code == 200 and b"one two three four" in answer.content
        assert sorted(c["b"].started) == ["k1", "k2", "k3"]

    play(script)


def test_batch_with_delivered_output_is_refused_with_the_reason():
    async def script(c: Cluster) -> None:
        say(c, "a", "one")
        async with c.post("a", body={"n": 2}) as response:
            events = Events(response)
            await events.next()
            await c.lose("a")
        answer = await c.answer("b", body={"n": 2})
        assert answer.status_code == 409 and "a batch, or several choices" in answer.text
        assert rid_of(response.headers["x-kevlar-request-id"]) in answer.text and not c["b"].started

    play(script)


def test_responses_api_is_not_resumed_after_its_first_token():
    async def script(c: Cluster) -> None:
        say(c, "a", "one")
        async with c.post("a", path="/v1/responses") as response:
            events = Events(response)
            await events.next()
            await c.lose("a")
        answer = await c.answer("b", path="/v1/responses", last_event_id=events.last_id)
        assert "cannot be continued" in answer.text and b'data: "' not in answer.content

    play(script)


def test_only_resuming_clients_wait_for_a_lost_frontend(monkeypatch: pytest.MonkeyPatch):
    """A client with partial output is told to retry; a new request is served."""
    monkeypatch.setattr(records_module, "LOST_PEER_TIMEOUT_S", 0.5)

    async def script(c: Cluster) -> None:
        await c.lose("a")
        begun = await c.answer("b", key="begun", last_event_id="r:3.0~zz")
        assert begun.status_code == 503 and begun.headers["retry-after"] == "1"
        say(c, "b", "one", None)
        assert (await c.answer("b", key="new")).status_code == 200
        await asyncio.sleep(0.6)
        assert (await c.answer("b", key="begun", last_event_id="r:3.0~zz")).status_code == 404

    play(script)


def test_adoption_without_capacity_is_refused_and_succeeds_on_retry(monkeypatch: pytest.MonkeyPatch):
    async def script(c: Cluster) -> None:
        say(c, "a", "one")
        async with c.post("a") as response:
            events = Events(response)
            await events.next()
            c["b"].runs.requests._max_streams = 0
            await c.lose("a")
        full = await c.answer("b", last_event_id=events.last_id)
        assert full.status_code == 503, full.text
        c["b"].runs.requests._max_streams = 10
        say(c, "b", "two", None)
        rest = await c.answer("b", last_event_id=events.last_id)
        assert rest.status_code == 200 and b"one two" in rest.content

    play(script)


# ---- hung and unreachable peers


@pytest.mark.parametrize("begun", [True, False])
def test_hung_peer_does_not_block_clients(begun: bool):
    """The hung peer's session ends when the lease expires, but its HTTP connections stay open."""

    async def script(c: Cluster) -> None:
        if begun:
            say(c, "a", "one")
        first = asyncio.ensure_future(c.answer("a"))
        await eventually(lambda: c["a"].started)
        async with asyncio.timeout(20):
            if begun:
                async with c.post("b") as response:
                    events = Events(response)
                    await events.next()
                    c["a"].hangs()
                    with pytest.raises(httpx.TransportError):
                        await events.next()
            else:
                second = asyncio.ensure_future(c.answer("b"))
                await asyncio.sleep(0.3)
                assert not second.done()
                c["a"].hangs()
                answer = await second
                assert answer.status_code == 503 and answer.headers["retry-after"] == "1"
            say(c, "b", "two", None)
            rest = await c.answer("b", **({"last_event_id": events.last_id} if begun else {}))
        assert rest.status_code == 200 and b"two" in rest.content
        first.cancel()

    play(script)


def test_unreachable_peer_gives_a_retryable_503():
    async def script(c: Cluster) -> None:
        say(c, "a", "one", None)
        await c.answer("a")
        peers = c["b"].records.identities
        peers["a"] = msgspec.structs.replace(peers["a"], url="http://127.0.0.1:1")
        answer = await c.answer("b")
        assert answer.status_code == 503 and "is unreachable" in answer.text and answer.headers["retry-after"] == "1"

    play(script)


@pytest.mark.io
async def test_peer_certificate_may_be_issued_for_another_name(tmp_path: Path):
    """Clients may know only the name of a load balancer. A host without the peer's certificate is rejected."""
    port, files = free_port(), certificate(tmp_path)
    launch = msgspec.structs.replace(plan(KevlarArgs(frontend_name="a", listen="127.0.0.1:1")), port=port)
    identity = identity_of(launch, SimpleNamespace(ssl_certfile=files[0], enable_ssl_refresh=False))
    assert identity is not None
    secure = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    secure.load_cert_chain(*files)

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        writer.close()

    scope = {"method": "GET", "raw_path": b"/", "headers": []}
    forwarder = forward.Forwarder("b")
    async with await asyncio.start_server(answer, "127.0.0.1", port, ssl=secure):
        assert (await forwarder.ask(identity.url, scope, b"", certificate=identity.certificate)).status == 204
        with pytest.raises(forward.UnreachableError):
            await forwarder.ask(identity.url, scope, b"", certificate=bytes(32))
        await forwarder.close()


def test_advertised_url_and_warning_for_a_loopback_host(caplog: pytest.LogCaptureFixture):
    cases = [
        ("0.0.0.0", "10.0.0.1", "http://10.0.0.1:5"),
        ("10.9.9.9", "10.0.0.1", "http://10.9.9.9:5"),
        ("::", "fd00::1", "http://[fd00::1]:5"),
        ("127.0.0.1", "127.0.0.1", "http://127.0.0.1:5"),
        ("127.0.0.1", "10.0.0.1", "http://10.0.0.1:5"),
    ]
    for host, advertise, url in cases:
        assert not caplog.text
        args = KevlarArgs(frontend_name="a", listen=f"{'[::1]' if ':' in host else advertise}:1", advertise=advertise)
        launch = msgspec.structs.replace(plan(args), host=host, port=5)
        identity = identity_of(launch, SimpleNamespace(ssl_certfile=None))
        assert identity is not None and identity.url == url
    assert "--host 127.0.0.1: frontends on other hosts cannot" in caplog.text


@pytest.mark.io
async def test_forwarder_does_not_reuse_connections():
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        await reader.read(1)  # then close the connection, as after an idle timeout
        writer.close()

    scope = {"method": "POST", "raw_path": b"/", "headers": []}
    forwarder = forward.Forwarder("b")
    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        for _ in range(2):
            asked = await forwarder.ask(url, scope, b"")
            assert asked.status == 204
        await forwarder.close()


def test_client_disconnect_ends_the_forwarded_request():
    async def script(c: Cluster) -> None:
        say(c, "a", "one")
        async with c.post("a") as first, c.post("b") as second:
            await Events(first).next()
            await Events(second).next()
            (run,) = c["a"].runs._runs.values()
            assert run.retained.clients == 2
        await eventually(lambda: run.retained.clients == 0)

    play(script)


# ---- duplicate starts, and shutdown


def test_request_started_on_two_frontends_at_once_is_served_by_one():
    """Neither frontend knows the other's run. b's run is abandoned before its client has received any of it."""

    async def script(c: Cluster) -> None:
        a, b = c["a"], c["b"]
        # Delay the messages between the two frontends.
        sends = {}
        for node in (a, b):
            sends[node.name], node.frontend.links.send = node.frontend.links.send, lambda *_: None
            node.held = []
            node.frontend.links.send = lambda name, messages, node=node: node.held.append((name, messages))
        tasks = [asyncio.ensure_future(c.answer(name)) for name in "ab"]
        await eventually(lambda: a.started and b.started)
        say(c, "b", "of b")
        await asyncio.sleep(0.1)
        for node in (a, b):
            node.frontend.links.send = sends[node.name]
            for name, messages in node.held:
                node.frontend.links.send(name, messages)
        await eventually(
            lambda: b.records.directory.find(("", "k"), None, "", None, 1e9).__class__.__name__ == "Remote"
        )
        say(c, "a", *WORDS, None)
        answers = await asyncio.gather(*tasks)
        assert [answer.status_code for answer in answers] == [200, 200]
        assert answers[0].content == answers[1].content and b"of b" not in answers[0].content
        assert len({answer.headers["x-kevlar-request-id"] for answer in answers}) == 1

    play(script)


def test_key_is_reusable_immediately_after_a_refusal():
    async def script(c: Cluster) -> None:
        c["a"].runs._sweep = lambda: None  # the next sweep may be far away
        for _ in range(3):
            bad = await c.client.post(f"{c['a'].url}/generate", content=b"[]", headers={"Idempotency-Key": "k"})
            assert bad.status_code == 400
        say(c, "a", "one", None)
        assert (await c.answer("a")).status_code == 200

    play(script)


def test_frontend_that_shuts_down_adopts_nothing_and_its_streams_are_adopted():
    """A frontend that shuts down adopts no streams, and its peers adopt its own."""

    async def script(c: Cluster) -> None:
        say(c, "a", "one")
        say(c, "b", "one", prompt="of b")
        async with c.post("a") as first, c.post("b", prompt="of b", key="kb") as second:
            await Events(first).next()
            await Events(second).next()
            node = c.nodes.pop("a")
            await node.close()
            await eventually(lambda: "p" in c["b"].started)
            await asyncio.sleep(0.1)
            assert node.started == ["p"]

    play(script)


def test_adoption_is_skipped_if_the_client_returns_first(caplog: pytest.LogCaptureFixture):
    async def script(c: Cluster) -> None:
        say(c, "a", "one")
        async with c.post("a") as first:
            events = Events(first)
            await events.next()
            node = c["b"]
            taken = []
            node.records.adopt = taken.extend
            await c.lose("a")
        (found,) = taken
        say(c, "b", "two", None)
        rest = await c.answer("b", last_event_id=events.last_id)
        assert rest.status_code == 200
        await node.peers._adopt_all(taken)
        assert node.peers.adopt(found) is node.runs.find("", "k")
        assert node.started == ["p"]

    play(script)


def test_last_event_id_is_parsed_into_tag_and_offset():
    assert takeover._parse_event_id("r:x:7.2~a1") == takeover._parse_event_id("r:7~a1") == EventId("a1", 7)
    assert [takeover._parse_event_id(other) for other in ("r:7.2", "r~a1", "", None)] == [None] * 4
