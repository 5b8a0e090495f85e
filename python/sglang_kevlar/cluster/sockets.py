"""The socket with which a group joins a frontend, and the parts shared with the frontend's (`server_socket`).

These sockets carry frames without interpreting them. ZMQ does not tell a reader that a connection has closed, so we use
its monitor, which notices a crashed process within milliseconds. Only `wait` blocks. Memory is bounded by the frame
size limit and by ZMQ's high-water marks.
"""

from __future__ import annotations

import time
from dataclasses import dataclass

import zmq
from zmq.utils.monitor import parse_monitor_message

from sglang_kevlar.cluster.protocol import MAX_FRAME_BYTES
from sglang_kevlar.cluster.sessions.link import MAX_UNACKED_MESSAGES
from sglang_kevlar.config.addresses import is_loopback, split_address
from sglang_kevlar.config.keys import ClusterKey, ClusterKeyError, limit_frames, secure_client
from sglang_kevlar.runtime.processes.port_probe import NOT_LISTENING, leads_to_itself

#: ZMQ's queue limits for each peer. The send limit exceeds the number of messages that a session may leave
#: unacknowledged.
SEND_HWM, RECEIVE_HWM = MAX_UNACKED_MESSAGES + 10_000, 200
#: Frames and bytes to read in one call before yielding to other tasks.
MAX_READ_FRAMES, MAX_READ_BYTES = 200, 16 << 20
#: Limit of queued monitor events. Above it, ZMQ accepts no new connections until we read them.
MONITOR_HWM = 20_000
#: Prefix of a Unix socket address. Such a socket needs no key, because only this user's processes can reach it.
UNIX = "ipc://"
#: A reconnect interval that in effect means never. With reconnection disabled, ZMQ would drop the messages that arrived
#: just before a connection closed.
NEVER_RECONNECT_MS = 1 << 29

_READABLE = int(zmq.POLLIN)
_CLOSED = (
    zmq.EVENT_DISCONNECTED
    | zmq.EVENT_CLOSED
    | zmq.EVENT_CONNECT_RETRIED  # the only event when a name does not resolve
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
)


@dataclass(frozen=True)
class Frame:
    #: The peer's routing id at a frontend; empty at a group.
    sender: bytes
    data: bytes


@dataclass(frozen=True)
class Malformed:
    """A ZMQ message with an unexpected number of frames."""

    sender: bytes
    problem: str


@dataclass(frozen=True)
class Connected:
    """Group side: the connection is established, and the handshake has authenticated the peer."""


@dataclass(frozen=True)
class Closed:
    sender: bytes
    reason: str


Arrival = Frame | Malformed | Connected | Closed


class Monitor:
    """ZMQ's connection events for one socket, in order."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], of: zmq.Socket[bytes], events: int) -> None:
        self._of = of
        endpoint = f"inproc://connections-{id(self):x}-{time.monotonic_ns():x}"
        of.monitor(endpoint, events)
        self.socket = context.socket(zmq.PAIR)
        self.socket.setsockopt(zmq.RCVHWM, MONITOR_HWM)
        self.socket.connect(endpoint)

    def next(self) -> tuple[int, int] | None:
        """The next event with its value, or None."""
        if not _is_readable(self.socket):
            return None
        message = parse_monitor_message(self.socket.recv_multipart(zmq.NOBLOCK))
        return int(message["event"]), int(message["value"])

    def close(self) -> None:
        self._of.disable_monitor()
        self.socket.close(linger=0)


def receive(socket: zmq.Socket[bytes]) -> list[zmq.Frame] | None:
    """The next message, or None if there is none."""
    return socket.recv_multipart(zmq.NOBLOCK, copy=False) if _is_readable(socket) else None


def _is_readable(socket: zmq.Socket[bytes]) -> bool:
    # This check costs a third of the exception that reading an empty socket raises.
    return bool(int(socket.getsockopt(zmq.EVENTS)) & _READABLE)


def wait(sockets: list[zmq.Socket[bytes]], seconds: float) -> None:
    """Wait up to ``seconds`` until one of the sockets is readable."""
    if not sockets:  # as between two connection attempts; an empty poller returns immediately
        time.sleep(max(0.0, seconds))
        return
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
        """File descriptors that become readable when input may be pending. They are edge-triggered, so read it all."""
        return [int(each.getsockopt(zmq.FD)) for each in self.sockets]

    @property
    def sockets(self) -> list[zmq.Socket[bytes]]:
        """The socket and its monitor, for a caller that polls with ZMQ."""
        return [self._socket, self._monitor.socket]


class Dealer(WatchedSocket):
    """A group's connection to a frontend. It connects once; reconnecting takes a new object."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], address: str, key: ClusterKey | None) -> None:
        """Connect to ``address`` with the cluster ``key``, which may be None only on loopback and Unix sockets.

        Raises ClusterKeyError, ValueError, or zmq.ZMQError if the address is invalid.
        """
        host, endpoint = "", address
        if not address.startswith(UNIX):
            host, _ = split_address(address)
            endpoint = f"tcp://{address}"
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
            (zmq.RECONNECT_IVL, NEVER_RECONNECT_MS),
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
        """Return the received messages and events, and whether more may be pending. Nothing follows `Closed`."""
        arrivals: list[Arrival] = []
        if self._closed:
            return arrivals, False
        size, reason = 0, None
        while reason is None and (event := self._monitor.next()) is not None:
            if event[0] == zmq.EVENT_CONNECTED:  # the value is its file descriptor
                reason = NOT_LISTENING if leads_to_itself(event[1]) else None
            elif event[0] == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                self._connected = True
                arrivals.append(Connected())
            else:
                reason = self._close_reason(event[0])
        while len(arrivals) < MAX_READ_FRAMES and size < MAX_READ_BYTES:
            frames = receive(self._socket)
            if frames is None:
                break
            size += sum(map(len, frames))
            if len(frames) != 1:
                arrivals.append(Malformed(b"", f"a message of {len(frames)} frames"))
                continue
            arrivals.append(Frame(b"", frames[0].bytes))
        else:
            if reason is None:
                return arrivals, True
            # The connection has closed, so its remaining frames are not needed.
        if reason is not None:
            self._closed = True
            arrivals.append(Closed(b"", reason))
        return arrivals, False

    def send(self, data: bytes) -> bool:
        """Send without blocking. Returns False if the send queue is full."""
        try:
            self._socket.send(data, zmq.NOBLOCK)
        except zmq.Again:
            return False
        return True

    def close(self) -> None:
        """Close the socket. Queued messages are flushed for at most half a second."""
        self._closed = True
        self._monitor.close()
        self._socket.close()

    def _close_reason(self, event: int) -> str:
        if self._connected:
            return "the connection closed"
        if event in (zmq.EVENT_CLOSED, zmq.EVENT_CONNECT_RETRIED):
            return "cannot connect"
        key_used = "with the cluster key of this group" if self._keyed else "without a cluster key"
        return f"the handshake failed {key_used}: use the frontend's cluster key"
