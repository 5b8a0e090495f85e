"""KV replication between hosts: authentication, and connections that break, stall or are slow."""

from __future__ import annotations

import contextlib
import random
import re
import socket
import threading
import time
import zlib
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import msgspec
import psutil
import pytest
import zmq
from zmq.utils.monitor import recv_monitor_message

from kevlar_testing.fakes.shadow_transports import World, make_world
from kevlar_testing.fakes.shadow_world import LAYOUT, ORIGIN, content, sequence
from kevlar_testing.forged import with_the_same_crc
from kevlar_testing.waiting import eventually
from sglang_kevlar.config import keys
from sglang_kevlar.kv import transport as transports
from sglang_kevlar.kv.replication import sender as sender_module
from sglang_kevlar.kv.replication import server as server_module
from sglang_kevlar.kv.replication import sockets as sockets_module
from sglang_kevlar.kv.replication.protocol import (
    AcceptMessage,
    AckMessage,
    EndedMessage,
    RefuseMessage,
    ResyncMessage,
    Run,
)
from sglang_kevlar.kv.replication.sockets import CONNECTIONS, Network
from sglang_kevlar.kv.transport import TransportError
from sglang_kevlar.kv.transport.shared_memory import SharedMemory

pytestmark = pytest.mark.gate


def new_key() -> keys.ClusterKey:
    secret = keys.generate().encode()
    return keys.ClusterKey(secret, zmq.curve_public(secret))


@pytest.fixture(params=["tcp", "mooncake"])
def world(request, tmp_path, monkeypatch) -> Iterator[World]:
    monkeypatch.setattr(sender_module, "ACK_TIMEOUT_S", 2.0)
    monkeypatch.setattr(sender_module, "HEARTBEAT_INTERVAL_S", 0.2)
    yield from make_world(request.param, tmp_path, monkeypatch)


only_tcp = pytest.mark.parametrize("world", ["tcp"], indirect=True)


@pytest.fixture
def networks(world) -> Iterator[Networks]:
    """Networks of one cluster. All sockets must be closed before teardown."""
    made = Networks()
    yield made
    world.end()
    made.close()


class Networks:
    def __init__(self) -> None:
        self.key = new_key()
        self._made: list[Network] = []

    def one(self, key: keys.ClusterKey | str | None = "") -> Network:
        self._made.append(Network(self.key if isinstance(key, str) else key))
        return self._made[-1]

    def close(self) -> None:
        for network in self._made:
            network.close()


def test_blocks_arrive_over_tcp(world, networks):
    store = world.store(network=networks.one())
    assert store.endpoint.startswith("tcp://127.0.0.1:")
    source = world.source(network=networks.one()).to(store).linked()
    source.send(sequence(1, 20), b"request")
    assert store.has(sequence(1, 20)) == 20
    assert source.counters.resyncs == store.counters.rejected_frames == 0
    # A source of the same launch, over the Unix socket.
    beside = world.source(group=1).to(store, endpoint=store.file).linked()
    beside.send(sequence(2, 20))
    assert store.has(sequence(2, 20)) == 20


@only_tcp
@pytest.mark.parametrize("whose", ["nobody's", "another cluster's"])
def test_peer_without_the_cluster_key_is_rejected(world, networks, whose, monkeypatch):
    monkeypatch.setattr(sender_module, "ACK_TIMEOUT_S", 0.1)
    store = world.store(network=networks.one())
    stranger = world.source(network=networks.one(None if whose == "nobody's" else new_key()))
    stranger.to(store)
    eventually(lambda: stranger.counters.resyncs >= 3)
    assert stranger.sender.link is None and not store.server._sessions
    assert store.counters.rejected_frames == 0, "its frames do not even come so far"
    world.source(group=1, network=networks.one()).to(store).linked().send(sequence(1, 3))


def test_only_loopback_is_allowed_without_a_cluster_key():
    network = Network(None)
    for host in ("0.0.0.0", "192.0.2.1", "a.host.invalid"):
        with pytest.raises(TransportError, match="without a cluster key"):
            network.bind(host)
        with pytest.raises(TransportError, match="without a cluster key"):
            network.dial(f"tcp://{host}:1")
    for host in ("127.0.0.1", "localhost", "::1"):
        with contextlib.suppress(TransportError):  # there may be no IPv6
            listening = network.listen(port := network.bind(host), 1)
            network.dial(port.endpoint).close()
            listening.close()
    network.close()


def test_listening_on_a_foreign_address_reports_an_error():
    network = Network(new_key())
    for host in ("192.0.2.1", "a.host.invalid"):
        with pytest.raises(TransportError, match=f"cannot listen on {host}"):
            network.bind(host)
    network.close()


