"""Splits the stream of a kept request into server-sent events, and gives each of them an id.

An id is ``RID:TOKENS.NUMBER``. TOKENS is how many tokens the endpoint had got when it sent the event. NUMBER counts the
events that it sent since it got the last of them. An endpoint makes the same events of the same outputs. So an event
has the same id whenever it is sent, and whichever frontend sends it. With several frontends, ids end with ``~TAG``,
which names the frontend that got the output from a group (`streams.resumable.lineage`).
"""

from __future__ import annotations

import hashlib
import re
from typing import Any

from sglang_kevlar.streams.resumable.event_log import Position

#: The most bytes of an event. A longer one ends the response with an error.
MAX_EVENT = 64 << 20

#: The characters allowed in a kept request's id, since the id appears in a header, in event ids and in a path.
RID = re.compile(r"[A-Za-z0-9._:~@+=-]{1,128}")
_TAG = re.compile(r"[0-9a-z]{1,16}")
_POSITION = re.compile(r"([0-9]{1,15})(?:\.([0-9]{1,15}))?")


class BadEventIdError(Exception):
    """A client sent an event's id or position that cannot be read. The message goes to the client."""


class Splitter:
    """Splits the bytes that an endpoint sends into whole events."""

    def __init__(self) -> None:
        self._rest = b""

    def feed(self, chunk: bytes) -> list[bytes]:
        *events, self._rest = (self._rest + chunk).split(b"\n\n")
        if len(self._rest) > MAX_EVENT:
            raise RuntimeError(f"an event is longer than {MAX_EVENT >> 20} MiB")
        return [event + b"\n\n" for event in events]

    def rest(self) -> bytes:
        """The bytes after the last whole event."""
        rest, self._rest = self._rest, b""
        return rest


def event_id(rid: str, position: Position, tag: str | None = None) -> str:
    return f"{rid}:{position.tokens}.{position.number}{'' if tag is None else f'~{tag}'}"


def with_id(event: bytes, name: str) -> bytes:
    return f"id: {name}\n".encode() + event


def request_digest(path: str, query: bytes, body: bytes) -> bytes:
    """A digest of a request, by which a second request with the same Idempotency-Key is compared with the first."""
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
        raise BadEventIdError(f"{text[:64]!r} is no position in a stream: TOKENS or TOKENS.NUMBER")
    return Position(int(match[1]), int(match[2] or 0))


def parse_id(text: str, rid: str) -> Position:
    """The position in the id of an event of ``rid``. Raises BadEventIdError."""
    named, _, position = tag_of(text)[0].rpartition(":")
    if named != rid:
        raise BadEventIdError(f"{text[:200]!r} is no event of request {rid}")
    return parse_position(position)
