"""Sockets between ranks that shadow each other.

Between ranks of one launch they are files that only its user reaches. Between hosts they use TCP, where both ends have
to hold the cluster's key.
"""

from __future__ import annotations

import socket as network
from urllib.parse import urlsplit

import zmq

from sglang_kevlar.config.addresses import is_loopback
from sglang_kevlar.config.keys import ClusterKey, admit_only, limit_frames, secure_client, secure_server
from sglang_kevlar.kv.transport import TransportError

MAX_FRAME_BYTES = 16 << 20
#: messages that may wait for a store which does not read, where nothing else is said
UNREAD = 1000


def listen(endpoint: str, largest: int = 0) -> zmq.Socket[bytes]:
    """Of the store of this rank, for those of its launch. ``largest``: as in `Network.listen`."""
    socket = _router(zmq.Context.instance(), largest, None)
    socket.bind(endpoint)
    return socket


class Network:
    """A rank's sockets to and from ranks of other hosts."""

    def __init__(self, key: ClusterKey | None) -> None:
        self._key = key
        # Of its own: upstream's sockets are not to be asked whom they let in.
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._admission = admit_only(self._context, key)

    def listen(self, host: str, largest: int) -> tuple[zmq.Socket[bytes], str]:
        """Of the store of this rank, and where it is reached. ``largest``: bytes that come along with a message.

        Raises TransportError.
        """
        self._check(host)
        socket = _router(self._context, largest, self._key)
        secure_server(socket, self._key)
        try:
            family, *_, address = network.getaddrinfo(host, None, type=network.SOCK_STREAM)[0]
            where = f"[{address[0]}]" if family == network.AF_INET6 else address[0]
            socket.setsockopt(zmq.IPV6, family == network.AF_INET6)
            port = socket.bind_to_random_port(f"tcp://{where}")
        except (OSError, zmq.ZMQError, zmq.ZMQBindError) as error:
            socket.close()
            raise TransportError(f"cannot listen on {host}: {error}") from None
        return socket, f"tcp://{where}:{port}"

    def dial(self, endpoint: str, unread: int = UNREAD) -> zmq.Socket[bytes]:
        """To the store of a rank, which need not be there yet. ``unread``: messages that may wait for it.

        Raises TransportError.
        """
        far = is_network(endpoint)
        socket: zmq.Socket[bytes] = (self._context if far else zmq.Context.instance()).socket(zmq.DEALER)
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.SNDHWM, unread)
        if far:
            host = urlsplit(endpoint).hostname or ""
            self._check(host)
            socket.setsockopt(zmq.IPV6, ":" in host)
            secure_client(socket, self._key)
        socket.connect(endpoint)
        return socket

    def close(self) -> None:
        """Its sockets are closed."""
        if self._admission is not None:
            self._admission.stop()
        self._context.term()

    def _check(self, host: str) -> None:
        if self._key is None and not is_loopback(host):
            raise TransportError(f"without a cluster key there is no shadow to or from {host}")


def is_network(endpoint: str) -> bool:
    return endpoint.startswith("tcp://")


def _router(context: zmq.Context[zmq.Socket[bytes]], largest: int, key: ClusterKey | None) -> zmq.Socket[bytes]:
    socket: zmq.Socket[bytes] = context.socket(zmq.ROUTER)
    limit_frames(socket, max(MAX_FRAME_BYTES, largest), key)
    socket.setsockopt(zmq.LINGER, 0)
    return socket
