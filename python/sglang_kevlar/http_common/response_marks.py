"""Writes the marks of a request (`core.marks`) into its response, in the format of any of SGLang's routes.

They are the object ``kevlar``, which clients that do not know it ignore:

* inside each ``meta_info``, on the native routes;
* at the top level of any other whole response, or of each element if it is a list;
* at the top level of the events that end any other stream;
* and inside those objects of a stream from which the SDKs' helpers build their final result.

Callers come here only for a request that has marks.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping
from typing import Any

import msgspec

from sglang_kevlar.core.marks import Marks

FIELD = "kevlar"

#: An event for which `ends_by_length` is true contains one of these.
LENGTH_HINTS = (b'"length"', b'"max_')
_ENDS_BY_LENGTH = re.compile(rb'(?:reason"|"type"): ?"(?:length|max_tokens|max_output_tokens)"')
#: Ollama's last event, whose reason is always ``stop``
_OLLAMA_END = re.compile(rb'"done": ?true')
#: the events that get marks; none of these patterns can match inside a JSON string
_MARKED_EVENT = re.compile(
    rb'"meta_info": ?\{'  # native
    rb'|"finish_reason": ?"|"choices": ?\[\]'  # chat and completions: the end of a choice, and the usage
    rb'|"type": ?"response\.(?:completed|incomplete)"'  # Responses
    rb'|"stop_reason": ?"|"type": ?"message_start"'  # Anthropic
    rb"|" + _OLLAMA_END.pattern
)
#: the JSON of an event, which has no raw line break
_EVENT_DATA = re.compile(rb"(?m)^(data: ?)?(\{.*)")

# Values stay as their sender wrote them, and a large response is only scanned.
_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_elements = msgspec.json.Decoder(list[msgspec.Raw]).decode


def ends_by_length(output: bytes) -> bool:
    return _ENDS_BY_LENGTH.search(output) is not None


def of_worker(field: object) -> Marks:
    """The marks in the ``kevlar`` field from a worker that runs SGLang-Kevlar. Its counts are left out."""
    return {kind: why for kind, why in field.items() if isinstance(why, str)} if isinstance(field, dict) else {}


def of_worker_events(events: bytes) -> Marks:
    """`of_worker` for whole events of a stream."""
    marks: Marks = {}
    for _, data in _EVENT_DATA.findall(events) if b'"kevlar"' in events else ():
        with contextlib.suppress(msgspec.DecodeError, AttributeError):  # a worker may send anything
            event = msgspec.json.decode(data)
            marks |= of_worker(event.get("meta_info", event).get(FIELD))
    return marks


def in_meta_info(meta_info: dict[str, Any], fields: Mapping[str, Any]) -> None:
    """Add marks, or the counts of a failover, to those that a worker may have sent."""
    earlier = meta_info.get(FIELD)
    meta_info[FIELD] = {**earlier, **fields} if isinstance(earlier, dict) else dict(fields)


def in_events(events: bytes, marks: Mapping[str, str], skips_native: bool = False) -> bytes:
    """Mark whole events of a stream.

    ``skips_native``: each ``meta_info`` has the marks of its own request already, which may be one of a batch.
    """

    def mark(found: re.Match[bytes]) -> bytes:
        if not _MARKED_EVENT.search(found[2]):
            return found[0]
        try:
            return (found[1] or b"") + _in_object(found[2], marks, skips_native, is_event=True)
        except msgspec.DecodeError:  # a worker may send anything
            return found[0]

    return _EVENT_DATA.sub(mark, events) if _MARKED_EVENT.search(events) else events


def in_body(body: bytes, marks: Mapping[str, str], skips_native: bool = False) -> bytes:
    """Mark a response that is not streamed, or the first part of one. See `in_events` for the parameters."""
    try:
        if body.startswith(b"["):
            return b"[%b]" % b",".join(_in_object(bytes(each), marks, skips_native) for each in _elements(body))
        return _in_object(body, marks, skips_native)
    except msgspec.DecodeError:  # it is incomplete, has a number such as NaN, or is not JSON
        if not body.startswith(b'{"'):
            return body
        return msgspec.json.encode({FIELD: marks})[:-1] + b"," + body[1:]


def _in_object(data: bytes, marks: Mapping[str, str], skips_native: bool, is_event: bool = False) -> bytes:
    if "truncated" in marks and not (ends_by_length(data) or _OLLAMA_END.search(data)):
        marks = {kind: why for kind, why in marks.items() if kind != "truncated"}  # it is about another choice
    document = _fields(data)
    is_native = "meta_info" in document
    if not marks or (is_native and skips_native):
        return data
    if is_native:
        return msgspec.json.encode(_with_marked_member(document, "meta_info", marks))
    return _encode_with(_for_sdk_helpers(document, marks) if is_event else document, marks)


def _for_sdk_helpers(event: dict[str, msgspec.Raw], marks: Mapping[str, str]) -> dict[str, msgspec.Raw]:
    """Mark what a stream helper keeps of an event. Anthropic's keeps no further field after ``message_start``."""
    if "choices" in event:
        choices = [_with_marked_member(_fields(choice), "delta", marks) for choice in _elements(event["choices"])]
        return event | {"choices": msgspec.Raw(msgspec.json.encode(choices))}
    if "type" not in event:  # Ollama's has a ``response`` or a ``message`` too
        return event
    return _with_marked_member(event, "response" if "response" in event else "message", marks)


def _with_marked_member(fields: dict[str, msgspec.Raw], name: str, marks: Mapping[str, str]) -> dict[str, msgspec.Raw]:
    if name not in fields:
        return fields
    return fields | {name: msgspec.Raw(_encode_with(_fields(fields[name]), marks))}


def _encode_with(fields: dict[str, msgspec.Raw], marks: Mapping[str, str]) -> bytes:
    earlier = _fields(fields[FIELD]) if FIELD in fields else {}  # from a worker that runs SGLang-Kevlar
    return msgspec.json.encode({**fields, FIELD: {**earlier, **marks}})