@only_tcp
def test_remote_peer_cannot_use_the_shared_memory_transport(world, networks):
    store = world.store(network=networks.one())
    peer = world.peer(store, network=networks.one())
    assert isinstance(peer.ask(peer.hello), AcceptMessage)
    refused = peer.ask(msgspec.structs.replace(peer.hello, transport="shm", window=peer.session))
    assert isinstance(refused, RefuseMessage) and "does not accept" in refused.reason


@only_tcp
def test_groups_of_two_launches_may_have_one_name(world, networks):
    store = world.store(network=networks.one())
    one, other = (world.peer(store, network=networks.one(), epoch=epoch) for epoch in (5, 1))
    other.hello = msgspec.structs.replace(other.hello, launch="another")
    for number in range(2):
        for peer in (one, other):
            if not number:
                assert isinstance(peer.ask(peer.hello), AcceptMessage)
            assert isinstance(peer.ask(peer.parcel(sequence(1, 2), number)), AckMessage)
    assert len(store.server._sessions) == 2


@only_tcp
def test_oversized_message_disconnects_the_peer(world, networks, monkeypatch):
    monkeypatch.setattr(sockets_module, "MAX_FRAME_BYTES", 1 << 20)
    store = world.store(network=networks.one())
    peer, good = (world.peer(store, network=networks.one(), group=group) for group in range(2))
    for each in (peer, good):
        assert isinstance(each.ask(each.hello), AcceptMessage)
    peer.raw(b"x" * (2 << 20))
    heard = None
    for _ in range(20):
        # Messages sent before the disconnect is noticed are lost with the connection.
        peer.say(EndedMessage(session=peer.session, sequence=0, requests=[b"r"]))
        if (heard := peer.hears(0.5)) is not None:
            break
    assert isinstance(heard, ResyncMessage), "it has another connection"
    assert isinstance(good.ask(good.parcel(sequence(1, 2), 0)), AckMessage)


@only_tcp
def test_garbage_on_the_port_does_not_disturb_replication(world, networks):
    store = world.store(network=networks.one())
    source = world.source(network=networks.one()).to(store).linked()
    host, _, port = store.endpoint.removeprefix("tcp://").rpartition(":")
    for data in (
        b"",
        b"GET / HTTP/1.1\r\n\r\n",
        random.randbytes(1000),
        b"\xff" + b"\0" * 8 + b"\x7f\3\0CURVE" + b"\0" * 60,
    ):
        with socket.create_connection((host, int(port))) as stranger:
            stranger.sendall(data)
    source.send(sequence(1, 20))
    assert store.has(sequence(1, 20)) == 20
    assert source.counters.resyncs == store.counters.rejected_frames == 0


# -- the connections of one link


def connections_by_io_thread(ports: list[int]) -> list[int]:
    """How many ends of connections to ``ports`` each I/O thread of this process serves. Each has an epoll instance."""
    connections = [each for each in psutil.Process().net_connections("tcp") if each.status == psutil.CONN_ESTABLISHED]
    ends = {each.fd for each in connections if each.laddr.port in ports or each.raddr.port in ports}
    counts = []
    for descriptor in Path("/proc/self/fdinfo").iterdir():
        with contextlib.suppress(FileNotFoundError):
            counts.append(len(ends & set(map(int, re.findall(r"^tfd: +(\d+)", descriptor.read_text(), re.MULTILINE)))))
    return [count for count in counts if count]


@only_tcp
def test_each_connection_of_a_link_has_its_own_thread_on_both_sides_and_an_equal_share(world, networks, monkeypatch):
    monkeypatch.setattr(sender_module, "ACK_TIMEOUT_S", 60.0)
    store, arrived = world.store(network=networks.one()), {}
    in_order = store.server._in_order

    def record(connection, message, payload) -> None:
        arrived[message.sequence] = connection
        in_order(connection, message, payload)

    monkeypatch.setattr(store.server, "_in_order", record)
    source = world.source(network=networks.one()).to(store).linked().send(sequence(1, 60))
    assert store.has(sequence(1, 60)) == 60 and source.counters.resyncs == 0
    assert list(Counter(arrived[number] for number in range(10 * CONNECTIONS)).values()) == [10] * CONNECTIONS
    ports = [int(store.endpoint.rpartition(":")[2]), *store.server._ports[1].extra_ports]
    assert connections_by_io_thread(ports) == [1] * 2 * CONNECTIONS


