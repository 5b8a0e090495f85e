"""Compares streams of the Messages, Responses and Ollama APIs."""

from __future__ import annotations

import json
import re
from typing import Any

_ID = re.compile(r'"(msg|resp|rs|fc|call|toolu)_[0-9a-f]+"')
#: These differ between two failure-free runs.
_VOLATILE = ("created_at", "total_duration", "cached_tokens", "sequence_number")
_TEXT_FIELDS = ("delta", "text", "thinking", "partial_json", "content", "response")


def parse(stream: bytes) -> list[dict[str, Any]]:
    """The JSON events of a stream that has been read."""
    lines = stream.split(b"\n")
    return [json.loads(line.removeprefix(b"data: ")) for line in lines if line.startswith((b"data: {", b"{"))]


def normalized(stream: bytes) -> list[dict[str, Any]]:
    """The events, with consecutive deltas joined, and with ids numbered in the order of their first use."""
    if numbers := [event["sequence_number"] for event in parse(stream) if "sequence_number" in event]:
        assert numbers == list(range(len(numbers)))
    assert len({event["response"]["created_at"] for event in parse(stream) if numbers and "response" in event}) <= 1
    ids: dict[str, int] = {}
    text = _ID.sub(lambda found: f'"{found[1]} {ids.setdefault(found[0], len(ids))}"', stream.decode())
    joined: list[dict[str, Any]] = []
    for event in map(_without_volatile_fields, parse(text.encode())):
        if joined and _is_delta(event) and _is_delta(joined[-1]) and _without_text(event) == _without_text(joined[-1]):
            holder, field = _text_place(joined[-1])
            holder[field] += _text_place(event)[0][field]
        else:
            joined.append(event)
    return joined


def _without_volatile_fields(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _without_volatile_fields(each) for name, each in value.items() if name not in _VOLATILE}
    return list(map(_without_volatile_fields, value)) if isinstance(value, list) else value


def _is_delta(event: dict[str, Any]) -> bool:
    return event.get("done") is False or event.get("type", "").endswith(("block_delta", ".delta"))


def _text_place(event: dict[str, Any]) -> tuple[dict[str, Any], str]:
    holder = next((event[name] for name in ("delta", "message") if isinstance(event.get(name), dict)), event)
    return holder, next(field for field in _TEXT_FIELDS if field in holder)


def _without_text(event: dict[str, Any]) -> dict[str, Any]:
    copy = json.loads(json.dumps(event))
    holder, field = _text_place(copy)
    del holder[field]
    return copy
