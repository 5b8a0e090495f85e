"""Checks responses without relying on repeatable output.

A failure-free prefill of a greedy response gives the best token for each position. Rounding can make a response take
another token only if that one is almost as likely. After wrong KV, it takes tokens that are far less likely.
"""

from __future__ import annotations

import math
import secrets
from typing import Any

import aiohttp

from sglang_kevlar.chaos.client import request_body
from sglang_kevlar.chaos.load import MAX_ERROR_CHARS, BrokenResponseError, process_event
from sglang_kevlar.chaos.responses import RequestResult
from sglang_kevlar.verify.load.retrying_client import RequestRecord
from sglang_kevlar.verify.load.streams import CompactStream

#: the deviation of a token without a finite logprob
MAX_DEVIATION = 100.0


class CheckedStream(CompactStream):
    """Fails if a token is lost, repeated, or changed after its delivery."""

    def __init__(self, request: dict[str, Any]) -> None:
        super().__init__(request)
        self.result = RequestResult(prompt=0, asked=request["sampling_params"]["max_new_tokens"], started=0.0)

    def _record(self, events: list[bytes], now: float) -> None:
        super()._record(events, now)
        try:
            for event in events:
                if event.startswith(b"data: {") and not self.error:
                    process_event(event.removeprefix(b"data: "), self.result)
            if len(self.result.output) > self.result.asked:
                raise BrokenResponseError("doubled", "more tokens than were asked for")
        except BrokenResponseError as error:
            self.result.end, self.error = error.end, str(error)


def result_of(record: RequestRecord) -> RequestResult:
    """Of the first attempt."""
    stream = record.attempts[0]
    assert isinstance(stream, CheckedStream)
    return stream.result


def failure_of(record: RequestRecord) -> str:
    """How the first attempt of a failed request ended."""
    names = {"refused": "error", "changed": "tokens changed", "doubled": "tokens repeated", "short": "tokens lost"}
    return names.get(result_of(record).end, record.failures[0])


async def deviation(http: aiohttp.ClientSession, url: str, prompt: list[int], output: list[int]) -> float:
    """By how many nats the worst token of ``output`` is less likely than the best one. Raises RuntimeError."""
    # Without its last token, the response fits wherever it was generated. That token's logprob is not checked.
    request = request_body(prompt + output[:-1], 1, stream=False) | {"return_logprob": True, "top_logprobs_num": 1}
    request |= {"logprob_start_len": len(prompt) - 1, "cache_salt": secrets.token_hex(8)}
    async with http.post(f"{url}/generate", json=request) as response:
        if response.status != 200:
            raise RuntimeError(f"a request for logprobs failed: {(await response.text())[:MAX_ERROR_CHARS]}")
        meta = (await response.json())["meta_info"]
    each = zip(meta["input_token_logprobs"][1:], meta["input_top_logprobs"][1:], strict=True)
    gaps = (math.inf if None in (top[0][0], chosen[0]) else top[0][0] - chosen[0] for chosen, top in each)
    return max(gap if math.isfinite(gap) else MAX_DEVIATION for gap in gaps)
