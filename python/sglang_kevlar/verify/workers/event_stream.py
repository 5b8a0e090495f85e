"""Reads an HTTP response one event at a time, however the network has grouped its bytes."""

from __future__ import annotations

from collections.abc import AsyncIterator

import aiohttp

from sglang_kevlar.chaos.client import event_batches
from sglang_kevlar.verify.workers.cases import OLLAMA_APIS


async def events_of(response: aiohttp.ClientResponse, api: str) -> AsyncIterator[bytes]:
    """Raises aiohttp.ClientError."""
    end = b"\n" if api in OLLAMA_APIS else b"\n\n"
    async for events in event_batches(response, end=end, verbatim=True):
        for event in events:
            yield event
