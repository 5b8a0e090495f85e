"""Kept requests of several frontends over HTTP: read at another, taken up by another, refused by name."""

from __future__ import annotations

import asyncio
import ssl
import time
from pathlib import Path
from types import SimpleNamespace

import httpx
import msgspec
import pytest
from cluster_world import eventually
from peer_messages import opened
from peer_nodes import Cluster, Events, ids, play
from server import free_port
from test_router_start import certificate

from frontend_fakes import plan
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.streams.peers import forward, takeover
from sglang_kevlar.streams.peers import records as records_module
from sglang_kevlar.streams.peers.forward import FORWARDED
from sglang_kevlar.streams.peers.startup import identity_of
from sglang_kevlar.streams.resumable.lineage import EventId

WORDS = ["one", "two", "three", "four"]


def say(cluster: Cluster, name: str, *words: str | None, prompt: str = "p") -> None:
    for word in words:
        cluster[name].say[prompt].put_nowait(word)


# ---- read at another


def test_a_request_is_answered_from_where_it_runs():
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
        # An EventSource that has everything is told to connect no more, and the connection is whole after that.
        over = await c.client.get(f"{url}/stream", headers={"Last-Event-ID": ids(events)[-1]})
        assert over.status_code == 204 and over.content == b"" and over.headers["x-kevlar-request-id"] == rid
        assert (await c.client.get(f"{url}/stream")).content == first.content
        assert (await c.client.get(f"{url}/stream?from=2")).content.split(b"\n\n")[:-1] == events[1:]
        assert c["a"].started == ["p"] and not c["b"].started

    play(script)


def test_it_comes_as_it_is_made():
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


def test_one_without_a_stream_too():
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


def test_another_request_under_the_key_is_refused_from_anywhere():
    async def script(c: Cluster) -> None:
        say(c, "a", *WORDS, None)
        await c.answer("a")
        other = await c.answer("b", prompt="another")
        assert other.status_code == 422 and "another request" in other.text
        wanted = await c.answer("b", x_kevlar_request_id="x")
        assert wanted.status_code == 409

    play(script)


def test_whose_it_is_is_asked_everywhere():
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


def test_what_nobody_has_is_not_found():
    async def script(c: Cluster) -> None:
        for name in "ab":
            missing = await c.client.get(f"{c[name].url}/kevlar/requests/unknown")
            assert missing.status_code == 404 and "no frontend keeps" in missing.text
            begun = await c.answer(name, key="new", last_event_id="r:1.0~a1")
            assert begun.status_code == 404
            begun = await c.answer(name, key="new", x_kevlar_request_id="r")
            assert begun.status_code == 404
        assert not c["a"].started and not c["b"].started

    play(script, "abc")


def test_why_it_is_gone_is_said_by_the_frontend_that_had_it():
    async def script(c: Cluster) -> None:
        say(c, "a", "one", None)
        rid = (await c.answer("a")).headers["x-kevlar-request-id"]
        c["a"].runs.requests.retention = 0.0
        await eventually(lambda: not len(c["a"].runs.requests))
        for answer in (await c.client.get(f"{c['a'].url}/kevlar/requests/{rid}"), await c.answer("a")):
            assert answer.status_code == 410 and "--stream-retention" in answer.text

    play(script)


def test_passing_on_ends():
    """Whoever gets what was passed on answers it itself, also when it knows of somebody else."""

    async def script(c: Cluster) -> None:
        say(c, "a", *WORDS, None)
        await c.answer("a")
        there = await c.answer("b", **{FORWARDED: "c"})
        assert there.status_code == 503 and "frontend a has this request" in there.text
        new = await c.answer("b", key="new", **{FORWARDED: "c"})
        assert new.status_code == 404 and not c["b"].started
        # Of two that each take the other for the one that has it.
        source = c["a"].records.directory._peers["b"]
        record = next(iter(c["b"].records.directory._peers["a"].records.values()))
        c["a"].runs.abandon("", record.opened.rid, "a test")
        source.records["", record.opened.rid] = record
        source.by_key["", "k"] = ("", record.opened.rid)
        answer = await c.answer("a", x_kevlar_request_id=record.opened.rid)
        assert answer.status_code in (404, 409, 503)

    play(script)


