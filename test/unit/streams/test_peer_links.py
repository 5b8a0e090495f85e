"""Sessions between frontends, over real sockets with a key."""

from __future__ import annotations

import asyncio
import functools
import socket
import time

import msgspec
import pytest

from kevlar_testing.fakes.cluster_world import READY, SAME, EventRecorder, eventually, made_key
from kevlar_testing.fakes.peer_frontends import Frontend, linked, play, until_joined
from kevlar_testing.fakes.peer_messages import opened, yielded
from kevlar_testing.ports import free_port
from sglang_kevlar.cluster import lookup
from sglang_kevlar.cluster.dialler import Dialler
from sglang_kevlar.cluster.protocol import Identity
from sglang_kevlar.cluster.sessions.group_session import GroupSession
from sglang_kevlar.cluster.sessions.link import Ended
from sglang_kevlar.streams.peers import links as links_module
from sglang_kevlar.streams.peers.protocol import CompleteMessage, decoder

pytestmark = pytest.mark.gate

KEY = made_key()
A, B, C = (functools.partial(Frontend, name, KEY) for name in "abc")


def test_each_pair_has_one_session_and_the_first_by_name_dials():
    async def script(fs: list[Frontend]) -> None:
        linked(*fs)
        await until_joined(fs)
        a, b, _ = fs
        assert a.handler.peers["b"] == b.identity and b.handler.peers["a"] == a.identity
        assert [sorted(f.links._diallers) for f in fs] == [["b", "c"], ["c"], []]
        assert [len(f.listener.sessions._by_session) for f in fs] == [0, 1, 2]

    play(script, A, B, C)


def test_service_name_resolves_to_all_peers(monkeypatch: pytest.MonkeyPatch):
    port = free_port()
    there = {f"127.0.0.{number}": name for number, name in ((3, "b"), (4, "a"), (5, "c"))}
    found = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, port)) for host in there]
    look_up = socket.getaddrinfo
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda name, *more, **how: found if name == "frontends" else look_up(name, *more, **how)
    )
    monkeypatch.setattr(lookup, "LOOKUP_INTERVAL_S", 0.05)
    monkeypatch.setattr(links_module, "REDIAL_INTERVAL_S", 0.5)

    async def script(fs: list[Frontend]) -> None:
        for frontend in fs:
            frontend.link({}, f"frontends:{port}")
        await until_joined(fs)
        b, a, c = fs
        assert [sorted(f.links._dialled) for f in (a, b, c)] == [["b", "c"], ["c"], []]
        a.links.send("c", [CompleteMessage()])
        c.links.send("a", [opened("r")])
        await eventually(lambda: c.handler.messages and a.handler.messages)
        await asyncio.sleep(1.0)  # the frontends ask again which peer is at each address that they do not dial
        assert all([what for what, _ in f.handler.log] == ["joined", "joined"] for f in fs)

    play(script, *(functools.partial(Frontend, name, KEY, address=f"{host}:{port}") for host, name in there.items()))


def test_messages_arrive_in_order_in_both_directions():
    async def script(fs: list[Frontend]) -> None:
        linked(*fs)
        await until_joined(fs)
        a, b = fs
        for number in range(200):
            # The records grow, so that a late one is as large as several early ones.
            records = [yielded("r", number, number, b"x" * (number * 100)), CompleteMessage()]
            a.links.send("b", records)
            b.links.send("a", [*records, opened(f"r{number}")])
            if number % 50 == 0:
                await asyncio.sleep(0)
        await eventually(lambda: len(b.handler.messages) == 400 and len(a.handler.messages) == 600)
        assert [m.number for m in b.handler.messages if not isinstance(m, CompleteMessage)] == list(range(200))
        assert [m.rid for m in a.handler.messages[2::3]] == [f"r{number}" for number in range(200)]

    play(script, A, B)


