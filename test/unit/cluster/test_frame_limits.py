"""A frame of the maximum size arrives, with or without a cluster key, and a larger frame does not."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import zmq

from sglang_kevlar.cluster import server_socket, sockets
from sglang_kevlar.config import keys
from sglang_kevlar.kv.replication import sockets as shadow_sockets
from sglang_kevlar.weights.rank import sockets as weight_sockets

pytestmark = pytest.mark.gate

LIMIT = 1 << 16
#: milliseconds
SOON, NEVER = 10_000, 500


@pytest.fixture(params=["with a key", "without a key"])
def key(request: pytest.FixtureRequest) -> keys.ClusterKey | None:
    if request.param == "without a key":
        return None
    secret = keys.generate().encode()
    return keys.ClusterKey(secret, zmq.curve_public(secret))


@pytest.fixture
def network(key: keys.ClusterKey | None) -> Iterator[shadow_sockets.Network]:
    made = shadow_sockets.Network(key)
    yield made
    made.close()


def check(receiver: zmq.Socket[bytes], sender: zmq.Socket[bytes], limit: int) -> None:
    """Between a source and a store, the first frame describes the second."""
    try:
        for size in (limit - 32, limit):
            sender.send_multipart([b"parcel", bytes(size)])
            assert receiver.poll(SOON), f"{size} bytes did not arrive"
            assert len(receiver.recv_multipart()[-1]) == size
        sender.send_multipart([b"parcel", bytes(limit + 1)])
        assert not receiver.poll(NEVER)
    finally:
        receiver.close(linger=0)
        sender.close(linger=0)


@pytest.mark.parametrize("block", [0, 3 * LIMIT])
def test_frame_limit_applies_to_shadow_blocks(
    network: shadow_sockets.Network, block: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shadow_sockets, "MAX_FRAME_BYTES", LIMIT)
    port = network.bind("127.0.0.1")
    check(network.listen(port, block), network.dial(port.endpoint), max(LIMIT, block))


@pytest.mark.parametrize("over", ["tcp", "ipc"])
def test_frame_limit_applies_to_weight_transfers(
    network: shadow_sockets.Network, over: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shadow_sockets, "MAX_FRAME_BYTES", LIMIT)
    monkeypatch.setattr(weight_sockets, "MAX_MESSAGE_BYTES", 2 * LIMIT)
    source, endpoint = weight_sockets.listen(network, "127.0.0.1" if over == "tcp" else f"ipc://{tmp_path}/weights")
    check(source, network.dial(endpoint), 2 * LIMIT)


def test_largest_frame_passes_both_ways_and_a_larger_one_disconnects_the_group(
    key: keys.ClusterKey | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (server_socket, sockets):
        monkeypatch.setattr(module, "MAX_FRAME_BYTES", LIMIT)
    frontend = server_socket.SocketRouter("127.0.0.1:0", key)
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    group = sockets.Dealer(context, frontend.address, key)
    try:
        assert group.send(bytes(LIMIT))
        at_frontend = next_frame(frontend)
        assert len(at_frontend.data) == LIMIT
        assert frontend.send(at_frontend.sender, bytes(LIMIT))
        assert len(next_frame(group).data) == LIMIT
        assert frontend.send(at_frontend.sender, bytes(LIMIT + 1))
        assert isinstance(next_end(group), sockets.Closed)
    finally:
        group.close()
        frontend.close()
        context.destroy(linger=0)


def next_frame(end: server_socket.SocketRouter | sockets.Dealer) -> sockets.Frame:
    return next(arrival for arrival in arrivals(end) if isinstance(arrival, sockets.Frame))


def next_end(end: server_socket.SocketRouter | sockets.Dealer) -> sockets.Arrival:
    return next(arrival for arrival in arrivals(end) if not isinstance(arrival, sockets.Connected))


def arrivals(end: server_socket.SocketRouter | sockets.Dealer) -> Iterator[sockets.Arrival]:
    for _ in range(SOON // 100):
        sockets.wait(end.sockets, 0.1)
        yield from (end.read(time.monotonic()) if isinstance(end, server_socket.SocketRouter) else end.read())[0]
    raise AssertionError("nothing arrived")