def test_where_an_application_is_mounted_is_said_once():
    def path(raw: str, root: str) -> str:
        return forward.path_of({"raw_path": raw.encode(), "root_path": root})

    assert path("/root/generate", "/root") == path("/generate", "/root") == path("/generate", "") == "/generate"
    assert path("/rooted/generate", "/root") == "/rooted/generate"


# ---- taken up by another


def test_it_is_taken_up_by_one_and_again_by_another():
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


def test_one_that_was_chosen_to_go_on_with_it_and_has_no_record_of_it_holds_nobody():
    async def script(c: Cluster) -> None:
        say(c, "a", "one")
        async with c.post("a") as response:
            events = Events(response)
            await events.next()
            c["b"].records.directory._peers["a"].begin()  # b is connected to a, and was not told of its requests yet
            await c.lose("a")
        say(c, "c", "two", None)
        rest = await c.answer("c", last_event_id=events.last_id)
        assert rest.status_code == 200 and b"one two" in rest.content, rest.text

    play(script, "abc")


def test_one_that_has_just_started_again_does_not_end_what_others_may_have():
    async def script(c: Cluster) -> None:
        # What a knows of b is from before b died.
        c["a"].records.directory._peers["b"].apply(opened("r", principal=""))
        begun = {"key": "key-r", "last_event_id": "r:1.0~b1"}
        missing = c["b"].records.directory._missing
        missing["c"] = time.monotonic()
        unsure = await c.answer("a", **begun)
        assert unsure.status_code == 503 and unsure.headers["retry-after"] == "1" and "frontend c may" in unsure.text
        missing.clear()
        assert (await c.answer("a", **begun)).status_code == 404

    play(script)


def test_of_which_nothing_was_given_it_runs_anew_also_a_batch():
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


def test_a_batch_is_refused_by_name_once_something_of_it_was_given():
    async def script(c: Cluster) -> None:
        say(c, "a", "one")
        async with c.post("a", body={"n": 2}) as response:
            events = Events(response)
            await events.next()
            await c.lose("a")
        answer = await c.answer("b", body={"n": 2})
        assert answer.status_code == 409 and "a batch, or several choices" in answer.text
        assert response.headers["x-kevlar-request-id"] in answer.text and not c["b"].started

    play(script)


def test_the_responses_api_is_refused_by_name_after_its_first_token():
    async def script(c: Cluster) -> None:
        say(c, "a", "one")
        async with c.post("a", path="/v1/responses") as response:
            events = Events(response)
            await events.next()
            await c.lose("a")
        answer = await c.answer("b", path="/v1/responses", last_event_id=events.last_id)
        assert "cannot be continued" in answer.text and b'data: "' not in answer.content

    play(script)


def test_what_only_a_lost_frontend_may_have(monkeypatch: pytest.MonkeyPatch):
    """A client that has had something of it waits for that one; one that has had nothing is served."""
    monkeypatch.setattr(records_module, "PATIENCE", 0.5)

    async def script(c: Cluster) -> None:
        await c.lose("a")
        begun = await c.answer("b", key="begun", last_event_id="r:3.0~zz")
        assert begun.status_code == 503 and begun.headers["retry-after"] == "1"
        say(c, "b", "one", None)
        assert (await c.answer("b", key="new")).status_code == 200
        await asyncio.sleep(0.6)
        assert (await c.answer("b", key="begun", last_event_id="r:3.0~zz")).status_code == 404

    play(script)


def test_without_room_it_is_said_and_tried_again(monkeypatch: pytest.MonkeyPatch):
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


# ---- peers that are not well


@pytest.mark.parametrize("begun", [True, False])
def test_a_peer_that_hangs_holds_nobody(begun: bool):
    """Its session ends, with the lease; its connections stay open."""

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


