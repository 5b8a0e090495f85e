"""The socket of a group that joins a frontend, and what it has in common with the frontend's (`router`).

These sockets carry frames without knowing their meaning. ZMQ does not tell a reader that a connection has ended. So we
ask its monitor, which knows within milliseconds when a process dies. Only `poll` waits. Memory is bounded, because a
frame has a largest size, and ZMQ keeps only so many frames for a peer.
"""

from __future__ import annotations

import time
from dataclasses import dataclass

import zmq
from zmq.utils.monitor import parse_monitor_message

from sglang_kevlar.cluster.protocol import MAX_FRAME_BYTES
from sglang_kevlar.cluster.sessions.link import MAX_UNSEEN
from sglang_kevlar.config.addresses import is_loopback
from sglang_kevlar.config.keys import ClusterKey, ClusterKeyError, limit_frames, secure_client
from sglang_kevlar.runtime.processes.port_probe import NOBODY, leads_to_itself

#: How many messages ZMQ keeps for one peer, and how many of one peer. The first is more than a session leaves unread.
SEND_HWM, RECEIVE_HWM = MAX_UNSEEN + 10_000, 200
#: how many frames, and how many bytes, are read before others have their turn
FRAMES_AT_ONCE, BYTES_AT_ONCE = 200, 16 << 20
#: How many events about connections may wait for us.
#: When there are more, ZMQ accepts no new connections until we have read.
MONITOR_HWM = 20_000
#: With this an address begins that is the path of a Unix socket. Only processes of this user reach it, without a key.
UNIX = "ipc://"
#: Milliseconds until ZMQ reconnects, which is never.
#: If that were switched off, ZMQ would drop what came just before the end of a connection.
NEVER = 1 << 29

_READABLE = int(zmq.POLLIN)
_CLOSED = (
    zmq.EVENT_DISCONNECTED
    | zmq.EVENT_CLOSED
    | zmq.EVENT_CONNECT_RETRIED  # alone, when a name has no address
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
)


@dataclass(frozen=True)
class Frame:
    #: name of the peer at a frontend; empty at a group
    sender: bytes
    data: bytes


@dataclass(frozen=True)
class Misshapen:
    """A message with another number of frames than ours have."""

    sender: bytes
    problem: str


@dataclass(frozen=True)
class Connected:
    """For a group: the connection is there, and the other side has the key, too."""


@dataclass(frozen=True)
class Closed:
    sender: bytes
    reason: str


Arrival = Frame | Misshapen | Connected | Closed


def split_address(address: str) -> tuple[str, int]:
    """Split ``HOST:PORT`` or ``[V6]:PORT``. A name stands for its IPv4 address. Raises ValueError."""
    host, _, port = address.rpartition(":")
    if not host or not port.isascii() or not port.isdigit() or int(port) > 65535:
        raise ValueError(f"{address!r} is not HOST:PORT")
    return host, int(port)


