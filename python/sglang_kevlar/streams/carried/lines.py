"""Writes and verifies the lines of a carried record (`pod_protocol.carried_record`).

A line is ``k:``, a JSON list of items, and a MAC under the cluster key. The MAC covers every byte of the record before
it. So the last MAC authenticates the whole record, and a server that resumes a stream continues the same record.
"""

from __future__ import annotations

import hashlib
import hmac
import io
import time
from binascii import b2a_base64
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime
from itertools import groupby
from typing import Any, NamedTuple, TypeAlias

import msgspec

from sglang_kevlar.core.loop_budget import PerIterationLimiter
from sglang_kevlar.core.weights_identity import WeightsIdentity
from sglang_kevlar.pod_protocol.carried_record import (
    KEEP_ALIVE_LINE,
    LINE_START,
    MAX_RECORD_BYTES,
    UNBOUND_FIELDS,
    VERSION,
    VOID_LINE,
)

#: A record expires so long after its last `Stamp`. That is far more than clocks differ, or a restart takes.
MAX_AGE_S = 3600.0
#: The record of a long response gets a new `Stamp` so often.
STAMP_INTERVAL_S = 60.0
#: of `MAX_RECORD_BYTES`, this much is left for keep-alives
KEEP_ALIVE_RESERVE_BYTES = 1 << 20
#: So much of a record is verified, or decoded, in one step of about 1 ms.
VERIFIED_BYTES_PER_STEP = 512 << 10
DECODED_BYTES_PER_STEP = 48 << 10
#: for all records together, the shortest first
_read_steps = PerIterationLimiter(4)

_MAC_BYTES = 12
#: a MAC in base64, and the line break
_END_BYTES = _MAC_BYTES * 4 // 3 + 1


class BadRecordError(Exception):
    """The record cannot be used. The message is a clause for the router's log."""


class Text(msgspec.Struct, array_like=True, omit_defaults=True, gc=False):
    """A worker message with nothing but tokens. Its other fields are those of its request's last whole message."""

    text: str
    tokens: list[int]
    reasoning_tokens: int = 0
    #: see `TakeoverState`
    correct_drafts: list[int] | None = None


def join_texts(messages: Iterable[Text | bytes]) -> list[Text | bytes]:
    """The messages, with one `Text` for each run of them."""
    joined: list[Text | bytes] = []
    for kind, group in groupby(messages, type):
        run: list[Any] = list(group)
        if kind is Text and len(run) > 1:
            text = "".join([each.text for each in run])
            tokens = [token for each in run for token in each.tokens]
            run = [Text(text, tokens, run[-1].reasoning_tokens, run[-1].correct_drafts)]
        joined += run
    return joined


class Output(msgspec.Struct, tag="output", omit_defaults=True):
    """What the endpoint got as one output."""

    #: bytes are whole messages (`streams.resumable.messages`)
    messages: list[Text | bytes]
    #: the number of the request in a batch, or among the choices
    request: int = 0
    #: the times in its ``meta_info``, if they are not those of the request's previous output
    times: dict[str, float] | None = None

    def shortened(self) -> Item:
        text, *more = self.messages
        if more or self.request or self.times is not None or isinstance(text, bytes) or text.correct_drafts:
            return self
        return text.text, text.tokens, text.reasoning_tokens


class Origin(msgspec.Struct, tag="origin"):
    """What a request began with. It precedes the request's first output."""

    request: int
    rid: str
    #: a digest of the prompt's tokens and media
    prompt: bytes
    identity: WeightsIdentity
    #: the identity of its LoRA adapter, if it has one
    adapter: str | None = None
    #: a digest of the prompt's tokens alone; None in a record of an earlier release
    tokens: bytes | None = None


class Binding(msgspec.Struct, tag="binding"):
    """The HTTP request that the record is about. It is in the first line."""

    #: see `request_digest`
    digest: bytes
    #: tells the records of equal requests apart
    record_id: str
    #: when the request arrived, without a time zone (`Draws.local_time`); None in a record of an earlier release
    local_time: datetime | None = None


class Stamp(msgspec.Struct, tag="stamp", omit_defaults=True):
    #: seconds since the epoch
    time: float
    #: The size and the CRC-32 of the events that all earlier outputs have become. None unless it is a `Checkpoint`.
    events: tuple[int, int] | None = None


class Checkpoint(NamedTuple):
    """The first ``outputs`` outputs have become these events (`ResumePoint`)."""

    outputs: int
    event_bytes: int
    event_crc: int


#: Most lines have only this: the first three fields of a `Text`, which is a whole `Output` of the first request.
ShortOutput: TypeAlias = tuple[str, list[int], int]
#: A string or a number is one of the `draws`.
Item: TypeAlias = ShortOutput | Output | Origin | Binding | Stamp | str | float

