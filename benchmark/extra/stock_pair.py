"""SGLang's own PD disaggregation: one prefill server and one decode server. Each request goes to both."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Self

import aiohttp

from servers import Server
from sglang_kevlar.verify.launch import Restarted
from sglang_kevlar.verify.load.streams import Stream

HOST = "127.0.0.1"
FLAGS = {
    "prefill": (),
    # The default needs CUDA.
    "decode": ("--disaggregation-decode-retraction-backup", "cpu_tensor"),
}
ENVIRONMENT = {
    "SGLANG_HOST_IP": HOST,
    # These defaults need CUDA, too: a cached prefix is sent early, and the KV indices are copied to a separate buffer.
    "SGLANG_DISAGG_PREFILL_EARLY_SEND_CACHED_PREFIX": "0",
    "SGLANG_DISAGGREGATION_ALL_CP_RANKS_TRANSFER": "1",
}


class PairedStream(Stream):
    """Sends the request to both servers at once, as sglang-router does, and reads the decode server's response."""

    def __init__(self, body: dict[str, Any], prefill_url: str, bootstrap_port: int) -> None:
        room = random.getrandbits(63)
        pairing = {"bootstrap_host": HOST, "bootstrap_port": bootstrap_port, "bootstrap_room": room}
        super().__init__(body | pairing)
        self._prefill_url = prefill_url

    @asynccontextmanager
    async def _response(self, session: aiohttp.ClientSession, url: str) -> AsyncIterator[aiohttp.ClientResponse]:
        asked = (session.post(f"{one}/generate", json=self.body) for one in (self._prefill_url, url))
        responses = await asyncio.gather(*asked, return_exceptions=True)
        try:
            for response in responses:
                if isinstance(response, BaseException):
                    raise response
            yield responses[1]
        finally:
            for response in responses:
                if isinstance(response, aiohttp.ClientResponse):
                    response.close()


class StockPair:
    """Both servers, as a context manager. A server that exits is restarted, as by a process manager."""

    def __init__(self, model: Path, port: int, directory: Path, *flags: str) -> None:
        """``port``: the first of three ports."""
        self._bootstrap_port = port + 2
        flags += ("--host", HOST, "--disaggregation-transfer-backend", "mooncake_tcp")
        flags += ("--disaggregation-bootstrap-port", str(self._bootstrap_port))

        def server(role: str, port: int) -> Restarted:
            more = ("--disaggregation-mode", role, *FLAGS[role], *flags)
            return Restarted(
                lambda start: Server(
                    model, port, directory / f"{role}.{start}", *more, stock=True, variables=ENVIRONMENT
                )
            )

        self._servers = {role: server(role, port + number) for number, role in enumerate(FLAGS)}
        self.url = self._servers["decode"].url

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for server in self._servers.values():
            server.close()

    def stream(self, body: dict[str, Any]) -> Stream:
        return PairedStream(body, self._servers["prefill"].url, self._bootstrap_port)

    def ready(self) -> bool:
        return all(one.server.ready() for one in self._servers.values())

    def flush(self) -> None:
        for one in self._servers.values():
            one.server.post("/flush_cache?timeout=20")

    def rank(self, role: str) -> int | None:
        """The scheduler's pid, if it is running."""
        return self._servers[role].server.pids().get("scheduler")

    def cpu_seconds(self) -> float:
        return sum(one.server.cpu_seconds() for one in self._servers.values())