class Monitor:
    """What ZMQ reports about the connections of a socket, in order."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], of: zmq.Socket[bytes], events: int) -> None:
        self._of = of
        endpoint = f"inproc://connections-{id(self):x}-{time.monotonic_ns():x}"
        of.monitor(endpoint, events)
        self._socket = context.socket(zmq.PAIR)
        self._socket.setsockopt(zmq.RCVHWM, MONITOR_HWM)
        self._socket.connect(endpoint)

    @property
    def socket(self) -> zmq.Socket[bytes]:
        return self._socket

    def next(self) -> tuple[int, int] | None:
        """The next event with its value, or None."""
        if not _is_readable(self._socket):
            return None
        message = parse_monitor_message(self._socket.recv_multipart(zmq.NOBLOCK))
        return int(message["event"]), int(message["value"])

    def close(self) -> None:
        self._of.disable_monitor()
        self._socket.close(linger=0)


def receive(socket: zmq.Socket[bytes]) -> list[zmq.Frame] | None:
    """The next message, or None if there is none."""
    return socket.recv_multipart(zmq.NOBLOCK, copy=False) if _is_readable(socket) else None


def _is_readable(socket: zmq.Socket[bytes]) -> bool:
    # To ask costs a third of the exception that a socket without a message raises.
    return bool(int(socket.getsockopt(zmq.EVENTS)) & _READABLE)


def wait(sockets: list[zmq.Socket[bytes]], seconds: float) -> None:
    """Wait for at most so many seconds until one of them is readable."""
    poller = zmq.Poller()
    for socket in sockets:
        poller.register(socket, zmq.POLLIN)
    poller.poll(int(max(0.0, seconds) * 1000))


class WatchedSocket:
    """A socket with its monitor."""

    _socket: zmq.Socket[bytes]
    _monitor: Monitor

    @property
    def fds(self) -> list[int]:
        """Files that become readable when there may be something to read.
        They signal each change once, so read everything."""
        return [int(each.getsockopt(zmq.FD)) for each in self.sockets]

    @property
    def sockets(self) -> list[zmq.Socket[bytes]]:
        """The same as sockets, for a caller that polls with ZMQ."""
        return [self._socket, self._monitor.socket]


class Dealer(WatchedSocket):
    """The connection of a group to a frontend. It is made once; after its end there has to be a new object."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], address: str, key: ClusterKey | None) -> None:
        """Raises ClusterKeyError, ValueError, or zmq.ZMQError if the address is wrong."""
        host, endpoint = "", address
        if not address.startswith(UNIX):
            host, port = split_address(address)
            endpoint = f"tcp://{host}:{port}"
            if key is None and not is_loopback(host):
                raise ClusterKeyError(f"without a cluster key only a loopback address can be joined, not {host}")
        self._keyed = key is not None
        self._connected = self._closed = False
        self._socket = context.socket(zmq.DEALER)
        secure_client(self._socket, key)
        limit_frames(self._socket, MAX_FRAME_BYTES, key)
        for option, value in (
            (zmq.SNDHWM, SEND_HWM),
            (zmq.RCVHWM, RECEIVE_HWM),
            (zmq.LINGER, 500),
            (zmq.RECONNECT_IVL, NEVER),
            (zmq.IPV6, int(":" in host)),
        ):
            self._socket.setsockopt(option, value)
        self._monitor = Monitor(context, self._socket, zmq.EVENT_CONNECTED | zmq.EVENT_HANDSHAKE_SUCCEEDED | _CLOSED)
        try:
            self._socket.connect(endpoint)
        except zmq.ZMQError:
            self.close()
            raise

    def read(self) -> tuple[list[Arrival], bool]:
        """Return what has arrived, and whether there may be more. Nothing comes after `Closed`."""
        arrivals: list[Arrival] = []
        if self._closed:
            return arrivals, False
        size, reason = 0, None
        while reason is None and (event := self._monitor.next()) is not None:
            if event[0] == zmq.EVENT_CONNECTED:  # the value is its file descriptor
                reason = NOBODY if leads_to_itself(event[1]) else None
            elif event[0] == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                self._connected = True
                arrivals.append(Connected())
            else:
                reason = self._why(event[0])
        while len(arrivals) < FRAMES_AT_ONCE and size < BYTES_AT_ONCE:
            frames = receive(self._socket)
            if frames is None:
                break
            size += sum(map(len, frames))
            if len(frames) != 1:
                arrivals.append(Misshapen(b"", f"a message of {len(frames)} frames"))
                continue
            arrivals.append(Frame(b"", frames[0].bytes))
        else:
            if reason is None:
                return arrivals, True
            # The connection has ended, so no one needs the rest of what came over it.
        if reason is not None:
            self._closed = True
            arrivals.append(Closed(b"", reason))
        return arrivals, False

    def send(self, data: bytes) -> bool:
        """Send without waiting. False: there is no room for the message."""
        try:
            self._socket.send(data, zmq.NOBLOCK)
        except zmq.Again:
            return False
        return True

    def close(self) -> None:
        """Close the socket. What was sent before still goes out, for half a second at most."""
        self._closed = True
        self._monitor.close()
        self._socket.close()

    def _why(self, event: int) -> str:
        if self._connected:
            return "its connection ended"
        if event in (zmq.EVENT_CLOSED, zmq.EVENT_CONNECT_RETRIED):
            return "cannot connect"
        mine = "with the cluster key of this group" if self._keyed else "without a cluster key"
        return f"the connection ended before it was set up, {mine}: it needs the frontend's"
