"""What frontends tell each other about kept requests, so that another one can continue them after a loss.

The record of a request has all that its endpoint saw: the HTTP request and, in order, each output that the endpoint was
given. An endpoint makes the same events of the same outputs wherever it runs. So a frontend that has the record can
make these events again, and continue behind the last one.
"""

from __future__ import annotations

from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

Rid: TypeAlias = Annotated[str, Meta(max_length=256)]
#: digest of the API key that came with the request
Principal: TypeAlias = Annotated[str, Meta(max_length=128)]
#: principal and request id, because two clients may choose the same id
Name: TypeAlias = tuple[str, str]

MAX_PATH, MAX_QUERY, MAX_HEADERS = 4096, 65_536, 256
#: Most bytes of one record. A record travels whole, and a frame takes a little more than this.
MAX_RECORD = 32 << 20


class HttpRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An HTTP request, with all that is needed to run its endpoint again."""

    method: Annotated[str, Meta(max_length=16)]
    path: Annotated[str, Meta(max_length=MAX_PATH)]
    query: Annotated[bytes, Meta(max_length=MAX_QUERY)]
    headers: Annotated[list[tuple[bytes, bytes]], Meta(max_length=MAX_HEADERS)]
    body: bytes
    #: where the application is mounted; ``path`` may begin with this
    root_path: Annotated[str, Meta(max_length=MAX_PATH)] = ""


class OpenedMessage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag="opened"):
    rid: Rid
    principal: Principal
    #: the Idempotency-Key of the request
    key: Annotated[str, Meta(max_length=255)]
    #: for each frontend that had the request before:
    #: its tag, and up to how many tokens its events count (`streams.resumable.lineage`)
    before: Annotated[list[tuple[str, int]], Meta(max_length=1024)] = []
    request: HttpRequest


class YieldedMessage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag="yielded"):
    """One output, which the endpoint will be given next."""

    rid: Rid
    principal: Principal
    #: number of this output, counted from 0 for each request
    number: Annotated[int, Meta(ge=0)]
    #: how many output tokens the request has with this output
    offset: Annotated[int, Meta(ge=0)]
    #: upstream's messages (msgpack) that make up this output; each is about this request only
    messages: list[bytes]


class EndedMessage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag="ended"):
    """The request has no more outputs.
    ``failure``: status, message, kind and "retry after" if the endpoint got an error."""

    rid: Rid
    principal: Principal
    failure: tuple[int, str, str, int | None] | None = None


class UnrecordedMessage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag="alone"):
    """From now on the outputs of this request are not recorded, so no other frontend can continue it.
    ``why`` is half a sentence."""

    rid: Rid
    principal: Principal
    why: Annotated[str, Meta(max_length=1000)]


class DroppedMessage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag="dropped"):
    """No client will ask for this request any more. ``why`` is half a sentence."""

    rid: Rid
    principal: Principal
    why: Annotated[str, Meta(max_length=1000)]


class CompleteMessage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag="complete"):
    """All records that existed when the session began have been sent."""


class TakenMessage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag="taken"):
    """The first ``count`` messages of the session have arrived; messages of this kind are not counted.

    The sender publishes its own earlier records first. So each side knows of a request that both have begun before that
    request counts as safe.
    """

    count: Annotated[int, Meta(ge=0)]


Record: TypeAlias = OpenedMessage | YieldedMessage | EndedMessage | UnrecordedMessage | DroppedMessage
#: a payload between frontends is a list of these messages
PeerMessage: TypeAlias = Record | CompleteMessage | TakenMessage

decoder: msgspec.msgpack.Decoder[list[PeerMessage]] = msgspec.msgpack.Decoder(list[PeerMessage])
encode = msgspec.msgpack.Encoder().encode


def name_of(record: Record) -> Name:
    return record.principal, record.rid


def without_content(opened: OpenedMessage) -> OpenedMessage:
    """The record with only the name of the request, for one that no other frontend can continue."""
    return msgspec.structs.replace(
        opened, request=HttpRequest(method=opened.request.method, path="", query=b"", headers=[], body=b"")
    )


def why_not_recorded(request: HttpRequest, size: int) -> str | None:
    """Why peers would not accept the record of this request, as half a sentence;
    None if they would. ``size``: bytes of the record."""
    if len(request.path) > MAX_PATH or len(request.root_path) > MAX_PATH or len(request.query) > MAX_QUERY:
        return f"its path is longer than {MAX_PATH} characters, or its query than {MAX_QUERY} bytes"
    if len(request.headers) > MAX_HEADERS:
        return f"it has more than {MAX_HEADERS} headers"
    return f"it is larger than {MAX_RECORD >> 20} MiB" if size > MAX_RECORD else None


def size_of(record: Record) -> int:
    """About how many bytes of memory a record takes."""
    if isinstance(record, OpenedMessage):
        request = record.request
        headers = sum(len(name) + len(value) for name, value in request.headers)
        return 512 + len(request.body) + len(request.query) + len(request.path) + headers
    if isinstance(record, YieldedMessage):
        return 128 + sum(map(len, record.messages))
    return 128
