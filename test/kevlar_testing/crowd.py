"""More clients than a server has file descriptors for. Each retries until it is served."""

from __future__ import annotations

import asyncio
import resource
from collections import Counter
from typing import Any

import aiohttp

RETRY_DELAY_S = 0.05


def limit_open_files(pid: int, limit: int) -> None:
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (limit, limit))


class Crowd:
    def __init__(self, url: str, body: dict[str, Any], clients: int) -> None:
        self._url = f"{url}/generate"
        self._body = body
        #: how each try has ended: its status, or the name of its error
        self.ends: Counter[int | str] = Counter()
        #: the body of each client's last response
        self.served = asyncio.gather(*(self._client() for _ in range(clients)))

    async def _client(self) -> bytes:
        async with aiohttp.ClientSession() as http:
            while True:
                try:
                    async with http.post(self._url, json=self._body) as response:
                        body = await response.read()
                except aiohttp.ClientConnectionError as error:  # it was refused before it had sent its request
                    self.ends[type(error).__name__] += 1
                else:
                    self.ends[response.status] += 1
                    if response.status != 503:
                        return body
                    assert b"file descriptors" in body and response.headers["retry-after"], body
                await asyncio.sleep(RETRY_DELAY_S)