_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(list[Item]).decode


@dataclass
class History:
    """What earlier servers have recorded of a response."""

    binding: Binding | None = None
    #: by the request's number
    origins: dict[int, Origin] = field(default_factory=dict)
    outputs: list[ShortOutput | Output] = field(default_factory=list)
    checkpoints: list[Checkpoint] = field(default_factory=list)
    draws: list[str | float] = field(default_factory=list)
    #: the last `Stamp`
    stamped_at: float = 0.0

    def extend(self, items: Iterable[Item]) -> None:
        for item in items:
            if type(item) is tuple or type(item) is Output:
                self.outputs.append(item)
            else:
                self._add(item)

    def _add(self, item: Item) -> None:
        match item:
            case Origin():
                self.origins[item.request] = item
            case Binding():
                self.binding = item
            case Stamp():
                self.stamped_at = item.time
                if item.events is not None:
                    self.checkpoints.append(Checkpoint(len(self.outputs), *item.events))
            case str() | float():
                self.draws.append(item)


class Lines:
    """The lines of one record."""

    __slots__ = ("_end", "_mac", "_size", "_stamp_due_at", "is_void")

    def __init__(self, key: bytes) -> None:
        """``key``: the secret of the cluster key."""
        #: has got the whole record, except ``_end``: the MAC of the last line
        self._mac = hashlib.blake2b(key=key, digest_size=_MAC_BYTES, person=b"kevlar record " + VERSION.encode())
        self._end = b""
        self._size = 0
        #: monotonic time
        self._stamp_due_at = 0.0
        #: whether the record has outgrown its limit
        self.is_void = False

    def write(self, items: list[Item], now: float) -> bytes:
        """The next line. ``now``: monotonic time."""
        if now >= self._stamp_due_at:
            self._stamp_due_at = now + STAMP_INTERVAL_S
            items.append(Stamp(time.time()))
        start = LINE_START + _encode(items)
        self._size += len(start) + _END_BYTES
        if self._size > MAX_RECORD_BYTES - KEEP_ALIVE_RESERVE_BYTES:
            self.is_void = True
            return VOID_LINE
        self._mac.update(self._end + start)
        self._end = b2a_base64(self._mac.digest())
        return start + self._end

    async def read(self, record: bytes | bytearray) -> History:
        """Verify and decode the lines of earlier servers. Call before `write`. Raises BadRecordError."""
        record = record.replace(KEEP_ALIVE_LINE, b"")
        signed = memoryview(record)[:-_END_BYTES]
        for begin in range(0, len(signed), VERIFIED_BYTES_PER_STEP):
            if begin:
                await _read_steps.passed(len(record))
            self._mac.update(signed[begin : begin + VERIFIED_BYTES_PER_STEP])
        self._end, self._size = b2a_base64(self._mac.digest()), len(record)
        if not hmac.compare_digest(self._end, record[-_END_BYTES:]):
            raise BadRecordError("it is damaged, or was not written under this cluster key")
        history = History()
        unread = io.BytesIO(record)
        while lines := unread.readlines(DECODED_BYTES_PER_STEP):
            history.extend(_items_of(lines))
            if unread.tell() < len(record):
                await _read_steps.passed(len(record))
        if abs(age_s := time.time() - history.stamped_at) > MAX_AGE_S:
            raise BadRecordError(f"it has expired: by this server's clock it is {age_s:.0f} s old")
        return history


def _items_of(lines: list[bytes]) -> list[Item]:
    """Decode the lines as one list. Raises BadRecordError."""
    within_brackets = slice(len(LINE_START) + 1, -_END_BYTES - 1)
    try:
        return _decode(b"[%b]" % b",".join([line[within_brackets] for line in lines]))
    except msgspec.MsgspecError as error:
        raise BadRecordError(f"another release has written it: {error}") from None


def request_digest(path: str, query: bytes, body: bytes) -> bytes:
    """A digest of all that a router does not change in a request."""
    try:
        body = _encode(_bound_part(msgspec.json.decode(body)))
    except (ValueError, RecursionError):
        pass  # SGLang's parser accepts more, such as NaN. A router does not rewrite such a body.
    digest = hashlib.blake2b(_encode([path, query]), digest_size=16)
    digest.update(body)
    return digest.digest()


def _bound_part(fields: Any) -> Any:
    if isinstance(fields, list):
        return [_bound_part(each) for each in fields]
    if not isinstance(fields, dict):
        return fields
    bound = {name: value for name, value in fields.items() if name not in UNBOUND_FIELDS}
    return bound | {name: _bound_part(bound[name]) for name in ("sampling_params", "options") if name in bound}
