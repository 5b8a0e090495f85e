"""Foreign or faulty peers are refused with a reason, cost little, and do not disturb a healthy peer."""

from __future__ import annotations

import contextlib
import os
import socket as tcp
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import pytest
import zmq
from hypothesis import given, settings
from hypothesis import strategies as st

from kevlar_testing.fakes.cluster_world import (
    LEASE,
    READY,
    SAME,
    TIMEOUT_S,
    EventRecorder,
    dialling,
    listening,
    made_key,
    turn,
)
from sglang_kevlar.cluster import server_socket, sockets
from sglang_kevlar.cluster.dialler import Dialler
from sglang_kevlar.cluster.listener import Listener
from sglang_kevlar.cluster.protocol import (
    CLUSTER_VERSION,
    BadFrameError,
    BeatMessage,
    Identity,
    JoinMessage,
    OutputsMessage,
    OverMessage,
    RefusedMessage,
    RequestsMessage,
    WelcomeMessage,
    decode,
    encode,
    from_group,
    refusal_of_other_version,
    to_group,
)
from sglang_kevlar.cluster.sessions.link import Ended, Joined, NotJoined
from sglang_kevlar.config import keys
from sglang_kevlar.config.addresses import split_address
from sglang_kevlar.config.keys import ClusterKey

pytestmark = pytest.mark.gate


class World:
    """A frontend with one healthy peer. Tests connect further peers to the frontend."""

    def __init__(self, listener: Listener, heard: EventRecorder, key: ClusterKey) -> None:
        self.listener, self.heard, self.key = listener, heard, key
        self.good: Dialler
        self.at_good: EventRecorder
        self._echoes = 0

    @property
    def session(self) -> str:
        return self.heard.of(Joined)[0].session

    def turn(self, until: Callable[[], object]) -> None:
        turn(self.listener, self.good, until=until)

    def is_served(self) -> None:
        """The healthy peer receives a request and replies, still in its original session."""
        self._echoes += 1
        payload = b"echo %d" % self._echoes
        self.listener.requests(self.session, 1, payload)
        self.turn(lambda: any(event.payload == payload for event in self.at_good.of(RequestsMessage)))
        self.good.outputs(1, payload)
        self.turn(lambda: any(event.payload == payload for event in self.heard.of(OutputsMessage)))
        assert not [ended for ended in self.heard.of(Ended) if ended.session == self.session]


@pytest.fixture
def world() -> Iterator[World]:
    key = made_key()
    with listening(key, LEASE) as (listener, heard):
        world = World(listener, heard, key)
        with dialling(listener.address, key, "good") as (world.good, world.at_good):
            world.turn(lambda: world.at_good.of(WelcomeMessage))
            yield world


@pytest.fixture
def context() -> Iterator[zmq.Context]:
    context = zmq.Context()
    context.linger = 0
    yield context
    context.destroy(linger=0)


def raw(context: zmq.Context, world: World) -> zmq.Socket[bytes]:
    """An authenticated peer that sends arbitrary frames."""
    peer = context.socket(zmq.DEALER)
    keys.secure_client(peer, world.key)
    peer.setsockopt(zmq.RECONNECT_IVL, sockets.NEVER_RECONNECT_MS)
    peer.connect(f"tcp://{world.listener.address}")
    return peer


def answer(peer: zmq.Socket[bytes], world: World) -> Any:
    world.turn(lambda: peer.poll(0))
    return to_group.decode(peer.recv())


def join(name: str = "bad", session: str = "bad-1", **changes: Any) -> JoinMessage:
    return JoinMessage(
        session=session,
        identity=Identity(name=name, host="host", instance="bad"),
        configuration=msgspec.structs.replace(SAME, **changes),
        state=READY,
    )


def open_files() -> int:
    return len(os.listdir("/proc/self/fd"))


def resident() -> int:
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")


@pytest.mark.parametrize("which", ["another key", "no key"])
def test_peer_without_the_key_is_refused_with_a_reason(world: World, which: str) -> None:
    key = made_key() if which == "another key" else None
    with dialling(world.listener.address, key, "stranger") as (stranger, heard):
        turn(world.listener, world.good, stranger, until=lambda: heard.of(NotJoined))
        assert "the handshake failed with" in heard.of(NotJoined)[0].reason
        assert ("with the cluster key" in heard.of(NotJoined)[0].reason) is (key is not None)
    world.is_served()
    assert len(world.heard.of(Joined)) == 1


def test_group_with_a_key_is_refused_by_a_frontend_without_one() -> None:
    with listening(None) as (listener, _), dialling(listener.address, made_key()) as (dialler, heard):
        turn(listener, dialler, until=lambda: heard.of(NotJoined))
        assert "the cluster key" in heard.of(NotJoined)[0].reason


