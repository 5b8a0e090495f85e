"""Follows what plain servers publish of their KV caches."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

import msgspec
import zmq
import zmq.asyncio

from sglang_kevlar.router.external.published_prefixes import EventBatch, PublishedPrefixes

logger = logging.getLogger(__name__)

#: Each block of a server takes room here, so those of single tokens would take too much.
LEAST_BLOCK = 16
#: an event has at most this many bytes
MOST_BYTES = 64 << 20
#: what a server has to tell of its publisher
_TOLD = {"endpoint_host", "endpoint_port_base", "topic", "block_size", "dp_size"}
_ALL_ADDRESSES = ("*", "0.0.0.0", "::", "[::]")


def publishers_of(url: str, described: Mapping[str, Any]) -> list[str]:
    """Where each data-parallel rank of a server publishes. ``described``: by its /server_info.

    Only at the server's own host: no server sends this process elsewhere.
    """
    if described.get("publisher") != "zmq" or not described.keys() >= _TOLD:
        return []
    if described["block_size"] < LEAST_BLOCK:
        logger.info("%s publishes blocks of less than %d tokens, which are not followed", url, LEAST_BLOCK)
        return []
    host = urlsplit(url).hostname or ""
    if described["endpoint_host"] not in (*_ALL_ADDRESSES, host):
        return []
    written, first = f"[{host}]" if ":" in host else host, described["endpoint_port_base"]
    return [f"tcp://{written}:{first + rank}" for rank in range(described["dp_size"])]


async def follow(endpoint: str, topic: str, prompts: PublishedPrefixes) -> None:
    """Give ``prompts`` what is published there, until this is cancelled."""
    socket = zmq.asyncio.Context.instance().socket(zmq.SUB)
    try:
        socket.setsockopt(zmq.MAXMSGSIZE, MOST_BYTES)
        socket.setsockopt(zmq.IPV6, 1)
        socket.connect(endpoint)
        socket.subscribe(topic)
        decoder, expected = msgspec.msgpack.Decoder(EventBatch), None
        while True:
            _, number, batch = await socket.recv_multipart()
            if expected not in (None, number):
                prompts.forget()  # some were lost
            expected = (int.from_bytes(number, "big") + 1).to_bytes(8, "big")
            prompts.read(decoder.decode(batch).events)
    except (ValueError, msgspec.DecodeError, zmq.ZMQError) as error:
        logger.warning("%s is followed no more, since it does not publish as SGLang does: %r", endpoint, error)
    finally:
        socket.close(0)
