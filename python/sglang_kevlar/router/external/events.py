"""Reads the events of ``POST /generate``.

By default each event repeats the whole answer. A long one would then cost more with every token, so only what is new is
read of it: the answer so far is the beginning of the next event, byte for byte. With ``--incremental-streaming-output``
an event has the new tokens alone.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

_DATA = b"data: "
_HEAD = b'data: {"text":"'
_BETWEEN = b'","output_ids":['
_BEHIND = b'],"meta_info":'
_END = b"\n\n"
_DONE = b"data: [DONE]"
#: an event that is longer than this is none of SGLang's
MOST_BYTES = 256 << 20
#: so many bytes in front of what is new are compared with the event before
_COMPARED = 64


class BadEventError(Exception):
    """A server has sent what SGLang does not send. The text says in which way, as half a sentence."""


class Version(msgspec.Struct):
    """Which weights have made some of the tokens."""

    version: str
    start: int
    end: int


class Meta(msgspec.Struct):
    """The fields of ``meta_info`` from which the frontend makes its own. `Event.worker_fields` has the others."""

    completion_tokens: int
    finish_reason: dict[str, Any] | None = None
    prompt_tokens: int = 0
    cached_tokens: int = 0
    reasoning_tokens: int = 0
    num_retractions: int = 0
    output_token_logprobs: list[Any] | None = None
    output_top_logprobs: list[Any] | None = None
    output_token_ids_logprobs: list[Any] | None = None
    input_token_logprobs: list[Any] | None = None
    input_top_logprobs: list[Any] | None = None
    input_token_ids_logprobs: list[Any] | None = None
    hidden_states: list[Any] | None = None
    routed_experts: str | None = None
    indexer_topk: str | None = None
    weight_version: str | None = None
    #: older servers do not say this
    weight_versions: list[Version] | None = None
    sequence_score: float | None = None

    def is_aborted_at(self, tokens: int) -> bool:
        reason = self.finish_reason
        return reason is not None and reason.get("type") == "abort" and self.completion_tokens == tokens


class Beam(msgspec.Struct):
    """One of several answers that beam search has found."""

    text: str
    output_ids: list[int]
    #: of the first one with all of `Meta`, of the others with its last two fields
    meta_info: dict[str, Any]


class Event(msgspec.Struct):
    """What is new since the event before."""

    text: str
    output_ids: list[int]
    meta_info: Meta
    beams: list[Beam] | None = msgspec.field(default=None, name="beam_results")
    #: the JSON of ``meta_info``
    raw_meta: bytes | msgspec.Raw = b"{}"

    def worker_fields(self) -> dict[str, Any]:
        """The fields of ``meta_info`` that the frontend does not make itself."""
        fields = _raw_fields.decode(self.raw_meta)
        return {
            name: msgspec.json.decode(value)
            for name, value in fields.items()
            if name not in _OF_FRONTEND and "logprob" not in name
        }


class _PlainMeta(msgspec.Struct, gc=False):
    completion_tokens: int
    finish_reason: dict[str, Any] | None = None


class TextEvent(msgspec.Struct, gc=False):
    """The same if only text and tokens matter. It is read in half the time."""

    text: str
    output_ids: list[int]
    meta_info: _PlainMeta


class Failed(msgspec.Struct):
    """The server has refused or failed the request."""

    message: str
    code: int = 500


class _Whole(msgspec.Struct):
    text: str = ""
    output_ids: list[int] = []
    meta_info: msgspec.Raw = msgspec.Raw(b"null")
    error: Any = None
    beam_results: list[Beam] | None = None


_whole = msgspec.json.Decoder(_Whole)
_plain = msgspec.json.Decoder(TextEvent)
_meta = msgspec.json.Decoder(Meta)
_meta_or_none = msgspec.json.Decoder(Meta | None)
_raw_fields = msgspec.json.Decoder(dict[str, msgspec.Raw])
#: ``weight_versions`` is missing, because `worker_meta` has to know in which events the worker sends it.
_OF_FRONTEND = {*Meta.__struct_fields__, "id", "e2e_latency", "response_sent_to_client_ts", "kevlar"} - {
    "weight_versions"
}
_ids = msgspec.json.Decoder(list[int])
_text = msgspec.json.Decoder(str)


class EventReader:
    """Takes the bytes of one response, in any pieces."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        #: up to where no end of an event is in the buffer
        self._searched = 0
        #: how many tokens have come
        self._tokens = 0
        #: whether events repeat the answer; None until that is known
        self._repeats: bool | None = None
        #: of the last event: how many characters its text has, and how many bytes its text and tokens take
        self._characters = 0
        self._text_bytes = 0
        self._id_bytes = 0
        #: the end of its text, as it came
        self._tail = b""
        #: whether it had tokens that it did not count yet, so that its length in bytes says nothing
        self._was_ahead = False

    def plain(self, data: bytes) -> TextEvent | None:
        """The event, if ``data`` is one that only goes on with the answer. `passed` must follow if it counts, and else
        `feed`."""
        if self._repeats is not False or self._buffer or not data.endswith(_END):
            return None
        try:
            event = _plain.decode(data[len(_DATA) :])
        except msgspec.DecodeError:
            return None
        meta = event.meta_info
        if meta.finish_reason is not None or meta.completion_tokens != self._tokens + len(event.output_ids):
            return None
        return event

    def passed(self, event: TextEvent) -> None:
        self._tokens = event.meta_info.completion_tokens

    def feed(self, data: bytes) -> Sequence[Event | Failed]:
        """The events that ``data`` completes. Raises BadEventError."""
        buffer = self._buffer
        buffer += data.replace(b"\r", b"")  # a proxy may end lines with CRLF; JSON has no raw CR
        events: list[Event | Failed] = []
        begin = 0
        while (end := buffer.find(_END, max(begin, self._searched))) >= 0:
            self._searched = end + 2
            events += self._read(bytes(buffer[begin:end]))
            begin = end + 2
        del buffer[:begin]
        self._searched = max(0, len(buffer) - 1)
        if len(buffer) > MOST_BYTES:
            raise BadEventError(f"it sent an event of more than {MOST_BYTES >> 20} MiB")
        return events

    def _read(self, event: bytes) -> Sequence[Event | Failed]:
        """The event, or none if it is a keep-alive or the mark of the end."""
        if not event.startswith(_DATA):
            event = b"\n".join(line for line in event.split(b"\n") if line and not line.startswith(b":"))
        if not event or event.startswith(_DONE):
            return ()
        try:
            rest = self._read_rest(event) if self._repeats and not self._was_ahead else None
            read = rest or self._read_whole(event)
        except (msgspec.DecodeError, ValueError) as error:
            raise BadEventError(f"it sent an event that cannot be read: {error}") from error
        if isinstance(read, Event):
            self._count(read)
        return (read,)

    def _count(self, event: Event) -> None:
        self._tokens += len(event.output_ids)
        if self._tokens != event.meta_info.completion_tokens:
            made = event.meta_info.completion_tokens
            raise BadEventError(f"it sent {self._tokens} tokens and says that it made {made}")

    def _read_rest(self, event: bytes) -> Event | None:
        """Read only what is new. None if the event does not begin with the one before."""
        at = len(_HEAD) + self._text_bytes
        if not event.startswith(_HEAD) or event[at - len(self._tail) : at] != self._tail:
            return None
        text_end = event.find(_BETWEEN, at)
        ids_begin = text_end + len(_BETWEEN)
        ids_end = event.find(_BEHIND, ids_begin + self._id_bytes)
        if text_end < 0 or ids_end < 0:
            return None
        # A quotation mark within a text has a backslash before it. So these marks are not part of the text.
        text = _text.decode(b'"' + event[at:text_end] + b'"')
        new = event[ids_begin + self._id_bytes : ids_end].lstrip(b",")
        raw_meta = event[ids_end + len(_BEHIND) : event.rfind(b"}")]
        try:
            meta = _meta.decode(raw_meta)
        except msgspec.DecodeError:
            return None  # more follows behind it
        ids = _ids.decode(b"[" + new + b"]")
        if self._tokens + len(ids) > meta.completion_tokens:
            return None
        self._note(event, text_end, ids_end)
        self._characters += len(text)
        return Event(text, ids, meta, raw_meta=raw_meta)

    def _read_whole(self, event: bytes) -> Event | Failed:
        if not event.startswith(_DATA):
            raise BadEventError(f"it sent {event[:80]!r}")
        whole = _whole.decode(event[len(_DATA) :])
        meta: Meta | None = _meta_or_none.decode(whole.meta_info)
        if self._tokens and meta is not None and meta.is_aborted_at(self._tokens):
            # Some of what is there comes again, in a form of its own.
            return Event("", [], meta, raw_meta=whole.meta_info)
        if self._repeats is False and meta is not None and not whole.beam_results:
            return Event(whole.text, whole.output_ids, meta, raw_meta=whole.meta_info)
        if whole.error is not None:
            return failure(whole.error)
        if whole.beam_results:
            best = whole.beam_results[0]
            # It counts the tokens of all, and is told of the first.
            of_best = msgspec.convert({**best.meta_info, "completion_tokens": len(best.output_ids)}, Meta)
            return Event(best.text, best.output_ids, of_best, whole.beam_results)
        if meta is None:
            raise BadEventError("it sent an event without meta_info")
        text, ids, count = whole.text, whole.output_ids, meta.completion_tokens
        # A busy server adds the next step to these lists before it has sent the event. The step comes again.
        self._was_ahead = len(ids) > count
        if self._was_ahead:
            for entries in (ids, meta.output_token_logprobs, meta.output_top_logprobs, meta.output_token_ids_logprobs):
                del (entries or [])[count:]
        if self._repeats is None and self._tokens:
            self._repeats = len(ids) == count
        if self._repeats:
            text, ids = text[self._characters :], ids[self._tokens :]
        if self._repeats is not False:
            self._characters = len(whole.text)
            text_end = event.find(_BETWEEN)
            self._note(event, text_end, event.find(_BEHIND, text_end))
        return Event(text, ids, meta, raw_meta=whole.meta_info)

    def _note(self, event: bytes, text_end: int, ids_end: int) -> None:
        self._text_bytes = text_end - len(_HEAD)
        self._id_bytes = ids_end - text_end - len(_BETWEEN)
        self._tail = event[max(0, text_end - _COMPARED) : text_end]


def failure(error: Any) -> Failed:
    """``error``: what SGLang puts under this name."""
    if isinstance(error, dict):
        code = error.get("code")
        return Failed(str(error.get("message", error)), code if isinstance(code, int) else 500)
    return Failed(str(error))