GARBAGE = {
    "nothing": b"",
    "noise": bytes(range(256)),
    "text": b"GET / HTTP/1.1\r\n\r\n",
    "truncated": encode(join())[:-5],
    "trailing": encode(join()) + b"x",
    "unknown tag": msgspec.msgpack.encode({"type": "obey", "session": "s"}),
    "unknown field": msgspec.msgpack.encode({"type": "over", "session": "s", "reason": "", "more": 1}),
    "of the other direction": encode(WelcomeMessage(session="s", frontend="f", lease=3.0)),
    "negative": msgspec.msgpack.encode({"type": "beat", "session": "s", "number": -1, "seen": 0}),
    "huge text": msgspec.msgpack.encode({"type": "over", "session": "s", "reason": "x" * 100_000}),
    "a name of another shape": msgspec.msgpack.encode({"type": "over", "session": "a\nb", "reason": ""}),
    "nested": b"\x91" * 100_000,
}


def test_garbage_from_an_authenticated_peer_gets_one_reply_and_is_disconnected(
    world: World, context: zmq.Context
) -> None:
    before = world.listener.connections
    peers = {what: raw(context, world) for what in GARBAGE}
    for what, peer in peers.items():
        for _ in range(5):
            peer.send(GARBAGE[what])
        over = answer(peer, world)
        assert isinstance(over, OverMessage) and "not a message of this protocol" in over.reason, what
        world.is_served()
    world.turn(lambda: world.listener.connections == before)
    time.sleep(0.1)
    assert not [what for what, peer in peers.items() if peer.poll(0)], "told twice"


def test_multi_frame_message_is_rejected(world: World, context: zmq.Context) -> None:
    peer = raw(context, world)
    peer.send_multipart([b"a", b"b", b"c"])
    assert "a message of 3 frames" in answer(peer, world).reason
    world.is_served()


def test_garbage_from_a_joined_group_ends_only_its_session(world: World, context: zmq.Context) -> None:
    peer = raw(context, world)
    peer.send(encode(join()))
    assert isinstance(answer(peer, world), WelcomeMessage)
    peer.send(b"garbage")
    world.turn(lambda: world.heard.of(Ended))
    assert (world.heard.of(Ended)[0].session, world.heard.of(Ended)[0].kind) == ("bad-1", "protocol")
    world.is_served()


def test_oversized_frame_closes_its_connection(
    world: World, context: zmq.Context, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_socket, "MAX_FRAME_BYTES", 1 << 16)
    with listening(world.key) as (small, heard):
        peer = context.socket(zmq.DEALER)
        keys.secure_client(peer, world.key)
        peer.setsockopt(zmq.RECONNECT_IVL, sockets.NEVER_RECONNECT_MS)
        peer.connect(f"tcp://{small.address}")
        peer.send(encode(join()))
        turn(small, until=lambda: heard.of(Joined))
        peer.send(bytes(1 << 17))
        turn(small, until=lambda: heard.of(Ended))
        assert heard.of(Ended)[0].kind == "closed"


@pytest.mark.parametrize(
    "opening",
    [
        {"type": "join", "version": CLUSTER_VERSION + 1, "what": ["else"]},
        {"type": "ask", "version": 1},
        {"type": "ask_weights", "rank": 0},
        {"type": "devices", "payload": b"{}"},
    ],
    ids=lambda opening: opening["type"],
)
def test_another_version_is_refused_in_one_line_whatever_the_other_fields(
    world: World, context: zmq.Context, opening: dict[str, object], caplog
) -> None:
    peer = raw(context, world)
    peer.send(msgspec.msgpack.encode({"session": "s-1", **opening}))
    refused = answer(peer, world)
    assert isinstance(refused, RefusedMessage) and refused.session == "s-1" and refused.retry_s is None
    assert f"version {CLUSTER_VERSION} on the listening host and version {opening.get('version', 1)} " in refused.reason
    (line,) = caplog.messages
    assert refused.reason in line
    world.is_served()


