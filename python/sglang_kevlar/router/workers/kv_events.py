"""Subscribes to the KV cache events that external workers publish."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

import msgspec
import zmq
import zmq.asyncio

from sglang_kevlar.config.addresses import join_address
from sglang_kevlar.router.workers.published_prefixes import EventBatch, PublishedPrefixes

logger = logging.getLogger(__name__)

#: Smallest block size to track. Every block takes memory here, so single-token blocks would take too much.
MIN_BLOCK_TOKENS = 16
#: Size limit of one event.
MAX_EVENT_BYTES = 64 << 20
#: The fields that a worker must report about its publisher.
_REQUIRED_FIELDS = {"endpoint_host", "endpoint_port_base", "topic", "block_size", "dp_size"}
_ALL_ADDRESSES = ("*", "0.0.0.0", "::", "[::]")


def publishers_of(url: str, described: Mapping[str, Any]) -> list[str]:
    """The publisher endpoint of each of a worker's DP ranks. ``described``: from the worker's ``/server_info``.

    Only endpoints on the worker's own host are returned, so that a worker cannot direct this process elsewhere.
    """
    if described.get("publisher") != "zmq" or not described.keys() >= _REQUIRED_FIELDS:
        return []
    if described["block_size"] < MIN_BLOCK_TOKENS:
        logger.info("Ignoring the KV events of %s: its blocks have fewer than %d tokens", url, MIN_BLOCK_TOKENS)
        return []
    host = urlsplit(url).hostname or ""
    if described["endpoint_host"] not in (*_ALL_ADDRESSES, host):
        return []
    first = described["endpoint_port_base"]
    return [f"tcp://{join_address(host, first + rank)}" for rank in range(described["dp_size"])]


async def follow(endpoint: str, topic: str, prompts: PublishedPrefixes) -> None:
    """Feed the events from ``endpoint`` to ``prompts`` until cancelled."""
    socket = zmq.asyncio.Context.instance().socket(zmq.SUB)
    try:
        socket.setsockopt(zmq.MAXMSGSIZE, MAX_EVENT_BYTES)
        socket.setsockopt(zmq.IPV6, 1)
        socket.connect(endpoint)
        socket.subscribe(topic)
        decoder, expected = msgspec.msgpack.Decoder(EventBatch), None
        while True:
            _, number, batch = await socket.recv_multipart()
            if expected not in (None, number):
                prompts.forget()  # events were lost
            expected = (int.from_bytes(number, "big") + 1).to_bytes(8, "big")
            prompts.read(decoder.decode(batch).events)
    except (ValueError, msgspec.DecodeError, zmq.ZMQError) as error:
        logger.warning("Unsubscribing from %s: its KV events are not in SGLang's format: %r", endpoint, error)
    finally:
        socket.close(0)