def test_messages_are_split_into_payloads_that_fit_a_frame(monkeypatch: pytest.MonkeyPatch):
    sizes: list[int] = []
    monkeypatch.setattr(links_module, "MAX_PAYLOAD_BYTES", 10_000)

    async def script(fs: list[Frontend]) -> None:
        linked(*fs)
        await until_joined(fs)
        a, b = fs
        requests = a.links._send_pieces
        a.links._send_pieces = lambda name, pieces: (sizes.append(sum(map(len, pieces))), requests(name, pieces))
        a.links.send("b", [yielded("r", number, number, b"x" * 3_000) for number in range(20)])
        await eventually(lambda: len(b.handler.messages) == 20)
        assert len(sizes) == 7 and max(sizes) <= 10_000

    play(script, A, B)


def test_peer_with_another_cluster_key_is_rejected(caplog: pytest.LogCaptureFixture):
    async def script(fs: list[Frontend]) -> None:
        linked(*fs)
        await eventually(lambda: "cluster key" in caplog.text)
        await asyncio.sleep(1.0)
        assert all(not f.handler.log for f in fs)

    play(script, A, functools.partial(Frontend, "b", made_key()))


@pytest.mark.parametrize("listens", ["a", "b"])
def test_unexpected_peer_is_rejected(listens: str):
    """The peer is rejected whichever side dials."""

    async def script(fs: list[Frontend]) -> None:
        known, stranger = fs
        names = {"a": known.address, "b": known.address} if listens == "a" else {"c": known.address}
        known.link({known.identity.name: known.address, "other": "127.0.0.1:1"})
        stranger.link({stranger.identity.name: stranger.address, **names})
        await asyncio.sleep(1.0)
        assert not known.handler.log and known.listener.sessions._by_session == {}
        assert "joined" not in [what for what, _ in stranger.handler.log] or stranger.handler.log[-1][0] == "left"

    if listens == "a":
        # "0" dials "a" and finds it; "a" does not know of a "0".
        play(script, A, functools.partial(Frontend, "0", KEY))
    else:
        play(script, functools.partial(Frontend, "c", KEY), B)


def test_wrong_frontend_at_an_address_is_rejected(caplog: pytest.LogCaptureFixture):
    async def script(fs: list[Frontend]) -> None:
        a, c = fs
        c.link({"c": c.address, "a": "127.0.0.1:1"})
        a.link({"a": a.address, "b": c.address})
        await eventually(lambda: "there is frontend c, not b" in caplog.text)
        assert "b" not in a.handler.peers and "c" not in a.handler.peers

    play(script, A, C)


def test_peer_that_dials_in_the_wrong_direction_is_rejected():
    async def script(fs: list[Frontend]) -> None:
        (a,) = fs
        a.link({"a": a.address, "b": "127.0.0.1:1"})
        heard = EventRecorder()
        identity = Identity(kind="frontend", name="b", host="h", instance="b1", url="http://b")
        dialler = Dialler(a.address, KEY, GroupSession(identity, SAME, READY, time.monotonic()), heard)
        dialler.start()
        try:
            await eventually(lambda: heard.of(Ended))
        finally:
            dialler.close("the test is over")
        assert heard.of(Ended)[0].reason == "frontend a dials b, not the other way" and not a.handler.log

    play(script, A)


def test_frontends_of_different_releases_join():
    async def script(fs: list[Frontend]) -> None:
        linked(*fs)
        await until_joined(fs)

    play(script, A, functools.partial(B, configuration=msgspec.structs.replace(SAME, version="9.9.0")), C)


def test_frontends_of_other_models_do_not_join(caplog: pytest.LogCaptureFixture):
    other = msgspec.structs.replace(SAME, model_digest="other")

    async def script(fs: list[Frontend]) -> None:
        linked(*fs)
        await eventually(lambda: "permanently refuses this frontend" in caplog.text)
        assert "model_digest" in caplog.text and all(not f.handler.log for f in fs)

    play(script, A, functools.partial(Frontend, "b", KEY, configuration=other))


