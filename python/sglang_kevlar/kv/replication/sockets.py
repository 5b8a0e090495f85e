"""ZMQ sockets for KV replication between ranks.

Ranks of one launch use Unix sockets that only the launch's user can access. Ranks on different hosts use TCP, and both
ends must have the cluster key. ZMQ encrypts a connection in one thread, so a link that carries KV has several
connections. Each goes to a port of its own, which ties the connection to one thread at the store too.
"""

from __future__ import annotations

import socket as network
from collections.abc import Sequence
from typing import NamedTuple
from urllib.parse import urlsplit

import zmq

from sglang_kevlar.config.addresses import is_loopback, join_address, split_address
from sglang_kevlar.config.keys import ClusterKey, admit_only, limit_frames, secure_client, secure_server
from sglang_kevlar.kv.transport import TransportError

MAX_FRAME_BYTES = 16 << 20
#: With the sender's or the store's own thread, a link then uses at most four cores on each side.
CONNECTIONS = 3
#: just below the largest allocation that raises glibc's thresholds when it is freed; see mallopt(3)
_HEAP_BYTES = 31 << 20
#: default limit of messages queued for a store that is not reading (ZMQ's high-water mark)
SEND_QUEUE_MESSAGES = 1000
#: Plain integers. The multipart methods of pyzmq compute with enums, while the scheduler's thread waits for the GIL.
_NOBLOCK, _NOBLOCK_MORE = int(zmq.NOBLOCK), int(zmq.NOBLOCK | zmq.SNDMORE)


def listen(endpoint: str, largest: int = 0) -> zmq.Socket[bytes]:
    """Bind the store's socket for ranks of the same launch. For ``largest`` see `Network.listen`."""
    socket = _router(zmq.Context.instance(), largest, None)
    socket.bind(endpoint)
    return socket


class TcpPort(NamedTuple):
    """A listening socket. The rank holds it, so that the store keeps its address when its process is restarted."""

    endpoint: str
    descriptor: int


class Network:
    """A rank's sockets to and from ranks of other hosts."""

    def __init__(self, key: ClusterKey | None) -> None:
        self._key = key
        # A separate context, so that the authentication handler does not apply to SGLang's sockets.
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context(io_threads=CONNECTIONS)
        self._admission = admit_only(self._context, key)
        # CURVE allocates two copies of each frame. Until the process has freed something larger, glibc returns their
        # pages to the kernel every time, and the page faults halve the speed for blocks of some megabytes.
        bytes(_HEAP_BYTES)

    def bind(self, host: str) -> TcpPort:
        """Bind a free port for the store. Raises TransportError."""
        self._check(host)
        try:
            family, *_, address = network.getaddrinfo(host, 0, type=network.SOCK_STREAM)[0]
            takes_ipv4_too = address[0] == "::" and network.has_dualstack_ipv6()  # as ZeroMQ's extra ports do
            listener = network.create_server(address, family=family, dualstack_ipv6=takes_ipv4_too)
        except OSError as error:
            raise TransportError(f"cannot listen on {host}: {error}") from None
        listener.setblocking(False)
        return TcpPort(f"tcp://{join_address(*listener.getsockname()[:2])}", listener.detach())

    def listen(self, port: TcpPort, largest: int) -> zmq.Socket[bytes]:
        """The store's socket on ``port``, whose descriptor it takes over. ``largest``: bytes of a message's payload."""
        socket = _router(self._context, largest, self._key)
        secure_server(socket, self._key)
        socket.setsockopt(zmq.IPV6, "[" in port.endpoint)
        socket.setsockopt(zmq.USE_FD, port.descriptor)
        _use_thread(socket, 0)
        socket.bind(port.endpoint)
        return socket

    def listen_on_extra_ports(self, socket: zmq.Socket[bytes], port: TcpPort) -> list[int]:
        """Bind the socket of `listen` to a free port for each further connection of a link. Returns these ports."""
        socket.setsockopt(zmq.USE_FD, -1)
        ports = []
        for thread in range(1, CONNECTIONS):
            _use_thread(socket, thread)
            socket.bind(_with_port(port.endpoint, "*"))
            ports.append(_split(socket.getsockopt_string(zmq.LAST_ENDPOINT))[1])
        return ports

    def dial(self, endpoint: str, unread: int = SEND_QUEUE_MESSAGES) -> zmq.Socket[bytes]:
        """Connect to a rank's store, which need not be listening yet. Raises TransportError.

        ``unread`` is the maximum number of queued messages.
        """
        is_remote = is_network(endpoint)
        socket: zmq.Socket[bytes] = (self._context if is_remote else zmq.Context.instance()).socket(zmq.DEALER)
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.SNDHWM, unread)
        if is_remote:
            host = urlsplit(endpoint).hostname or ""
            self._check(host)
            socket.setsockopt(zmq.IPV6, ":" in host)
            secure_client(socket, self._key)
            _use_thread(socket, 0)
        socket.connect(endpoint)
        return socket

    def close(self) -> None:
        """Terminate the context. All its sockets must be closed first."""
        if self._admission is not None:
            self._admission.stop()
        self._context.term()

    def _check(self, host: str) -> None:
        if self._key is None and not is_loopback(host):
            raise TransportError(f"without a cluster key there is no shadow to or from {host}")


def dial_extra_ports(socket: zmq.Socket[bytes], endpoint: str, ports: Sequence[int]) -> None:
    """Connect the socket of `Network.dial` to further ports of its store. It then uses its connections in turn."""
    for thread, port in zip(range(1, CONNECTIONS), ports, strict=False):
        _use_thread(socket, thread)
        socket.connect(_with_port(endpoint, port))


def send_frames(socket: zmq.Socket[bytes], frames: Sequence[bytes | memoryview]) -> None:
    """Send one message without blocking, and without copying large frames. Raises zmq.Again if the queue is full."""
    for frame in frames[:-1]:
        socket.send(frame, _NOBLOCK_MORE, copy=False)
    socket.send(frames[-1], _NOBLOCK, copy=False)


def receive_frames(socket: zmq.Socket[bytes]) -> list[zmq.Frame]:
    """Receive one message without blocking or copying. Raises zmq.Again if there is none."""
    frames = [socket.recv(_NOBLOCK, copy=False)]
    while frames[-1].more:
        frames.append(socket.recv(_NOBLOCK, copy=False))
    return frames


def is_network(endpoint: str) -> bool:
    return endpoint.startswith("tcp://")


def _use_thread(socket: zmq.Socket[bytes], thread: int) -> None:
    """Choose the I/O thread of the next bind or connect. By itself, ZMQ may give one thread all connections."""
    socket.setsockopt(zmq.AFFINITY, 1 << thread)


def _with_port(endpoint: str, port: int | str) -> str:
    return f"tcp://{join_address(_split(endpoint)[0], port)}"


def _split(endpoint: str) -> tuple[str, int]:
    return split_address(endpoint.removeprefix("tcp://"))


def _router(context: zmq.Context[zmq.Socket[bytes]], largest: int, key: ClusterKey | None) -> zmq.Socket[bytes]:
    socket: zmq.Socket[bytes] = context.socket(zmq.ROUTER)
    limit_frames(socket, max(MAX_FRAME_BYTES, largest), key)
    socket.setsockopt(zmq.LINGER, 0)
    return socket
