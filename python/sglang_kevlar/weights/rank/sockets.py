"""The sockets and messages with which a rank fetches weights from another.

Ranks of one launch are connected by a file in the run directory, ranks on different hosts by TCP with the cluster's
key. The bytes of the weights are the second part of a message.
"""

from __future__ import annotations

import contextlib
import os
from typing import TypeVar

import msgspec
import zmq

from sglang_kevlar.kv.replication import sockets
from sglang_kevlar.kv.replication.sockets import Network

#: The most bytes of a message. The layout of a model with ten thousand tensors fits.
LARGEST = 64 << 20
_T = TypeVar("_T")


class TransferError(Exception):
    """The transfer failed. The message says why."""

    def __init__(self, reason: str, busy: bool = False) -> None:
        """``busy`` says that another try may succeed soon, because the weights were just being changed."""
        super().__init__(reason)
        self.busy = busy


def listen(network: Network, address: str) -> tuple[zmq.Socket[bytes], str]:
    """Listen at ``address``, an ipc endpoint, or this host's address for TCP. Raises TransportError or TransferError.

    Returns the socket, and the endpoint to connect to.
    """
    if not address.startswith("ipc://"):
        return network.listen(address, LARGEST)
    try:
        return sockets.listen(address, LARGEST), address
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
        raise TransferError(f"a message that cannot be read: {error}") from None
