"""A low-overhead streaming client: it records when events arrive, and parses them after the measurement."""

from __future__ import annotations

import json
import random
import re
import time
from contextlib import AbstractAsyncContextManager
from typing import Any

import aiohttp

from sglang_kevlar.chaos.client import DONE, event_batches

#: Lower ids may be special tokens.
FIRST_ORDINARY_TOKEN = 64
_COMPLETION_TOKENS = re.compile(rb'"completion_tokens": ?(\d+)')


def random_prompt(chance: random.Random, tokens: int, vocabulary: int) -> list[int]:
    """Token ids that share no prefix with any other prompt, so that they never hit the prefix cache."""
    return [chance.randrange(FIRST_ORDINARY_TOKEN, vocabulary) for _ in range(tokens)]


class Stream:
    """One streaming request. Times are CLOCK_MONOTONIC seconds."""

    def __init__(self, body: dict[str, Any]) -> None:
        self.body = body
        self.sent = 0.0
        #: The arrival of every event. An event has one token, unless the server is overloaded.
        self.times: list[float] = []
        self.done = False
        self.error = ""
        self._raw: list[bytes] = []

    async def run(self, session: aiohttp.ClientSession, url: str) -> Stream:
        """Read the stream to its end. Cancelling disconnects. A failure is stored in ``error``."""
        self.sent = time.monotonic()
        try:
            async with self._response(session, url) as response:
                if response.status != 200:
                    self.error = f"{response.status}: {await response.text()}"
                    return self
                async for events in event_batches(response, session.timeout.sock_read):
                    self._record(events, time.monotonic())
        except (aiohttp.ClientError, TimeoutError) as error:
            self.error = repr(error)
        self._finish()
        return self

    def _record(self, events: list[bytes], now: float) -> None:
        self._raw += events
        self.times += [now] * len(events)

    def _response(
        self, session: aiohttp.ClientSession, url: str
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        return session.post(f"{url}/generate", json=self.body)

    def _finish(self) -> None:
        if self._raw and self._raw[-1] == DONE:
            self.done = True
            del self._raw[-1], self.times[-1]
        elif not self.error:
            self.error = "ended without [DONE]"
        if self._raw and "error" in self.event(-1):
            self.error = self._raw[-1].decode(errors="replace")

    def event(self, index: int) -> dict[str, Any]:
        return json.loads(self._raw[index].removeprefix(b"data: "))

    @property
    def meta_info(self) -> dict[str, Any]:
        """The ``meta_info`` of the last event. Empty before the first event."""
        return self.event(-1)["meta_info"] if self._raw else {}

    def token_times(self) -> list[float]:
        """The arrival of every token. An event may have several tokens, and an error event has none."""
        times: list[float] = []
        for when, event in zip(self.times, self._raw, strict=True):
            if count := _COMPLETION_TOKENS.search(event):
                times += [when] * (int(count[1]) - len(times))
        return times


class CompactStream(Stream):
    """Keeps only the token count of earlier events, so `event` works for the last event alone.

    Every event of SGLang repeats the whole output so far. At a GPU's throughput, all events would not fit in memory.
    """

    def _record(self, events: list[bytes], now: float) -> None:
        super()._record(events, now)
        # The last two events stay whole, because the very last one may be [DONE].
        for index in range(max(0, len(self._raw) - len(events) - 2), len(self._raw) - 2):
            count = _COMPLETION_TOKENS.search(self._raw[index])
            self._raw[index] = count[0] if count else b""
