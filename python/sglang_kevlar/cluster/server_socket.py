"""A frontend's listening socket. It maps ZMQ senders to connections, and reports when a connection closes.

ZMQ's monitor identifies connections by file descriptor, and each frame carries the descriptor on which it arrived. So a
sender's first frame identifies its connection. But the kernel reuses descriptors. Therefore all monitor events from
*before* a frame are read before the frame is trusted, and a sender whose connection has closed stays ignored.

The number of connections is limited, and connections that do not join are closed.
"""

from __future__ import annotations

import contextlib
import os
import socket as tcp
from collections import deque
from dataclasses import dataclass

import zmq

from sglang_kevlar.cluster.protocol import MAX_FRAME_BYTES
from sglang_kevlar.cluster.sockets import (
    MAX_READ_BYTES,
    MAX_READ_FRAMES,
    RECEIVE_HWM,
    SEND_HWM,
    UNIX,
    Arrival,
    Closed,
    Frame,
    Malformed,
    Monitor,
    WatchedSocket,
    receive,
)
from sglang_kevlar.config.addresses import is_loopback, join_address, split_address
from sglang_kevlar.config.keys import ClusterKey, ClusterKeyError, admit_only, limit_frames, secure_server

#: Limit of connections in any state. Above it, the oldest connection without a session is closed.
MAX_CONNECTIONS = 512
#: A connection without a session is closed after this time.
UNJOINED_TIMEOUT_S = 10.0
#: Time from the last message to a peer until its connection is closed. The peer should close it first.
CLOSE_GRACE_S = 1.0
#: How long the frames of a closed connection are still read before the close is reported.
LATE_FRAMES_WINDOW_S = 0.2
#: How many disconnected senders are remembered, so that their late frames are dropped.
MAX_FORGOTTEN = 4_096


@dataclass
class _Connection:
    fd: int
    #: Monotonic time at which the connection was accepted.
    accepted: float
    #: The peer's ZMQ routing id, known from its first frame on.
    sender: bytes | None = None
    joined: bool = False
    #: After `hang_up`, the deadline for closing the connection; None before.
    leaving: float | None = None