@pytest.mark.parametrize("speaker", [0, 1])
@pytest.mark.parametrize("payload", [b"", b"\xc1\xc1", b"\x92\x01\x02", msgspec.msgpack.encode([{"type": "new"}])])
def test_undecodable_payload_restarts_the_session(speaker: int, payload: bytes):
    """The session restarts whichever side sends the payload."""

    async def script(fs: list[Frontend]) -> None:
        linked(*fs)
        await until_joined(fs)
        one, other = fs[speaker], fs[1 - speaker]
        name = other.identity.name
        if (session := one.links._sessions.get(name)) is not None:
            one.listener.requests(session, 0, payload)
        else:
            one.links._diallers[name].outputs(0, payload)
        await eventually(lambda: [what for what, _ in other.handler.log] == ["joined", "left", "joined"])
        await until_joined(fs)
        assert not other.handler.messages
        one.links.send(name, [CompleteMessage()])
        await eventually(lambda: other.handler.messages == [CompleteMessage()])

    play(script, A, B)


@pytest.mark.parametrize("speaker", [0, 1])
def test_handler_error_ends_the_session(speaker: int):
    """Otherwise the sender would wait forever for an acknowledgement."""

    async def script(fs: list[Frontend]) -> None:
        linked(*fs)
        await until_joined(fs)
        one, other = fs[speaker], fs[1 - speaker]

        def fail(_: object) -> None:
            raise RuntimeError("a mistake")

        other.handler.on_message = fail
        one.links.send(other.identity.name, [CompleteMessage()])
        await eventually(lambda: ("left", one.identity.name) in other.handler.log)
        other.handler.on_message = lambda _: None
        await until_joined(fs)
        one.links.send(other.identity.name, [CompleteMessage()])
        await eventually(lambda: other.handler.messages == [CompleteMessage()])

    play(script, A, B)


def test_oversized_message_ends_the_session_but_not_the_sender():
    async def script(fs: list[Frontend]) -> None:
        linked(*fs)
        await until_joined(fs)
        a, b = fs
        for one, other in ((a, b), (b, a)):
            one.links.send(other.identity.name, [yielded("r", 0, 1, b"x" * (64 << 20))])
            assert one.handler.log[-1] == ("left", other.identity.name)
            await until_joined(fs)

    play(script, A, B)


def test_restarted_peer_joins_as_a_new_instance():
    async def script(fs: list[Frontend]) -> None:
        linked(*fs)
        await until_joined(fs)
        a, b = fs
        address = b.address
        fs.pop().close()
        await eventually(lambda: a.handler.log[-1] == ("left", "b"))
        a.links.send("b", [CompleteMessage()])  # goes nowhere
        fs.append(Frontend("b", KEY, instance="b2", address=address))
        fs[1].link({"a": a.address})
        await until_joined(fs)
        assert a.handler.peers["b"].instance == "b2"
        await asyncio.sleep(0.05)
        assert not fs[1].handler.messages

    play(script, A, B)


def test_closing_notifies_the_peers_immediately():
    async def script(fs: list[Frontend]) -> None:
        linked(*fs)
        await until_joined(fs)
        a, b, c = fs
        fs.remove(b)
        b.close()
        assert [what for what in b.handler.log if what[0] == "left"] == [("left", "c"), ("left", "a")]
        await eventually(lambda: ("left", "b") in a.handler.log and ("left", "b") in c.handler.log)
        assert set(a.handler.peers) == {"c"} and set(c.handler.peers) == {"a"}

    play(script, A, B, C)


def test_record_lists_survive_a_round_trip():
    records = [opened("r"), yielded("r", 0, 1), CompleteMessage()]
    raw = msgspec.msgpack.encode([msgspec.Raw(msgspec.msgpack.encode(record)) for record in records])
    assert decoder.decode(raw) == records
