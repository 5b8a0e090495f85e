"""Marks a response that ends early because its group supports a shorter context than others do or did.

The mark is ``"kevlar": {"truncated": REASON}`` beside the finish reason, in the format of any of SGLang's routes.
"""

from __future__ import annotations

import re
from typing import Any

import msgspec
from starlette.types import Message

#: An event with a finish reason that `marked` looks for contains one of these.
MARKS = (b'"length"', b'"max_')
_ENDS_BY_LENGTH = re.compile(rb'(?:reason"|"type"): ?"(?:length|max_tokens|max_output_tokens)"')
#: a whole response, or the data of an event; JSON has no raw line break
_DOCUMENT = re.compile(rb"(?m)^(data: )?([{\[].*)")


def why_truncated(max_req_len: int) -> str:
    return f"its worker group supports a context of only {max_req_len} tokens"


def marked(output: bytes, why: str) -> bytes:
    """``output``: a whole response, or whole events of a stream."""
    if not _ENDS_BY_LENGTH.search(output):
        return output
    return _DOCUMENT.sub(lambda found: (found[1] or b"") + _marked_document(found[2], why), output)


def in_message(message: Message, why: str) -> Message:
    """`marked` for an ASGI message of a response."""
    if message["type"] == "http.response.start":
        return {**message, "headers": [each for each in message["headers"] if each[0] != b"content-length"]}
    return {**message, "body": marked(message.get("body", b""), why)}


def _marked_document(data: bytes, why: str) -> bytes:
    if not _ENDS_BY_LENGTH.search(data):
        return data
    try:
        document: Any = msgspec.json.decode(data)
        for each in document if isinstance(document, list) else [document]:
            if _ENDS_BY_LENGTH.search(msgspec.json.encode(each)):
                each.get("meta_info", each).setdefault("kevlar", {})["truncated"] = why
    except (ValueError, AttributeError, TypeError):  # a worker may send anything
        return data
    return msgspec.json.encode(document)