class SocketRouter(WatchedSocket):
    """A frontend's ROUTER socket."""

    def __init__(self, address: str, key: ClusterKey | None) -> None:
        """``address``: HOST:PORT, or `UNIX` followed by a socket path. With port 0 the system chooses the port.
        ``key``: the cluster key; None is allowed only on loopback and Unix sockets.

        Raises ClusterKeyError, ValueError, or zmq.ZMQError.
        """
        host, endpoint = "", address
        if not address.startswith(UNIX):
            name, port = split_address(address)
            host = _interface(name)
            endpoint = f"tcp://{join_address(host, port or '*')}"
            if key is None and not is_loopback(host):
                raise ClusterKeyError(f"without a cluster key only a loopback address can be listened on, not {name}")
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._admission = admit_only(self._context, key)
        self._socket = self._context.socket(zmq.ROUTER)
        secure_server(self._socket, key)
        limit_frames(self._socket, MAX_FRAME_BYTES, key)
        for option, value in (
            (zmq.ROUTER_MANDATORY, 1),
            (zmq.SNDHWM, SEND_HWM),
            (zmq.RCVHWM, RECEIVE_HWM),
            (zmq.LINGER, 500),
            (zmq.IPV6, int(":" in host)),
        ):
            self._socket.setsockopt(option, value)
        self._monitor = Monitor(self._context, self._socket, zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED)
        self._connections: dict[int, _Connection] = {}
        self._senders: dict[bytes, _Connection] = {}
        #: Close time and sender of each closed connection whose frames may not all be read yet.
        self._ended: deque[tuple[float, bytes]] = deque()
        self._forgotten: dict[bytes, None] = {}
        try:
            self._socket.bind(endpoint)
        except zmq.ZMQError:
            self.close()
            raise
        bound = self._socket.getsockopt_string(zmq.LAST_ENDPOINT)
        #: The bound address, with the actual port.
        self.address = bound.removeprefix("tcp://").rstrip("\0")

    @property
    def connections(self) -> int:
        return len(self._connections)

    def read(self, now: float) -> tuple[list[Arrival], bool]:
        """Return the received messages and events, and whether more may be pending."""
        arrivals: list[Arrival] = []
        size = 0
        self._read_monitor(now)
        read = 0  # this counts dropped frames, too
        while read < MAX_READ_FRAMES and size < MAX_READ_BYTES:
            frames = receive(self._socket)
            if frames is None:
                self._report_closed(arrivals, now)
                return arrivals, False
            read += 1
            size += sum(map(len, frames))
            sender = frames[0].bytes
            if not self._accept_sender(sender, frames[0], arrivals, now):
                continue
            if len(frames) != 2:
                arrivals.append(Malformed(sender, f"a message of {len(frames) - 1} frames"))
                continue
            arrivals.append(Frame(sender, frames[1].bytes))
        self._report_closed(arrivals, now - LATE_FRAMES_WINDOW_S)
        return arrivals, True

    def send(self, sender: bytes, data: bytes) -> bool:
        """Send without blocking. Returns False if the send queue is full. Drops the message if the peer is gone."""
        try:
            self._socket.send_multipart([sender, data], zmq.NOBLOCK)
        except zmq.Again:
            return False
        except zmq.ZMQError as error:
            if error.errno != zmq.EHOSTUNREACH:
                raise
        return True

    def joined(self, sender: bytes) -> None:
        """Record that the peer has a session, which exempts its connection from the join timeout."""
        if (connection := self._senders.get(sender)) is not None:
            connection.joined = True

    def is_hung_up(self, sender: bytes) -> bool:
        """Whether we have hung up on this peer, so that its remaining frames must be ignored."""
        connection = self._senders.get(sender)
        return connection is not None and connection.leaving is not None

    def hang_up(self, sender: bytes, now: float) -> None:
        """Stop reading from this peer, and close its connection unless the peer does so first."""
        connection = self._senders.get(sender)
        if connection is not None and connection.leaving is None:
            connection.joined = False
            connection.leaving = now + CLOSE_GRACE_S

    def tick(self, now: float) -> None:
        """Close the connections whose deadline has passed."""
        self._read_monitor(now)
        for connection in list(self._connections.values()):
            limit = connection.accepted + UNJOINED_TIMEOUT_S if connection.leaving is None else connection.leaving
            if not connection.joined and now > limit:
                self._force_close(connection, now)

    def close(self) -> None:
        self._monitor.close()
        self._socket.close()
        if self._admission is not None:
            self._admission.stop()
        self._context.term()

    def _read_monitor(self, now: float) -> None:
        """Process the monitor's connection events."""
        while (event := self._monitor.next()) is not None:
            what, fd = event
            if what == zmq.EVENT_ACCEPTED:
                self._connections[fd] = _Connection(fd, now)
                if len(self._connections) > MAX_CONNECTIONS:
                    self._evict_oldest_unjoined(now)
            elif (connection := self._connections.get(fd)) is not None:
                self._on_disconnect(connection, now)

    def _on_disconnect(self, connection: _Connection, now: float) -> None:
        del self._connections[connection.fd]
        if connection.sender is not None:
            self._ended.append((now, connection.sender))

    def _evict_oldest_unjoined(self, now: float) -> None:
        """Close the oldest connection without a session. A peer that has the key joins within milliseconds."""
        oldest = next((each for each in self._connections.values() if not each.joined), None)
        if oldest is not None:
            self._force_close(oldest, now)

    def _accept_sender(self, sender: bytes, frame: zmq.Frame, arrivals: list[Arrival], now: float) -> bool:
        """Whether to accept a frame from this sender. Associates a new sender with its connection."""
        known = self._senders.get(sender)
        if known is not None:
            return known.leaving is None
        if sender in self._forgotten or not _is_generated(sender):
            return False
        fd = int(frame.get(zmq.SRCFD))
        self._read_monitor(now)
        connection = self._connections.get(fd)
        if connection is None:
            return False
        if connection.sender is not None:
            # A connection has only one sender, so the descriptor was reused and the earlier sender is gone.
            if _is_before(sender, connection.sender):
                return False
            arrivals.append(Closed(connection.sender, "the connection closed"))
            self._forget(connection.sender)
            connection.joined, connection.leaving = False, None
        connection.sender = sender
        self._senders[sender] = connection
        return True

    def _report_closed(self, arrivals: list[Arrival], until: float) -> None:
        """Report the connections that closed by ``until``. Their frames have been read, or would take too long to
        read."""
        while self._ended and self._ended[0][0] <= until:
            _, sender = self._ended.popleft()
            if sender in self._senders:
                arrivals.append(Closed(sender, "the connection closed"))
                self._forget(sender)

    def _forget(self, sender: bytes) -> None:
        del self._senders[sender]
        self._forgotten[sender] = None
        if len(self._forgotten) > MAX_FORGOTTEN:
            del self._forgotten[next(iter(self._forgotten))]

    def _force_close(self, connection: _Connection, now: float) -> None:
        """Shut a connection down underneath ZMQ, which has no API for that. To ZMQ it looks as if the peer closed it.

        The descriptor may have been reused by now, so check that it is a connection of this socket. If it is a
        different connection than intended, that peer reconnects.
        """
        self._on_disconnect(connection, now)
        with contextlib.suppress(OSError):
            fd = os.dup(connection.fd)
            try:
                with tcp.socket(fileno=fd) as duplicate:
                    fd = -1
                    if _is_at(duplicate, self.address):
                        duplicate.shutdown(tcp.SHUT_RDWR)
            finally:
                if fd != -1:
                    os.close(fd)


def _is_generated(sender: bytes) -> bool:
    """Whether ZMQ generated this routing id. An id that a peer chose does not reveal the order of connections."""
    return len(sender) == 5 and sender[0] == 0


def _is_before(sender: bytes, other: bytes) -> bool:
    """Whether the routing id ``sender`` was generated before ``other``. ZMQ uses a wrapping 32-bit counter."""
    return (int.from_bytes(sender[1:], "big") - int.from_bytes(other[1:], "big")) % 2**32 >= 2**31


def _is_at(connection: tcp.socket, address: str) -> bool:
    name = connection.getsockname()
    return f"{UNIX}{name}" == address if isinstance(name, str) else name[1] == split_address(address)[1]


def _interface(host: str) -> str:
    """Resolve ``host``, because ZMQ does not resolve names when it binds. Raises ValueError."""
    if host == "*" or ":" in host:
        return host
    try:
        return str(tcp.getaddrinfo(host, None, tcp.AF_INET, tcp.SOCK_STREAM)[0][4][0])
    except OSError as error:
        raise ValueError(f"cannot listen on {host!r}: {error}") from None
