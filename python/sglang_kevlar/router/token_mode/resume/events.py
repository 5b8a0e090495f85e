"""Parses the server-sent events of ``POST /generate``.

By default events are cumulative: each repeats the whole response. Parsing them in full would cost more with every
token, so only the new part is parsed, which works because the text and tokens of an event start with those of the
previous one, byte for byte. With ``--incremental-streaming-output`` an event has only the new tokens.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from sglang_kevlar.http_common.event_splitter import EVENT_END, whole_events

_DATA = b"data: "
_HEAD = b'data: {"text":"'
_TEXT_END = b'","output_ids":['
_IDS_END = b'],"meta_info":'
_DONE = b"data: [DONE]"
#: How many bytes before the new text are compared with the previous event.
_COMPARED_BYTES = 64


class BadEventError(Exception):
    """A worker sent something that SGLang would not. The message is a clause that says what."""


class Version(msgspec.Struct):
    """The weight version that generated a span of tokens."""

    version: str
    start: int
    end: int


class Meta(msgspec.Struct):
    """The fields of ``meta_info`` from which the frontend builds its own. `Event.worker_fields` has the others."""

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
    #: Older releases do not send this.
    weight_versions: list[Version] | None = None
    sequence_score: float | None = None

    def is_aborted_at(self, tokens: int) -> bool:
        reason = self.finish_reason
        return reason is not None and reason.get("type") == "abort" and self.completion_tokens == tokens


class Beam(msgspec.Struct):
    """One of the sequences that beam search found."""

    text: str
    output_ids: list[int]
    #: The first beam has all fields of `Meta`, the others only its last two.
    meta_info: dict[str, Any]


class Event(msgspec.Struct):
    """What an event adds to the previous one."""

    text: str
    output_ids: list[int]
    meta_info: Meta
    beams: list[Beam] | None = msgspec.field(default=None, name="beam_results")
    #: The raw JSON of ``meta_info``.
    raw_meta: bytes | msgspec.Raw = b"{}"

    def worker_fields(self) -> dict[str, Any]:
        """The fields of ``meta_info`` that the frontend does not compute itself."""
        fields = _raw_fields.decode(self.raw_meta)
        return {
            name: msgspec.json.decode(value)
            for name, value in fields.items()
            if name not in _FRONTEND_FIELDS and not _is_sglangs_logprobs(name)
        }


def _is_sglangs_logprobs(name: str) -> bool:
    """A model may add lists of its own about the prompt, under other names that start with "input_"."""
    if name.startswith("input_"):
        return name.startswith(("input_token_logprobs", "input_top_logprobs", "input_token_ids_logprobs"))
    return "logprob" in name


class _TextMeta(msgspec.Struct, gc=False):
    completion_tokens: int
    finish_reason: dict[str, Any] | None = None


class TextEvent(msgspec.Struct, gc=False):
    """An `Event` of a text-only stream, which is parsed in half the time."""

    text: str
    output_ids: list[int]
    meta_info: _TextMeta


class Failed(msgspec.Struct):
    """The worker rejected or failed the request."""

    message: str
    code: int = 500


class _Whole(msgspec.Struct):
    text: str = ""
    output_ids: list[int] = []
    meta_info: msgspec.Raw = msgspec.Raw(b"null")
    error: Any = None
    beam_results: list[Beam] | None = None


_whole = msgspec.json.Decoder(_Whole)
_text_event = msgspec.json.Decoder(TextEvent)
_meta = msgspec.json.Decoder(Meta)
_meta_or_none = msgspec.json.Decoder(Meta | None)
_raw_fields = msgspec.json.Decoder(dict[str, msgspec.Raw])
#: ``weight_versions`` is missing, because `worker_meta` has to know in which events the worker sends it.
_FRONTEND_FIELDS = {*Meta.__struct_fields__, "id", "e2e_latency", "response_sent_to_client_ts"} - {"weight_versions"}
_ids = msgspec.json.Decoder(list[int])
_text = msgspec.json.Decoder(str)


class EventReader:
    """An incremental parser for one response, whose bytes may be split anywhere."""

    def __init__(self, buffer: bytearray | None = None) -> None:
        """``buffer``: an empty one for the incomplete event, whose size the caller bounds."""
        self._buffer = bytearray() if buffer is None else buffer
        #: Tokens received so far.
        self._tokens = 0
        #: Whether events are cumulative; None until that is known.
        self._cumulative: bool | None = None
        #: The last event's text length in characters, and the sizes of its encoded text and token ids in bytes.
        self._characters = 0
        self._text_bytes = 0
        self._id_bytes = 0
        #: The last bytes of that event's encoded text.
        self._tail = b""
        #: Whether that event had more tokens than it counted, which makes its sizes unusable as offsets.
        self._was_ahead = False

    def plain(self, data: bytes) -> TextEvent | None:
        """Fast path: parse ``data`` if it is exactly one incremental event that does not finish the response.

        The caller must call `passed` if it uses the event, and `feed` with the same data otherwise.
        """
        if self._cumulative is not False or self._buffer or not data.endswith(EVENT_END):
            return None
        try:
            event = _text_event.decode(data[len(_DATA) :])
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
        data = data.replace(b"\r", b"")  # a proxy may end lines with CRLF; JSON has no raw CR
        events: list[Event | Failed] = []
        for event in whole_events(self._buffer, data).split(EVENT_END)[:-1]:
            events += self._read(event)
        return events

    def _read(self, event: bytes) -> Sequence[Event | Failed]:
        """Parse one event. Keep-alives and ``[DONE]`` yield nothing."""
        if not event.startswith(_DATA):
            event = b"\n".join(line for line in event.split(b"\n") if line and not line.startswith(b":"))
        if not event or event.startswith(_DONE):
            return ()
        try:
            rest = self._read_rest(event) if self._cumulative and not self._was_ahead else None
            read = rest or self._read_whole(event)
        except (msgspec.DecodeError, ValueError) as error:
            raise BadEventError(f"cannot parse an event: {error}") from error
        if isinstance(read, Event):
            self._count(read)
        return (read,)

    def _count(self, event: Event) -> None:
        self._tokens += len(event.output_ids)
        if self._tokens != event.meta_info.completion_tokens:
            reported = event.meta_info.completion_tokens
            raise BadEventError(f"received {self._tokens} tokens, but completion_tokens is {reported}")

    def _read_rest(self, event: bytes) -> Event | None:
        """Parse only the new part of a cumulative event. None if the event does not extend the previous one."""
        at = len(_HEAD) + self._text_bytes
        if not event.startswith(_HEAD) or event[at - len(self._tail) : at] != self._tail:
            return None
        text_end = event.find(_TEXT_END, at)
        ids_begin = text_end + len(_TEXT_END)
        ids_end = event.find(_IDS_END, ids_begin + self._id_bytes)
        if text_end < 0 or ids_end < 0:
            return None
        # Quotation marks inside a JSON string are escaped, so these delimiters cannot be part of the text.
        text = _text.decode(b'"' + event[at:text_end] + b'"')
        new = event[ids_begin + self._id_bytes : ids_end].lstrip(b",")
        raw_meta = event[ids_end + len(_IDS_END) : event.rfind(b"}")]
        try:
            meta = _meta.decode(raw_meta)
        except msgspec.DecodeError:
            return None  # other fields follow meta_info
        ids = _ids.decode(b"[" + new + b"]")
        if self._tokens + len(ids) > meta.completion_tokens:
            return None
        self._save_offsets(event, text_end, ids_end)
        self._characters += len(text)
        return Event(text, ids, meta, raw_meta=raw_meta)

    def _read_whole(self, event: bytes) -> Event | Failed:
        if not event.startswith(_DATA):
            raise BadEventError(f"received {event[:80]!r}")
        whole = _whole.decode(event[len(_DATA) :])
        meta: Meta | None = _meta_or_none.decode(whole.meta_info)
        if self._tokens and meta is not None and meta.is_aborted_at(self._tokens):
            # An abort event repeats some of the earlier output, in a different format.
            return Event("", [], meta, raw_meta=whole.meta_info)
        if self._cumulative is False and meta is not None and not whole.beam_results:
            return Event(whole.text, whole.output_ids, meta, raw_meta=whole.meta_info)
        if whole.error is not None:
            return failure(whole.error)
        if whole.beam_results:
            best = whole.beam_results[0]
            # SGLang counts the tokens of all beams, and reports the total with the first.
            best_meta = msgspec.convert({**best.meta_info, "completion_tokens": len(best.output_ids)}, Meta)
            return Event(best.text, best.output_ids, best_meta, whole.beam_results)
        if meta is None:
            raise BadEventError("received an event without meta_info")
        text, ids, count = whole.text, whole.output_ids, meta.completion_tokens
        # A busy worker appends the next step to these lists before it sends the event. That step is sent again.
        self._was_ahead = len(ids) > count
        if self._was_ahead:
            for entries in (ids, meta.output_token_logprobs, meta.output_top_logprobs, meta.output_token_ids_logprobs):
                del (entries or [])[count:]
        if self._cumulative is None and self._tokens:
            self._cumulative = len(ids) == count
        if self._cumulative:
            text, ids = text[self._characters :], ids[self._tokens :]
        if self._cumulative is not False:
            self._characters = len(whole.text)
            text_end = event.find(_TEXT_END)
            self._save_offsets(event, text_end, event.find(_IDS_END, text_end))
        return Event(text, ids, meta, raw_meta=whole.meta_info)

    def _save_offsets(self, event: bytes, text_end: int, ids_end: int) -> None:
        self._text_bytes = text_end - len(_HEAD)
        self._id_bytes = ids_end - text_end - len(_TEXT_END)
        self._tail = event[max(0, text_end - _COMPARED_BYTES) : text_end]


def failure(error: Any) -> Failed:
    """``error``: the ``error`` field of an SGLang response."""
    if isinstance(error, dict):
        code = error.get("code")
        return Failed(str(error.get("message", error)), code if isinstance(code, int) else 500)
    return Failed(str(error))
