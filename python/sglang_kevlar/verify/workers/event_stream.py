"""Reads an HTTP response one event at a time, however the network has grouped its bytes."""

from __future__ import annotations

from collections.abc import AsyncIterator

import aiohttp

from sglang_kevlar.verify.workers.cases import OLLAMA_APIS

MAX_EVENT_BYTES = 1 << 20


async def events_of(response: aiohttp.ClientResponse, api: str) -> AsyncIterator[bytes]:
    """Raises aiohttp.ClientError."""
    end, rest = b"\n" if api in OLLAMA_APIS else b"\n\n", b""
    async for chunk in response.content.iter_any():
        *events, rest = (rest + chunk).split(end)
        for event in events:
            yield event + end
        if len(rest) > MAX_EVENT_BYTES:
            raise aiohttp.ClientPayloadError(f"an event is longer than {MAX_EVENT_BYTES} bytes")
    if rest:
        yield rest