@only_tcp
def test_extra_ports_need_the_cluster_key_too(world, networks):
    store = world.store(network=networks.one())
    # This peer knows the cluster's public key, and so completes the handshake until its own key is checked.
    stranger_key = new_key()
    for port in store.server._ports[1].extra_ports:
        with zmq.Context.instance().socket(zmq.DEALER) as stranger:
            keys.secure_client(stranger, stranger_key)
            stranger.curve_serverkey, stranger.linger = networks.key.public, 0
            with stranger.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_HANDSHAKE_FAILED_AUTH) as events:
                stranger.connect(f"tcp://127.0.0.1:{port}")
                assert recv_monitor_message(events)["event"] == zmq.EVENT_HANDSHAKE_FAILED_AUTH
                stranger.disable_monitor()


def test_only_kv_that_travels_with_its_messages_gets_further_connections(world, networks):
    store = world.store(network=networks.one())
    remote, local = world.peer(store, network=networks.one()), world.peer(store, group=1)
    assert len(remote.ask(remote.hello).extra_ports) == (CONNECTIONS - 1) * (world.transport_name == "tcp")
    assert not local.ask(local.hello).extra_ports


class Connections:
    """The connections of a session, over which the test sends one message at a time."""

    def __init__(self, world: World, networks: Networks) -> None:
        self.store = world.store(network=networks.one())
        network = networks.one()
        self.peers = [world.peer(self.store, network=network) for _ in range(CONNECTIONS + 1)]
        self.first = self.peers[0]
        assert isinstance(self.first.ask(self.first.hello), AcceptMessage)
        [self.session] = self.store.server._sessions.values()
        self.keys = sequence(1, 8)

    def send(self, connection: int, number: int) -> None:
        """Send the block ``number`` as the message ``number``."""
        runs = [Run(1, self.keys[number - 1] if number else None, ORIGIN)]
        parcel = self.first.parcel(self.keys[number : number + 1], number, runs=runs)
        self.peers[connection].raw(msgspec.msgpack.encode(parcel), content(self.keys[number]).tobytes())

    def send_early(self, connection: int, number: int) -> None:
        self.send(connection, number)
        eventually(lambda: number in self.session.early)


@only_tcp
def test_messages_that_overtake_others_are_stored_in_their_order(world, networks):
    link = Connections(world, networks)
    for connection, number in (2, 2), (1, 1), (1, 4):
        link.send_early(connection, number)
    assert link.store.has(link.keys) == 0
    for number, acknowledged in (0, 2), (3, 4):
        link.send(0, number)
        assert link.first.hears(60).sequence == acknowledged
        assert link.store.has(link.keys) == acknowledged + 1
    assert not link.session.early and link.store.counters.rejected_frames == 0


@only_tcp
@pytest.mark.parametrize(
    ("connection", "number", "limit"), [(0, 3, 9), (1, 2, 9), (1, 4, 2)], ids=["lost", "repeated", "too many"]
)
def test_session_restarts_when_an_early_message_cannot_wait(world, networks, monkeypatch, connection, number, limit):
    monkeypatch.setattr(server_module, "MAX_EARLY_MESSAGES", limit)
    link = Connections(world, networks)
    link.send_early(1, 1)
    link.send_early(2, 2)
    link.send(connection, number)
    assert link.first.hears(60).reason == f"received frame {number}, expected 0"
    assert link.store.has(link.keys) == 0


@only_tcp
def test_a_connection_that_replaces_a_broken_one_is_told_to_restart(world, networks):
    link = Connections(world, networks)
    link.send_early(1, 1)
    link.send_early(2, 2)
    link.send(CONNECTIONS, 0)
    assert isinstance(link.peers[CONNECTIONS].hears(60), ResyncMessage)
    assert link.store.has(link.keys) == 0


class FaultyProxy:
    """A proxy between a source and a store, which can cut, hold or slow the connection at a given byte."""

    def __init__(self, endpoint: str) -> None:
        host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
        self._there = (host, int(port))
        self._listening = socket.create_server(("127.0.0.1", 0))
        self.endpoint = f"tcp://127.0.0.1:{self._listening.getsockname()[1]}"
        #: bytes to the store that pass before the connection ends; None: all
        self.cut_after: int | None = None
        self.passes = threading.Event()
        self.passes.set()
        self.connections = 0
        self._pairs: list[socket.socket] = []
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near, _ = self._listening.accept()
                far = socket.create_connection(self._there)
                self._pairs += [near, far]
                self.connections += 1
                for source, target, forth in ((near, far, True), (far, near, False)):
                    threading.Thread(target=self._pump, args=(source, target, forth), daemon=True).start()

    def _pump(self, source: socket.socket, target: socket.socket, forth: bool) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(4096):
                self.passes.wait()
                if forth and self.cut_after is not None:
                    data, left = data[: self.cut_after], self.cut_after - len(data)
                    self.cut_after = max(0, left)
                    target.sendall(data)
                    if left <= 0:
                        self.cut_after = None
                        break
                    continue
                target.sendall(data)
        for end in (source, target):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
            end.close()

    def close(self) -> None:
        self.passes.set()
        self._listening.close()
        for end in self._pairs:
            end.close()


