"""The socket at which a frontend accepts connections. It knows which sender has which connection, and when one ends.

ZMQ's monitor names connections by their file descriptor, and each frame tells the descriptor over which it came. So the
first frame of a sender shows which connection it has. But the kernel reuses descriptors. Therefore everything that the
monitor reported *before* a frame came is read before we trust the frame, and a sender stays forgotten when its
connection has ended.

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
    BYTES_AT_ONCE,
    FRAMES_AT_ONCE,
    RECEIVE_HWM,
    SEND_HWM,
    UNIX,
    Arrival,
    Closed,
    Frame,
    Misshapen,
    Monitor,
    WatchedSocket,
    receive,
    split_address,
)
from sglang_kevlar.config.addresses import is_loopback
from sglang_kevlar.config.keys import ClusterKey, ClusterKeyError, admit_only, limit_frames, secure_server

#: Most connections in whatever state. When there are more, the oldest one without a session is closed.
MAX_CONNECTIONS = 512
#: seconds after which a connection without a session is closed
UNJOINED_TIME = 10.0
#: Seconds between the last message to a peer and the end of its connection. The peer should close it before that.
FAREWELL_TIME = 1.0
#: for how many seconds after the end of a connection we still read its frames, before we report the end
LATE_FRAMES_TIME = 0.2
#: how many senders are remembered as gone, whose late frames are dropped
MAX_FORGOTTEN = 4_096


@dataclass
class _Connection:
    fd: int
    #: when the connection was accepted, in monotonic seconds
    accepted: float
    #: ZMQ's name for the peer, known from its first frame on
    sender: bytes | None = None
    joined: bool = False
    #: when the connection is closed, if we want no more from it; None while we do
    leaving: float | None = None


class SocketRouter(WatchedSocket):
    """A frontend's socket."""

    def __init__(self, address: str, key: ClusterKey | None) -> None:
        """``address``: HOST:PORT, or the path of a Unix socket behind `UNIX`. With port 0 the system chooses one.
        Raises ClusterKeyError, ValueError, or zmq.ZMQError."""
        host, endpoint = "", address
        if not address.startswith(UNIX):
            name, port = split_address(address)
            host = _interface(name)
            endpoint = f"tcp://{host}:{port or '*'}"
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
        #: when each connection ended, with its sender, until everything that it sent is read
        self._ended: deque[tuple[float, bytes]] = deque()
        self._forgotten: dict[bytes, None] = {}
        try:
            self._socket.bind(endpoint)
        except zmq.ZMQError:
            self.close()
            raise
        bound = self._socket.getsockopt_string(zmq.LAST_ENDPOINT)
        #: as it was given, with the real port
        self.address = bound.removeprefix("tcp://").rstrip("\0")

    @property
    def connections(self) -> int:
        return len(self._connections)

    def read(self, now: float) -> tuple[list[Arrival], bool]:
        """Return what has arrived, and whether there may be more."""
        arrivals: list[Arrival] = []
        size = 0
        self._watch(now)
        read = 0  # this counts dropped frames, too
        while read < FRAMES_AT_ONCE and size < BYTES_AT_ONCE:
            frames = receive(self._socket)
            if frames is None:
                self._tell_ended(arrivals, now)
                return arrivals, False
            read += 1
            size += sum(map(len, frames))
            sender = frames[0].bytes
            if not self._heard(sender, frames[0], arrivals, now):
                continue
            if len(frames) != 2:
                arrivals.append(Misshapen(sender, f"a message of {len(frames) - 1} frames"))
                continue
            arrivals.append(Frame(sender, frames[1].bytes))
        self._tell_ended(arrivals, now - LATE_FRAMES_TIME)
        return arrivals, True

    def send(self, sender: bytes, data: bytes) -> bool:
        """Send without waiting. False: there is no room for the message.
        If the peer is gone, the message is dropped."""
        try:
            self._socket.send_multipart([sender, data], zmq.NOBLOCK)
        except zmq.Again:
            return False
        except zmq.ZMQError as error:
            if error.errno != zmq.EHOSTUNREACH:
                raise
        return True

    def joined(self, sender: bytes) -> None:
        """The peer has a session, so its connection may stay."""
        if (connection := self._senders.get(sender)) is not None:
            connection.joined = True

    def is_left(self, sender: bytes) -> bool:
        """Whether we want no more from this peer, so that the rest of its frames is to be ignored."""
        connection = self._senders.get(sender)
        return connection is not None and connection.leaving is not None

    def hang_up(self, sender: bytes, now: float) -> None:
        """Read no more from this peer, and close its connection if it does not do so itself."""
        connection = self._senders.get(sender)
        if connection is not None and connection.leaving is None:
            connection.joined = False
            connection.leaving = now + FAREWELL_TIME

    def tick(self, now: float) -> None:
        """Close connections that have had their time."""
        self._watch(now)
        for connection in list(self._connections.values()):
            limit = connection.accepted + UNJOINED_TIME if connection.leaving is None else connection.leaving
            if not connection.joined and now > limit:
                self._cut(connection, now)

    def close(self) -> None:
        self._monitor.close()
        self._socket.close()
        if self._admission is not None:
            self._admission.stop()
        self._context.term()

    def _watch(self, now: float) -> None:
        """Read what the monitor reports about connections."""
        while (event := self._monitor.next()) is not None:
            what, fd = event
            if what == zmq.EVENT_ACCEPTED:
                self._connections[fd] = _Connection(fd, now)
                if len(self._connections) > MAX_CONNECTIONS:
                    self._make_room(now)
            elif (connection := self._connections.get(fd)) is not None:
                self._lose(connection, now)

    def _lose(self, connection: _Connection, now: float) -> None:
        del self._connections[connection.fd]
        if connection.sender is not None:
            self._ended.append((now, connection.sender))

    def _make_room(self, now: float) -> None:
        """Close the oldest connection without a session. A peer that has the key joins within milliseconds."""
        oldest = next((each for each in self._connections.values() if not each.joined), None)
        if oldest is not None:
            self._cut(oldest, now)

    def _heard(self, sender: bytes, frame: zmq.Frame, arrivals: list[Arrival], now: float) -> bool:
        """Whether to read a frame of this sender. A new sender is noted with its connection."""
        known = self._senders.get(sender)
        if known is not None:
            return known.leaving is None
        if sender in self._forgotten or not _is_given(sender):
            return False
        fd = int(frame.get(zmq.SRCFD))
        self._watch(now)
        connection = self._connections.get(fd)
        if connection is None:
            return False
        if connection.sender is not None:
            # A connection has only one sender. So the earlier one was gone when its descriptor was used again.
            if _is_before(sender, connection.sender):
                return False
            arrivals.append(Closed(connection.sender, "its connection ended"))
            self._forget(connection.sender)
            connection.joined, connection.leaving = False, None
        connection.sender = sender
        self._senders[sender] = connection
        return True

    def _tell_ended(self, arrivals: list[Arrival], until: float) -> None:
        """Report connections that have ended.
        Everything that came over them has been read, or would take too long to read."""
        while self._ended and self._ended[0][0] <= until:
            _, sender = self._ended.popleft()
            if sender in self._senders:
                arrivals.append(Closed(sender, "its connection ended"))
                self._forget(sender)

    def _forget(self, sender: bytes) -> None:
        del self._senders[sender]
        self._forgotten[sender] = None
        if len(self._forgotten) > MAX_FORGOTTEN:
            del self._forgotten[next(iter(self._forgotten))]

    def _cut(self, connection: _Connection, now: float) -> None:
        """Close a connection below ZMQ, which has no call for that. ZMQ then sees its end as if the peer had closed it.

        The descriptor may belong to another file by now. So check that it is a connection of this socket. If it is
        another one than was meant, its peer connects again.
        """
        self._lose(connection, now)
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


def _is_given(sender: bytes) -> bool:
    """Whether ZMQ chose this name. A name that a peer chose itself does not show when it connected."""
    return len(sender) == 5 and sender[0] == 0


def _is_before(sender: bytes, other: bytes) -> bool:
    """Whether the name ``sender`` was given before ``other``. ZMQ's names count up, in 32 bits."""
    return (int.from_bytes(sender[1:], "big") - int.from_bytes(other[1:], "big")) % 2**32 >= 2**31


def _is_at(connection: tcp.socket, address: str) -> bool:
    name = connection.getsockname()
    return f"{UNIX}{name}" == address if isinstance(name, str) else name[1] == split_address(address)[1]


def _interface(host: str) -> str:
    """The address of ``host``, because ZMQ does not look up names to listen on. Raises ValueError."""
    if host == "*" or ":" in host:
        return host
    try:
        return str(tcp.getaddrinfo(host, None, tcp.AF_INET, tcp.SOCK_STREAM)[0][4][0])
    except OSError as error:
        raise ValueError(f"cannot listen on {host!r}: {error}") from None
