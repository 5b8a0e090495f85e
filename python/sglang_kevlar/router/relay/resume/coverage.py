"""Says for each API which streams of the workers' model resume, before the first crash shows it."""

from __future__ import annotations

from typing import Any

from sglang_kevlar.router.relay.resume import routes
from sglang_kevlar.router.relay.resume.chat_request import GREETING
from sglang_kevlar.router.relay.resume.stream import ResumeSettings

_SCHEMA = {"type": "object"}
#: by route: a request, and the fields that add a tool and a schema to it
_REQUESTS: dict[str, tuple[dict[str, Any], ...]] = {
    "/v1/chat/completions": (
        {"messages": GREETING},
        {"tools": [{"type": "function", "function": {"name": "f", "parameters": _SCHEMA}}]},
        {"response_format": {"type": "json_object"}},
    ),
    "/v1/messages": (
        {"messages": GREETING},
        {"tools": [{"name": "f", "input_schema": _SCHEMA}]},
        {"output_config": {"format": {"type": "json_schema", "schema": _SCHEMA}}},
    ),
    "/v1/responses": (
        {"input": GREETING},
        {"tools": [{"type": "function", "name": "f", "parameters": _SCHEMA}]},
        {"text": {"format": {"type": "json_object"}}},
    ),
}


def coverage(settings: ResumeSettings) -> dict[str, dict[str, str]] | None:
    """By route and by the part in which a stream is cut: "resumes" or "replay". None until the probe has ended."""
    if settings.all_write_records():
        return {path: dict.fromkeys(("text", "tools", "schema"), "resumes") for path in _REQUESTS}
    if (facts := settings.probed) is None:
        return None

    def method(path: str, request: dict[str, Any]) -> str:
        stream = routes.open_stream(path, b"{}", request, facts, settings)
        assert stream is not None
        return stream.why_unprotected(facts) or "resumes"

    return {
        path: {
            part: method(path, request | more) for part, more in (("text", {}), ("tools", tools), ("schema", schema))
        }
        for path, (request, tools, schema) in _REQUESTS.items()
    }