def test_frames_of_other_sessions_and_earlier_connections_are_not_delivered(world: World, context: zmq.Context) -> None:
    stolen = world.session
    frames = [
        encode(OutputsMessage(session=stolen, number=0, epoch=1, payload=b"forged")),
        encode(OutputsMessage(session=stolen, number=1, epoch=1, payload=b"forged")),
        encode(OverMessage(session=stolen, reason="forged")),
        encode(BeatMessage(session=stolen, number=7, seen=7)),
    ]
    for data in frames:
        peer = raw(context, world)
        peer.send(data)
        if data is not frames[2]:
            over = answer(peer, world)
            assert isinstance(over, OverMessage) and over.session == stolen
        world.is_served()
    peer = raw(context, world)
    peer.send(encode(join()))
    assert isinstance(answer(peer, world), WelcomeMessage)
    peer.send(frames[0])
    world.turn(lambda: world.heard.of(Ended))
    assert world.heard.of(Ended)[0].session == "bad-1"
    # Replay everything after the session has ended: that starts a new session.
    again = raw(context, world)
    again.send(encode(join("good", stolen)))
    assert isinstance(answer(again, world), RefusedMessage)
    assert not [event for event in world.heard.of(OutputsMessage) if event.payload == b"forged"]
    world.is_served()


def connect(world: World) -> tcp.socket:
    host, port = split_address(world.listener.address)
    return tcp.create_connection((host, port), timeout=TIMEOUT_S)


@pytest.fixture
def foreign_sockets() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as stack:
        yield stack


def open_half(world: World, foreign_sockets: contextlib.ExitStack, says: str) -> list[tcp.socket]:
    """500 connections that never finish their handshake, to a listener that allows 100."""
    held: list[tcp.socket] = []
    for number in range(500):
        stranger = foreign_sockets.enter_context(connect(world))
        held.append(stranger)
        if says != "nothing":
            with contextlib.suppress(OSError):
                stranger.send(b"\xff")
        if number % 20 == 0:
            world.listener.poll(0.0)
            world.good.poll(0.0)
            assert world.listener.connections <= 100
    world.is_served()
    return held


@pytest.mark.parametrize("says", ["nothing", "a byte at a time"])
def test_half_open_connections_are_bounded(
    monkeypatch: pytest.MonkeyPatch, foreign_sockets: contextlib.ExitStack, says: str
) -> None:
    """No timeout expires here, so only the limit closes connections."""
    monkeypatch.setattr(keys, "_HANDSHAKE_TIMEOUT_MS", 3_600_000)
    monkeypatch.setattr(server_socket, "UNJOINED_TIMEOUT_S", 3_600)
    monkeypatch.setattr(server_socket, "MAX_CONNECTIONS", 100)
    key = made_key()
    with listening(key) as (listener, heard):
        world = World(listener, heard, key)
        with dialling(listener.address, key, "good") as (world.good, world.at_good):
            world.turn(lambda: world.at_good.of(WelcomeMessage))
            before = open_files()
            held = open_half(world, foreign_sockets, says)
            # The foreign peers' own sockets are in this process too. ZMQ's thread closes the others when it has a core.
            world.turn(lambda: open_files() - before - len(held) < 150)
            world.is_served()


@pytest.mark.parametrize("says", ["nothing", "a byte at a time"])
def test_half_open_connections_time_out(
    monkeypatch: pytest.MonkeyPatch, foreign_sockets: contextlib.ExitStack, says: str
) -> None:
    monkeypatch.setattr(keys, "_HANDSHAKE_TIMEOUT_MS", 1_500)
    monkeypatch.setattr(server_socket, "MAX_CONNECTIONS", 100)
    key = made_key()
    with listening(key) as (listener, heard):
        world = World(listener, heard, key)
        with dialling(listener.address, key, "good") as (world.good, world.at_good):
            world.turn(lambda: world.at_good.of(WelcomeMessage))
            held = open_half(world, foreign_sockets, says)
            with dialling(listener.address, key, "another") as (another, at_another):
                turn(listener, world.good, another, until=lambda: at_another.of(WelcomeMessage))
                end = time.monotonic() + TIMEOUT_S
                while listener.connections > 2:
                    assert time.monotonic() < end, "they stay"
                    if says != "nothing":
                        for stranger in held:
                            with contextlib.suppress(OSError):
                                stranger.send(b"\0")
                    turn(listener, world.good, another, until=lambda: True)
                    for each in (listener, world.good, another):
                        each.poll(0.01)
            world.is_served()


def test_authenticated_connections_that_do_not_join_are_bounded_and_time_out(
    monkeypatch: pytest.MonkeyPatch, world: World, context: zmq.Context
) -> None:
    monkeypatch.setattr(server_socket, "MAX_CONNECTIONS", 30)
    monkeypatch.setattr(server_socket, "UNJOINED_TIMEOUT_S", 3.0)
    peers = [raw(context, world) for _ in range(100)]
    world.turn(lambda: world.listener.connections > 20)
    world.is_served()
    world.turn(lambda: world.listener.connections <= 31)
    world.turn(lambda: world.listener.connections == 1)
    world.is_served()
    del peers  # referenced until here, so that only the listener has closed connections


