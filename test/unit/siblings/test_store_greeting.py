"""Only the store itself proves that it can be reached, and no sidecar that accepts connections for it."""

from __future__ import annotations

import asyncio
import contextlib

import pytest
import zmq

from sglang_kevlar.config.keys import ClusterKey
from sglang_kevlar.kv.replication.sockets import Network
from sglang_kevlar.siblings import kv_holders

pytestmark = pytest.mark.io


async def test_a_store_answers() -> None:
    public, secret = zmq.curve_keypair()
    with contextlib.closing(Network(ClusterKey(secret, public))) as network:
        port = network.bind("127.0.0.1")
        with network.listen(port, 1024):
            await kv_holders.greet_store(port.endpoint)


@pytest.mark.parametrize("reply", [None, b"", b"HTTP/1.1 400 Bad Request\r\n\r\n"], ids=["silent", "closes", "http"])
async def test_a_sidecar_that_accepts_the_connection_is_no_store(monkeypatch, reply: bytes | None) -> None:
    async def sidecar(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            await reader.read(-1 if reply is None else 100)
            writer.write(reply or b"")

    if reply is None:
        monkeypatch.setattr(kv_holders, "CONNECT_TIMEOUT_S", 0.05)
    async with await asyncio.start_server(sidecar, "127.0.0.1", 0) as server:
        with pytest.raises((OSError, EOFError)):
            await kv_holders.greet_store(f"tcp://127.0.0.1:{server.sockets[0].getsockname()[1]}")
