"""Gives each server-sent event (SSE) of a resumable stream an id.

An id is ``STREAM_ID:TOKENS.NUMBER``. TOKENS is how many tokens the endpoint had received when it sent the event.
NUMBER counts the events sent since the last of those tokens. An endpoint produces the same events from the same
outputs, so an event has the same id whenever and by whichever frontend it is sent. With several frontends, ids end with
``~TAG``, which names the frontend that received the output from a group (`streams.resumable.lineage`).
"""

from __future__ import annotations

import hashlib
import re
from typing import Any

from sglang_kevlar.streams.resumable.event_log import Position

_TAG = re.compile(r"[0-9a-z]{1,16}")
_POSITION = re.compile(r"([0-9]{1,15})(?:\.([0-9]{1,15}))?")


class BadEventIdError(Exception):
    """A client sent a malformed event id or position. The message is returned to the client."""


def event_id(stream_id: str, position: Position, tag: str | None = None) -> str:
    return f"{stream_id}:{position.tokens}.{position.number}{'' if tag is None else f'~{tag}'}"


def with_id(event: bytes, name: str) -> bytes:
    return f"id: {name}\n".encode() + event


def request_digest(path: str, query: bytes, body: bytes) -> bytes:
    """A digest that shows whether two requests with the same Idempotency-Key are identical."""
    digest = digest_of(path, query)
    digest.update(body)
    return digest.digest()


def digest_of(path: str, query: bytes) -> Any:
    """The hash object for `request_digest`, still without the body."""
    return hashlib.sha256(path.encode() + b"?" + query + b"\0")


def tag_of(text: str) -> tuple[str, str | None]:
    """Split an event's id into the part before the tag, and the tag."""
    rest, _, tag = text.rpartition("~")
    return (rest, tag) if rest and _TAG.fullmatch(tag) else (text, None)


def parse_position(text: str) -> Position:
    """``TOKENS`` or ``TOKENS.NUMBER``. Raises BadEventIdError."""
    match = _POSITION.fullmatch(text)
    if match is None:
        raise BadEventIdError(f"{text[:64]!r} is not a stream position: use TOKENS or TOKENS.NUMBER")
    return Position(int(match[1]), int(match[2] or 0))


def parse_id(text: str, stream_id: str) -> Position:
    """The position in the id of an event of this stream. Raises BadEventIdError."""
    named, _, position = tag_of(text)[0].rpartition(":")
    if named != stream_id:
        raise BadEventIdError("this is not the id of an event of this stream")
    return parse_position(position)
