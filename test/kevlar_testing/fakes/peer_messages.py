"""Builders of stream records, with defaults for the fields that do not matter to a test."""

from __future__ import annotations

from typing import Any

from sglang_kevlar.streams.peers.protocol import (
    DroppedMessage,
    EndedMessage,
    HttpRequest,
    OpenedMessage,
    UnrecordedMessage,
    YieldedMessage,
)

P = "principal"


def http(body: bytes = b"{}", path: str = "/generate", **changes: Any) -> HttpRequest:
    fields: dict[str, Any] = {"method": "POST", "path": path, "query": b"", "headers": [], "body": body}
    return HttpRequest(**(fields | changes))


def opened(
    rid: str, key: str | None = None, principal: str = P, before: Any = (), body: bytes = b"{}"
) -> OpenedMessage:
    return OpenedMessage(
        rid=rid,
        principal=principal,
        stream_id=f"id-{rid}",
        key=key or f"key-{rid}",
        before=list(before),
        request=http(body),
    )


def yielded(rid: str, number: int, offset: int, message: bytes = b"m", principal: str = P) -> YieldedMessage:
    return YieldedMessage(rid=rid, principal=principal, number=number, offset=offset, messages=[message])


def ended(rid: str, failure: Any = None, principal: str = P) -> EndedMessage:
    return EndedMessage(rid=rid, principal=principal, failure=failure)


def alone(rid: str, why: str = "it is a batch", principal: str = P) -> UnrecordedMessage:
    return UnrecordedMessage(rid=rid, principal=principal, why=why)


def dropped(rid: str, principal: str = P) -> DroppedMessage:
    return DroppedMessage(rid=rid, principal=principal, why="nobody came")