@pytest.fixture
def cable(world, networks) -> Iterator[tuple]:
    store = world.store(network=networks.one())
    cable = FaultyProxy(store.endpoint)
    source = world.source(network=networks.one())
    source.to(store, endpoint=cable.endpoint).linked()
    yield store, cable, source
    cable.close()


@only_tcp
@pytest.mark.parametrize("after", [1, 200, 777, 1500])
def test_link_recovers_from_a_disconnect_in_the_middle_of_a_parcel(cable, after):
    store, cable, source = cable
    source.send(sequence(1, 5))
    cable.cut_after = after
    keys = sequence(2, 30)
    eventually(lambda: source.offer(keys, b"request") and source.counters.resyncs >= 1, 10)
    source.send(keys, b"request", 10)
    assert store.has(keys) == 30 and store.has(sequence(1, 5)) == 5
    assert cable.connections >= 2


@only_tcp
def test_link_recovers_from_a_disconnect_while_idle(cable):
    """The store's replies are lost meanwhile."""
    store, cable, source = cable
    keys = sequence(1, 6)
    source.send(keys)
    link = source.sender.link
    cable.cut_after = 0
    eventually(lambda: source.sender.link not in (None, link), 10)
    assert source.counters.resyncs >= 1
    source.send(keys)
    assert store.has(keys) == 6


@only_tcp
@pytest.mark.parametrize("busy", [True, False])
def test_link_recovers_from_a_silently_dead_connection(cable, busy, monkeypatch):
    monkeypatch.setattr(sender_module, "ACK_TIMEOUT_S", 0.5)
    store, cable, source = cable
    keys = sequence(1, 60)
    cable.passes.clear()
    for _ in range(400):
        if busy:
            source.offer(keys, b"request")
        time.sleep(0.005)
    eventually(lambda: source.counters.resyncs >= 1 and not source.counters.linked)
    assert source.slowest < 0.1 and source.most_staged <= source.sender.window_bytes
    assert source.sender.free_blocks() == 0, "nothing is copied for nobody"
    cable.passes.set()
    eventually(lambda: source.sender.link is not None, 20)
    source.send(keys, b"request", 10)
    assert store.has(keys) == 60


# -- bytes written by a third party


class UnauthenticatedMemory(SharedMemory):
    """Shared memory that others may write to, as Mooncake's windows."""

    authentic = False


@pytest.mark.parametrize("transport", [UnauthenticatedMemory, SharedMemory])
@pytest.mark.parametrize("world", ["tcp"], indirect=True)
def test_digest_detects_a_checksum_collision_on_an_unauthenticated_transport(world, transport, monkeypatch):
    monkeypatch.setattr(transports, "xxh3_64_intdigest", zlib.crc32)
    monkeypatch.setattr(World, "transport", lambda self: transport())
    store = world.store()
    peer = world.peer(store)
    assert isinstance(peer.ask(peer.hello), AcceptMessage)
    keys = sequence(1, 2)
    parcel = peer.parcel(keys, 0)
    true = content(keys[1]).tobytes()
    forged = with_the_same_crc(true, 7)
    assert zlib.crc32(forged) == zlib.crc32(true) == parcel.checksums[1] and forged != true
    peer.window.bytes[LAYOUT.block_bytes : 2 * LAYOUT.block_bytes] = list(forged)
    answer = peer.ask(parcel)
    if transport is UnauthenticatedMemory:
        assert isinstance(answer, ResyncMessage) and "digest" in answer.reason
        assert store.has(keys) == 1
    else:
        assert isinstance(answer, AckMessage), "a checksum is against accident"


@pytest.mark.parametrize("transport", [UnauthenticatedMemory, SharedMemory])
@pytest.mark.parametrize("world", ["tcp"], indirect=True)
def test_parcel_with_missing_or_unexpected_digests_is_rejected(world, transport, monkeypatch):
    monkeypatch.setattr(World, "transport", lambda self: transport())
    store = world.store()
    wrong = [[], [b"x" * 16]] if transport is UnauthenticatedMemory else [[b"x" * 16] * 2]
    for digests in [*wrong, [b""] * 2, [b"x" * 15] * 2]:
        peer = world.peer(store)
        assert isinstance(peer.ask(peer.hello), AcceptMessage)
        assert isinstance(peer.ask(peer.parcel(sequence(1, 2), 0, digests=digests)), ResyncMessage)
    assert len(store.store) == 0
