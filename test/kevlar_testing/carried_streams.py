"""The router's part of a carried record (`pod_protocol.carried_record`), for tests that cut a stream anywhere."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from dataclasses import dataclass, replace
from typing import Any
from zlib import crc32

import httpx

from sglang_kevlar.pod_protocol.carried_record import (
    COUNTS_LINE_START,
    LINE_START,
    RECORD_HEADER,
    RESUME_HEADER,
    VERSION,
    ResumePoint,
)

_LINE = re.compile(rb"(?m)^%b.*\n" % LINE_START)
_DELTAS = ("content", "reasoning_content", "arguments", "text", "delta", "response", "thinking")


@dataclass
class CarriedStream:
    """What a router has got of a response."""

    path: str
    body: dict[str, Any]
    data: bytes = b""

    @property
    def events(self) -> bytes:
        return _LINE.sub(b"", self.data)

    @property
    def record(self) -> bytes:
        return b"".join(line for line in _LINE.findall(self.data) if not line.startswith(COUNTS_LINE_START))

    def cuts(self) -> list[CarriedStream]:
        """The stream up to the end of each event."""
        end = rb"}\n" if self.path.startswith("/api") else rb"\n\n"
        return [replace(self, data=self.data[: each.end()]) for each in re.finditer(end, self.data)]

    def request(self, record: bytes | None = None, body: dict[str, Any] | None = None) -> dict[str, Any]:
        """The arguments of httpx that begin or resume the stream."""
        record = self.record if record is None else record
        headers = {RECORD_HEADER: VERSION.encode(), b"content-type": b"application/json"}
        if self.data:
            headers[RESUME_HEADER] = ResumePoint(len(record), len(self.events), crc32(self.events)).encode()
        return {"content": record + json.dumps({**(body or self.body), "stream": True}).encode(), "headers": headers}

    def post(self, url: str, **changes: Any) -> httpx.Response:
        return httpx.post(url + self.path, **self.request(**changes), timeout=120)

    def continued(self, url: str, **changes: Any) -> CarriedStream:
        response = self.post(url, **changes)
        assert response.status_code == 200, (response.text, self.data)
        assert response.headers[RECORD_HEADER.decode()] == VERSION
        return replace(self, data=self.data + response.content)

    def refusal(self, url: str, **changes: Any) -> str:
        response = self.post(url, **changes)
        assert response.status_code == 409 and RESUME_HEADER.decode() in response.headers, response.text
        return response.text

    def said(self) -> dict[int, Any]:
        """The text of each choice, however it was split into events."""
        said: defaultdict[int, Any] = defaultdict(str)
        for event in map(json.loads, re.findall(rb"(?m)^(?:data: )?(\{.*)", self.events)):
            assert "error" not in event, event
            if "meta_info" in event:
                scored = [token for _, token, _ in event["meta_info"].get("output_token_logprobs", ())]
                said[event.get("index", 0)] = event["text"], event["output_ids"], scored
            elif not event.get("type", "").startswith("response.") or "delta" in event:
                for choice in event.get("choices", [event]):
                    said[choice.get("index", 0)] += _deltas_in(choice)
        return said


def _deltas_in(value: Any, name: str = "") -> str:
    if isinstance(value, dict):
        return "".join(_deltas_in(each, name) for name, each in value.items())
    if isinstance(value, list):
        return "".join(_deltas_in(each, name) for each in value)
    return value if isinstance(value, str) and name in _DELTAS else ""
