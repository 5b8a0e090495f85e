"""The HTTP client of `chaos`, `verify` and the benchmarks: its session, its requests, and the events of a stream."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from typing import Any

import aiohttp

from sglang_kevlar.http_common.event_splitter import EVENT_END, EventSplitter, EventTooLongError

#: Keep-alive timeout of idle connections. SGLang closes them after 5 s, and loses a request sent at that moment.
KEEPALIVE_TIMEOUT_S = 2
CONNECT_TIMEOUT_S = 10
#: the last event of a complete stream
DONE = b"data: [DONE]"


def client_session(api_key: str | None = None, read_timeout: float | None = None) -> aiohttp.ClientSession:
    """``read_timeout``: seconds of silence after which a request raises TimeoutError. None waits for ever."""
    connect_timeout = None if read_timeout is None else CONNECT_TIMEOUT_S
    return aiohttp.ClientSession(
        headers={"Authorization": f"Bearer {api_key}"} if api_key else {},
        connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=KEEPALIVE_TIMEOUT_S),
        timeout=aiohttp.ClientTimeout(total=None, sock_connect=connect_timeout, sock_read=read_timeout),
        read_bufsize=1 << 20,
    )


def request_body(
    prompt: str | list[int] | list[list[int]], new_tokens: int, temperature: float = 0, stream: bool = True
) -> dict[str, Any]:
    """A ``/generate`` that runs to ``new_tokens``. A list of prompts is a batch in one request."""
    sampling = {"temperature": temperature, "max_new_tokens": new_tokens, "ignore_eos": True}
    return {"text" if isinstance(prompt, str) else "input_ids": prompt, "sampling_params": sampling, "stream": stream}


async def event_batches(
    response: aiohttp.ClientResponse, read_timeout: float | None = None, end: bytes = EVENT_END, verbatim: bool = False
) -> AsyncIterator[list[bytes]]:
    """The complete events that arrive together, each without its ``end``. Raises aiohttp.ClientError.

    Keep-alives are dropped. They reset the session's read timeout, so a stream that has sent nothing else for
    ``read_timeout`` seconds raises TimeoutError here.

    ``verbatim``: keep the keep-alives, each ``end``, and whatever follows the last one.
    """
    splitter = EventSplitter(end)
    last_data_at = time.monotonic()
    async for chunk in response.content.iter_any():
        if not chunk.isspace():
            last_data_at = time.monotonic()
        elif read_timeout is not None and time.monotonic() - last_data_at > read_timeout:
            raise TimeoutError(f"only keep-alives for {read_timeout:g} s")
        try:
            events = splitter.feed(chunk)
        except EventTooLongError as error:
            raise aiohttp.ClientPayloadError(str(error)) from None
        yield events if verbatim else [event.removesuffix(end) for event in events if event != end]
    if verbatim and (rest := splitter.rest()):
        yield [rest]
