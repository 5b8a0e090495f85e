"""Reads and writes server-sent events as SGLang formats them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from typing import Any

import msgspec

from sglang_kevlar.router.relay.resume.transcript import Transcript
from sglang_kevlar.router.shared.errors import CannotResumeError
from sglang_kevlar.router.workers.http import parsed

DONE = b"data: [DONE]\n\n"


def decode(events: bytes) -> Iterator[dict[str, Any] | None]:
    """The JSON object of each event, or None for ``[DONE]``. Raises CannotResumeError for anything else."""
    for line in events.split(b"\n"):
        if not line.startswith(b"data:"):
            continue
        if (data := line[5:].strip()) == b"[DONE]":
            yield None
            continue
        if not isinstance(event := parsed(data), dict):
            raise CannotResumeError("a worker sent an event that is not a JSON object")
        yield event


async def recorded(transcript: Transcript) -> AsyncIterator[dict[str, Any] | None]:
    """`decode` for a whole transcript. Other streams get their tokens between two of its blocks."""
    for block in transcript.blocks():
        for event in decode(block):
            yield event
        await asyncio.sleep(0)


def encode(event: dict[str, Any], name: str = "") -> bytes:
    """``name``: the ``event`` field, which the Responses and Messages APIs have."""
    data = b"data: %b\n\n" % msgspec.json.encode(event)
    return b"event: %b\n%b" % (name.encode(), data) if name else data