def test_connection_flood_does_not_disturb_a_joined_peer(world: World) -> None:
    over = threading.Event()
    made = [0]

    def flood() -> None:
        while not over.is_set():
            with contextlib.suppress(OSError), connect(world) as stranger:
                stranger.send(b"GET / HTTP/1.1\r\n\r\n")
                made[0] += 1

    thread = threading.Thread(target=flood)
    thread.start()
    try:
        world.turn(lambda: made[0] > 50)
        for _ in range(50):
            world.is_served()
        with dialling(world.listener.address, world.key, "another") as (another, heard):
            turn(world.listener, world.good, another, until=lambda: heard.of(WelcomeMessage))
    finally:
        over.set()
        thread.join()
    world.turn(lambda: world.listener.connections == 1)
    world.is_served()


def test_garbage_flood_from_an_authenticated_peer_uses_bounded_memory(world: World) -> None:
    over = threading.Event()
    sent = [0]

    def flood() -> None:
        context = zmq.Context()
        while not over.is_set():
            peer = raw(context, world)
            peer.setsockopt(zmq.SNDTIMEO, 100)
            peer.setsockopt(zmq.LINGER, 0)
            for _ in range(200):
                with contextlib.suppress(zmq.Again):
                    peer.send(bytes(1 << 18))
                    sent[0] += 1 << 18
            peer.close()
        context.term()

    before = resident()
    thread = threading.Thread(target=flood)
    thread.start()
    try:
        world.turn(lambda: sent[0] > 512 << 20)
        for _ in range(20):
            world.is_served()
    finally:
        over.set()
        thread.join()
    # The flood's own sockets are in this process, too.
    assert resident() - before < 256 << 20
    world.turn(lambda: world.listener.connections == 1)
    world.is_served()


def test_self_chosen_routing_id_is_ignored(world: World, context: zmq.Context) -> None:
    peer = context.socket(zmq.DEALER)
    peer.setsockopt(zmq.ROUTING_ID, b"me")
    keys.secure_client(peer, world.key)
    peer.connect(f"tcp://{world.listener.address}")
    peer.send(encode(join()))
    world.is_served()
    assert not peer.poll(100) and len(world.heard.of(Joined)) == 1


def test_group_leaves_a_frontend_that_sends_garbage(context: zmq.Context) -> None:
    bad = context.socket(zmq.ROUTER)
    port = bad.bind_to_random_port("tcp://127.0.0.1")
    with dialling(f"127.0.0.1:{port}", None) as (dialler, heard):
        turn(dialler, until=lambda: bad.poll(0))
        bad.send_multipart([bad.recv_multipart()[0], b"garbage"])
        turn(dialler, until=lambda: heard.of(NotJoined))
        assert "not a message of this protocol" in heard.of(NotJoined)[0].reason
        # The next attempt is accepted, and then receives garbage.
        turn(dialler, until=lambda: bad.poll(0))
        sender, data = bad.recv_multipart()
        session = from_group.decode(data).session
        bad.send_multipart([sender, encode(WelcomeMessage(session=session, frontend="bad", lease=3.0))])
        turn(dialler, until=lambda: heard.of(WelcomeMessage))
        bad.send_multipart([sender, b"two", b"frames"])
        turn(dialler, until=lambda: heard.of(Ended))
        assert heard.of(Ended)[0].kind == "protocol"


# Decoding of single frames.

GOOD = [
    encode(join()),
    encode(OutputsMessage(session="s", number=3, epoch=1, payload=b"abc")),
    encode(BeatMessage(session="s", number=3, seen=2)),
    encode(OverMessage(session="s", reason="r")),
]


@given(st.binary(max_size=300))
@settings(max_examples=150)
def test_any_frame_decodes_or_raises_bad_frame_error(data: bytes) -> None:
    for decoder in (from_group, to_group):
        with contextlib.suppress(BadFrameError):
            decode(decoder, data)
    refusal_of_other_version(data)


@given(st.sampled_from(GOOD), st.data())
@settings(max_examples=150)
def test_damaged_frame_is_rejected_or_within_all_limits(frame: bytes, data: st.DataObject) -> None:
    at = data.draw(st.integers(0, len(frame) - 1))
    damaged = frame[:at] + data.draw(st.binary(max_size=3)) + frame[at + data.draw(st.integers(0, 3)) :]
    try:
        message = decode(from_group, damaged)
    except BadFrameError as problem:
        assert 0 < len(str(problem)) <= 200
        return
    assert encode(decode(from_group, encode(message))) == encode(message)