def test_a_peer_whose_http_is_out_of_reach():
    async def script(c: Cluster) -> None:
        say(c, "a", "one", None)
        await c.answer("a")
        c["b"].records.urls["a"] = "http://127.0.0.1:1"
        answer = await c.answer("b")
        assert answer.status_code == 503 and "does not answer" in answer.text and answer.headers["retry-after"] == "1"

    play(script)


def test_the_certificate_of_a_peer_may_have_another_name(tmp_path: Path):
    """Clients may know only the name of a balancer. Whoever has not that certificate is no peer."""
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

    async def main() -> None:
        scope = {"method": "GET", "raw_path": b"/", "headers": []}
        forwarder = forward.Forwarder("b")
        async with await asyncio.start_server(answer, "127.0.0.1", port, ssl=secure):
            assert (await forwarder.ask(identity.url, scope, b"")).status == 204
            with pytest.raises(forward.UnreachableError):
                await forwarder.ask(f"{identity.url[:-64]}{'0' * 64}", scope, b"")
            await forwarder.close()

    asyncio.run(main())


def test_where_others_reach_a_frontend_and_that_they_cannot(caplog: pytest.LogCaptureFixture):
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


def test_no_request_is_sent_on_a_connection_that_may_end():
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        await reader.read(1)  # it has been idle for too long
        writer.close()

    async def main() -> None:
        scope = {"method": "POST", "raw_path": b"/", "headers": []}
        forwarder = forward.Forwarder("b")
        async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
            url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            for _ in range(2):
                asked = await forwarder.ask(url, scope, b"")
                assert asked.status == 204
            await forwarder.close()

    asyncio.run(main())


def test_a_client_that_leaves_ends_what_is_passed_on():
    async def script(c: Cluster) -> None:
        say(c, "a", "one")
        async with c.post("a") as first, c.post("b") as second:
            await Events(first).next()
            await Events(second).next()
            (run,) = c["a"].runs._runs.values()
            assert run.kept.clients == 2
        await eventually(lambda: run.kept.clients == 0)

    play(script)


# ---- begun twice, and ends


def test_one_that_was_begun_at_two_at_once_is_answered_by_one():
    """Neither has heard of the other's: what b has begun is given up before its client has anything of it."""

    async def script(c: Cluster) -> None:
        a, b = c["a"], c["b"]
        # Held back: what is sent to the other.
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


def test_a_key_may_be_used_at_once_when_its_request_was_refused():
    async def script(c: Cluster) -> None:
        c["a"].runs._sweep = lambda: None  # it may be long until the next look
        for _ in range(3):
            bad = await c.client.post(f"{c['a'].url}/generate", content=b"[]", headers={"Idempotency-Key": "k"})
            assert bad.status_code == 400
        say(c, "a", "one", None)
        assert (await c.answer("a")).status_code == 200

    play(script)


def test_ends_in_order():
    """One that ends goes on with nobody's requests, and the others go on with what it had."""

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


def test_what_was_to_be_taken_up_and_is_not(caplog: pytest.LogCaptureFixture):
    """Its client was back first, or its frontend."""

    async def script(c: Cluster) -> None:
        say(c, "a", "one")
        async with c.post("a") as first:
            events = Events(first)
            await events.next()
            node = c["b"]
            taken = []
            node.records.take_up = taken.extend
            await c.lose("a")
        (found,) = taken
        say(c, "b", "two", None)
        rest = await c.answer("b", last_event_id=events.last_id)
        assert rest.status_code == 200
        await node.peers._take_up_all(taken)
        assert node.peers.take_up(found) is node.runs.find("", "k")
        assert node.started == ["p"]

    play(script)


def test_positions_in_last_ids():
    assert takeover._event("r:x:7.2~a1") == takeover._event("r:7~a1") == EventId("a1", 7)
    assert [takeover._event(other) for other in ("r:7.2", "r~a1", "", None)] == [None] * 4
