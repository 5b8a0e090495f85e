"""The sockets over which a rank fetches weights from a peer rank.

Ranks of one launch use a Unix socket in the run directory; ranks on different hosts use TCP with the cluster key. The
bytes of the weights are the second frame of a message.
"""

from __future__ import annotations

import contextlib
import os
from typing import TypeVar

import msgspec
import zmq

from sglang_kevlar.kv.replication import sockets
from sglang_kevlar.kv.replication.sockets import Network

#: Large enough for the layout of a model with ten thousand tensors.
MAX_MESSAGE_BYTES = 64 << 20
_T = TypeVar("_T")


class TransferError(Exception):
    """The transfer failed. The message says why."""

    def __init__(self, reason: str, busy: bool = False) -> None:
        """``busy`` says that a retry may succeed soon, because a weight update was in progress."""
        super().__init__(reason)
        self.busy = busy


def listen(network: Network, address: str) -> tuple[zmq.Socket[bytes], str]:
    """Listen at ``address``, an ipc endpoint, or this host's address for TCP. Raises TransportError or TransferError.

    Returns the socket, and the endpoint to connect to.
    """
    if not address.startswith("ipc://"):
        port = network.bind(address)
        return network.listen(port, MAX_MESSAGE_BYTES), port.endpoint
    try:
        return sockets.listen(address, MAX_MESSAGE_BYTES), address
    except zmq.ZMQError as error:
        raise TransferError(f"cannot listen on {address}: {error}") from None


def close(socket: zmq.Socket[bytes], endpoint: str) -> None:
    # ZMQ still sends the last message, which says why the transfer ended. This call does not wait for that.
    socket.close(linger=1000)
    if endpoint.startswith("ipc://"):
        with contextlib.suppress(FileNotFoundError):
            os.unlink(endpoint.removeprefix("ipc://"))


def decode(data: memoryview | bytes, decoder: msgspec.msgpack.Decoder[_T]) -> _T:
    """Raises TransferError."""
    try:
        return decoder.decode(data)
    except msgspec.DecodeError as error:
        raise TransferError(f"cannot decode a message: {error}") from None
