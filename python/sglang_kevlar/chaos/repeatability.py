"""Measures whether two failure-free runs agree. Only then can a response be expected to match its baseline.

The second run does what a failover does: it batches the requests differently, and prefills tokens that the first run
has decoded. Logprobs are compared too, because a few responses may have the same tokens by chance.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Sequence

import aiohttp

from sglang_kevlar.chaos.load import reference
from sglang_kevlar.chaos.responses import Reference

#: so many prompts run a second time, for at most so many tokens
PROMPTS, TOKENS = 4, 16
#: In nats. Rounding in float32 stays below this, and one step of a logit in half precision is above it.
FLOAT32_ROUNDING = 1e-3
#: No rounding explains this difference. A replica may be corrupt, so responses are still compared.
GROSS_DIFFERENCE = 3.0


def disagreement(first: Reference, second: Reference, start: int, tie: float) -> str:
    """How ``second`` rounds differently from ``first``, which it continues from token ``start``; or empty."""
    tolerance = max(tie, FLOAT32_ROUNDING)
    for at, (token, gap) in enumerate(zip(second.output, second.gaps, strict=True), start):
        if token != first.output[at]:
            return "greedy decoding chose another token" if tolerance <= first.gaps[at] < GROSS_DIFFERENCE else ""
        if tolerance < (difference := abs(gap - first.gaps[at])) < GROSS_DIFFERENCE:
            return f"logprobs differ by {difference:.2g} nats"
    return ""


async def measure(
    http: aiohttp.ClientSession, url: str, prompts: Sequence[list[int] | str], firsts: Sequence[Reference], tie: float
) -> str:
    """Return the first `disagreement`. Raises the errors of `reference`."""

    async def repeat(prompt: list[int] | str, first: Reference) -> str:
        start = 0
        if not isinstance(prompt, str):
            start = len(first.output) // 2
            prompt = prompt + first.output[:start]
        tokens = min(TOKENS, len(first.output) - start)
        second = await reference(http, url, prompt, tokens, cache_salt=secrets.token_hex(8))
        return disagreement(first, second, start, tie)

    return next(filter(None, await asyncio.gather(*map(repeat, prompts[:PROMPTS], firsts))), "")
