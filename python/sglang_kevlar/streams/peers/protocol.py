"""The messages by which frontends replicate resumable streams, so that a peer can resume them after a crash.

A stream's record holds all inputs of its endpoint: the HTTP request and each output, in order. An endpoint produces the
same events from the same outputs wherever it runs. So a frontend with the record can reproduce the events, and resume
after the last one.
"""

from __future__ import annotations

from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

Rid: TypeAlias = Annotated[str, Meta(max_length=256)]
#: Digest of the request's API key.
Principal: TypeAlias = Annotated[str, Meta(max_length=128)]
#: A stream's principal and ``rid``.
Name: TypeAlias = tuple[str, str]

MAX_PATH, MAX_QUERY, MAX_HEADERS = 4096, 65_536, 256
#: Size limit of one record. A record is never split, and the frame limit is somewhat higher.
MAX_RECORD_BYTES = 32 << 20


class HttpRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An HTTP request, with everything needed to rerun its endpoint."""

    method: Annotated[str, Meta(max_length=16)]
    path: Annotated[str, Meta(max_length=MAX_PATH)]
    query: Annotated[bytes, Meta(max_length=MAX_QUERY)]
    headers: Annotated[list[tuple[bytes, bytes]], Meta(max_length=MAX_HEADERS)]
    body: bytes
    #: Where the application is mounted. ``path`` may start with this.
    root_path: Annotated[str, Meta(max_length=MAX_PATH)] = ""


class OpenedMessage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag="opened"):
    rid: Rid
    principal: Principal
    #: A secret, like the key and the request. The adopting frontend needs it for its responses.
    stream_id: Annotated[str, Meta(max_length=256)]
    #: The request's Idempotency-Key.
    key: Annotated[str, Meta(max_length=255)]
    #: For each earlier frontend of the stream: its tag, and the token count up to which its events are shared
    #: (`streams.resumable.lineage`).
    before: Annotated[list[tuple[str, int]], Meta(max_length=1024)] = []
    request: HttpRequest


class YieldedMessage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag="yielded"):
    """The next output for the endpoint."""

    rid: Rid
    principal: Principal
    #: Sequence number of this output, from 0 for each request.
    number: Annotated[int, Meta(ge=0)]
    #: The request's output token count, including this output.
    offset: Annotated[int, Meta(ge=0)]
    #: The SGLang messages (msgpack) that make up this output. Each concerns only this request.
    messages: list[bytes]


class EndedMessage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag="ended"):
    """The request has no more outputs.

    ``failure``: status, message, kind and Retry-After, if the endpoint received an error.
    """

    rid: Rid
    principal: Principal
    failure: tuple[int, str, str, int | None] | None = None


class UnrecordedMessage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag="alone"):
    """This request's outputs are no longer recorded, so no peer can resume it. ``why`` is a clause."""

    rid: Rid
    principal: Principal
    why: Annotated[str, Meta(max_length=1000)]


class DroppedMessage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag="dropped"):
    """No client will request this stream again. ``why`` is a clause."""

    rid: Rid
    principal: Principal
    why: Annotated[str, Meta(max_length=1000)]


class CompleteMessage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag="complete"):
    """All records that existed when the session began have been sent."""


class TakenMessage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag="taken"):
    """Acknowledges the first ``count`` messages of the session. Acknowledgements themselves are not counted.

    The sender publishes its own earlier records first. So if both sides start the same request, each learns of the
    duplicate before the request is committed.
    """

    count: Annotated[int, Meta(ge=0)]


Record: TypeAlias = OpenedMessage | YieldedMessage | EndedMessage | UnrecordedMessage | DroppedMessage
#: A payload between frontends is a list of these messages.
PeerMessage: TypeAlias = Record | CompleteMessage | TakenMessage

decoder: msgspec.msgpack.Decoder[list[PeerMessage]] = msgspec.msgpack.Decoder(list[PeerMessage])
encode = msgspec.msgpack.Encoder().encode


def name_of(record: Record) -> Name:
    return record.principal, record.rid


def without_content(opened: OpenedMessage) -> OpenedMessage:
    """The record reduced to the request's name, for a stream that no peer can resume."""
    return msgspec.structs.replace(
        opened, request=HttpRequest(method=opened.request.method, path="", query=b"", headers=[], body=b"")
    )


def why_not_recorded(request: HttpRequest, size: int) -> str | None:
    """A clause that says why peers would reject this request's record, or None. ``size``: the record's bytes."""
    if len(request.path) > MAX_PATH or len(request.root_path) > MAX_PATH or len(request.query) > MAX_QUERY:
        return f"its path is longer than {MAX_PATH} characters, or its query than {MAX_QUERY} bytes"
    if len(request.headers) > MAX_HEADERS:
        return f"it has more than {MAX_HEADERS} headers"
    return f"it is larger than {MAX_RECORD_BYTES >> 20} MiB" if size > MAX_RECORD_BYTES else None


def size_of(record: PeerMessage) -> int:
    """The approximate memory use of a record in bytes."""
    if isinstance(record, OpenedMessage):
        request = record.request
        headers = sum(len(name) + len(value) for name, value in request.headers)
        return 512 + len(request.body) + len(request.query) + len(request.path) + headers
    if isinstance(record, YieldedMessage):
        return 128 + sum(map(len, record.messages))
    return 128
