"""Asks a frontend one question, without joining it."""

from __future__ import annotations

import secrets
import time

import zmq

from sglang_kevlar.cluster.protocol import AskMessage, AskWeightsMessage, encode
from sglang_kevlar.cluster.sockets import Closed, Connected, Dealer, Frame, wait
from sglang_kevlar.config.keys import ClusterKey

#: seconds within which a connection and an answer have to come
ANSWER_TIME = 5.0


class NoReplyError(Exception):
    """The message says why."""


def session() -> str:
    """A name for the question."""
    return f"ask-{secrets.token_hex(8)}"


def ask(
    context: zmq.Context[zmq.Socket[bytes]],
    address: str,
    key: ClusterKey | None,
    message: AskMessage | AskWeightsMessage,
) -> bytes:
    """The frame with the answer. Raises NoReplyError, and ClusterKeyError without a key that the address needs."""
    try:
        dealer = Dealer(context, address, key)
    except zmq.ZMQError as error:
        raise NoReplyError(str(error)) from error
    deadline = time.monotonic() + ANSWER_TIME
    try:
        while time.monotonic() < deadline:
            wait(dealer.sockets, min(0.2, deadline - time.monotonic()))
            for arrival in dealer.read()[0]:
                if isinstance(arrival, Connected):
                    dealer.send(encode(message))
                elif isinstance(arrival, Closed):
                    raise NoReplyError(arrival.reason)
                elif isinstance(arrival, Frame):
                    return arrival.data
        raise NoReplyError("no answer")
    finally:
        dealer.close()
