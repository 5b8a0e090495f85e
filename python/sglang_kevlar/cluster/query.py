"""Sends a single query to a frontend without joining it."""

from __future__ import annotations

import secrets

import zmq

from sglang_kevlar.cluster.protocol import AskMessage, AskWeightsMessage, DevicesMessage, encode
from sglang_kevlar.cluster.sockets import Closed, Connected, Dealer, Frame, wait
from sglang_kevlar.config.keys import ClusterKey
from sglang_kevlar.core import clock

#: Timeout for connecting and receiving the reply.
REPLY_TIMEOUT_S = 5.0


class NoReplyError(Exception):
    """The frontend did not reply. The message says why."""


def session() -> str:
    """A unique session name for one query."""
    return f"ask-{secrets.token_hex(8)}"


def ask(
    context: zmq.Context[zmq.Socket[bytes]],
    address: str,
    key: ClusterKey | None,
    message: AskMessage | AskWeightsMessage | DevicesMessage,
) -> bytes:
    """Send a query, and return the reply frame.

    Raises NoReplyError, or ClusterKeyError if the address needs a key and none is given.
    """
    try:
        dealer = Dealer(context, address, key)
    except zmq.ZMQError as error:
        raise NoReplyError(str(error)) from error
    deadline = clock.monotonic() + REPLY_TIMEOUT_S
    try:
        while clock.monotonic() < deadline:
            wait(dealer.sockets, min(0.2, deadline - clock.monotonic()))
            for arrival in dealer.read()[0]:
                if isinstance(arrival, Connected):
                    dealer.send(encode(message))
                elif isinstance(arrival, Closed):
                    raise NoReplyError(arrival.reason)
                elif isinstance(arrival, Frame):
                    return arrival.data
        raise NoReplyError("no reply")
    finally:
        dealer.close()
