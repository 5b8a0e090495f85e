"""Formats errors as the clients of each endpoint expect them, as a response or as an event in a stream.

The formats are SGLang's. Responses follow `http_server`'s exception handlers and
`OpenAIServingBase.create_error_response`. Events follow `create_streaming_error_response`, `/generate`,
`AnthropicServing` and `OpenAIServingResponses`. Ollama has its own `{"error": ...}`. SGLang puts the fields of an error
response at the top level. We add OpenAI's ``error`` object beside them, because OpenAI's Node client reads nothing
else.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping
from enum import Enum
from http import HTTPStatus
from typing import Any

from starlette.responses import JSONResponse, Response

from sglang_kevlar.core.failure import Failure

#: maximum length of a string in an error response; anything longer merely echoes the request
_MAX_TEXT_CHARS = 10_000
#: A browser lets a page of another origin read these headers only if the server names them.
EXPOSED_HEADERS = ("retry-after", "x-should-retry", "x-kevlar-request-id")


class Framing(Enum):
    OPENAI = "openai"
    NATIVE = "native"
    RESPONSES = "responses"
    ANTHROPIC = "anthropic"
    OLLAMA = "ollama"


#: Keyed by the name of the endpoint function, because environment variables and --fastapi-root-path can change paths.
#: SGLang's other endpoints (completions, chat, embeddings, score, rerank, ...) use the OPENAI format.
FRAMING_OF_ENDPOINT = {
    "generate_request": Framing.NATIVE,
    "vertex_generate": Framing.NATIVE,
    "v1_responses_request": Framing.RESPONSES,
    "anthropic_v1_messages": Framing.ANTHROPIC,
    "ollama_chat": Framing.OLLAMA,
    "ollama_generate": Framing.OLLAMA,
}

#: the same for endpoints that generate nothing
_FRAMING_OF_OTHERS = {
    "v1_cancel_responses": Framing.RESPONSES,
    "anthropic_v1_count_tokens": Framing.ANTHROPIC,
    "ollama_show": Framing.OLLAMA,
}

#: Generation endpoints with the OPENAI format. `middleware.install` checks at startup that they still exist.
OPENAI_ENDPOINTS = ("openai_v1_completions", "openai_v1_chat_completions")


#: Anthropic's error types by HTTP status. Other statuses are `invalid_request_error` or `api_error`.
_ANTHROPIC_TYPES = {
    401: "authentication_error",
    403: "permission_error",
    404: "not_found_error",
    413: "request_too_large",
    429: "rate_limit_error",
    503: "overloaded_error",
}


def framing_of(scope: Any) -> Framing:
    """The error format of the endpoint in ``scope``: OPENAI before routing, and for unknown paths."""
    name = getattr(scope.get("endpoint"), "__name__", "")
    return FRAMING_OF_ENDPOINT.get(name) or _FRAMING_OF_OTHERS.get(name, Framing.OPENAI)


def retry_header(failure: Failure) -> tuple[str, str]:
    """The header that tells a client when to retry, or not to retry.

    Without it, OpenAI's and Anthropic's client libraries retry after every 5xx, 408, 409 and 429.
    """
    if failure.retry_after is None:
        return "x-should-retry", "false"
    return "retry-after", str(failure.retry_after)


def refusal(scope: Any, failure: Failure) -> Response:
    """An error response in the format of the endpoint in ``scope``."""
    body = error_body(framing_of(scope), failure)
    return Response(body, failure.status, dict([retry_header(failure)]), "application/json")


def own_refusal(failure: Failure) -> Response:
    """An error response of an endpoint that SGLang does not have. Its ``code`` is a number."""
    error = {**openai_error(failure), "code": int(failure.status)}
    return JSONResponse({"error": error}, failure.status, dict([retry_header(failure)]))


def error_body(framing: Framing, failure: Failure) -> bytes:
    """The JSON body of an error response."""
    code, message = failure.status, failure.message
    if framing is Framing.ANTHROPIC:
        return _json(_anthropic(failure))
    if framing is Framing.OLLAMA:
        return _json({"error": message})
    if framing is Framing.RESPONSES:
        return _json({"error": {"message": message, "type": HTTPStatus(code).phrase, "param": None, "code": code}})
    flat = {"object": "error", "message": message, "type": str(code), "param": None, "code": code}
    return _json({**flat, "error": openai_error(failure)})


def openai_error(failure: Failure) -> dict[str, Any]:
    """OpenAI's error object. OpenAI has a string as its ``code``, and some typed clients refuse a number."""
    kind = "server_error" if failure.status >= 500 else "invalid_request_error"
    return {"message": failure.message, "type": kind, "param": None, "code": str(failure.status)}


def with_openai_error(body: bytes) -> bytes:
    """Add the ``error`` object to an SGLang error response that has its fields at the top level.

    Other responses are unchanged, except that strings which echo a long request are truncated.
    """
    try:
        flat = json.loads(body)
    except ValueError:
        return body
    if len(body) > _MAX_TEXT_CHARS:
        flat = _truncated(flat)
        body = _json(flat)
    if not isinstance(flat, dict) or flat.get("object") != "error" or "error" in flat:
        return body
    error = {name: flat.get(name) for name in ("message", "type", "param")}
    return _json({**flat, "error": {**error, "code": str(flat.get("code"))}})


def failure_in(start: Mapping[str, Any], body: bytes) -> Failure:
    """What an error response says, in any of these formats. ``start``: its first ASGI message."""
    said: Any = body[:_MAX_TEXT_CHARS].decode(errors="replace")
    with contextlib.suppress(ValueError, RecursionError):
        said = json.loads(body)
    while isinstance(said, dict) and (inner := said.get("error") or said.get("message") or said.get("detail")):
        said = inner
    status = start["status"] if start["status"] in {each for each in HTTPStatus if each >= 400} else 502
    retry_after = next((value for name, value in start.get("headers", ()) if name.lower() == b"retry-after"), b"")
    return Failure(status, str(said)[:_MAX_TEXT_CHARS], "invalid", int(retry_after) if retry_after.isdigit() else None)


def _truncated(value: Any) -> Any:
    if isinstance(value, str):
        return value if len(value) <= _MAX_TEXT_CHARS else f"{value[:_MAX_TEXT_CHARS]}…"
    if isinstance(value, dict):
        return {name: _truncated(member) for name, member in value.items()}
    return [_truncated(member) for member in value] if isinstance(value, list) else value


def error_event(framing: Framing, failure: Failure, first: bytes, last: bytes) -> bytes:
    """The event that ends a stream in place of its regular end.

    ``first`` and ``last`` are the first and the last chunk that the client got. The Responses API numbers its events,
    and repeats the response object in the last one: this function reads number and object from those chunks.
    """
    code, message = failure.status, failure.message
    if framing is Framing.OLLAMA:
        return _json({"error": message}) + b"\n"
    if framing is Framing.ANTHROPIC:
        return b"event: error\ndata: " + _json(_anthropic(failure)) + b"\n\n"
    if framing is Framing.RESPONSES:
        return _responses_failed(failure, first, last)
    error: dict[str, Any] = {"message": message, "type": HTTPStatus(code).name, "code": code}
    if framing is Framing.NATIVE:
        error["retryable"] = failure.retry_after is not None
    else:
        error = {"object": "error", **error, "param": None}
    return b"data: " + _json({"error": error}) + b"\n\n"


def _anthropic(failure: Failure) -> dict[str, Any]:
    other = "invalid_request_error" if failure.status < 500 else "api_error"
    kind = _ANTHROPIC_TYPES.get(failure.status, other)
    return {"type": "error", "error": {"type": kind, "message": failure.message}}


def _responses_failed(failure: Failure, first: bytes, last: bytes) -> bytes:
    number = _sse_data(last).get("sequence_number", -1) + 1
    response = _sse_data(first).get("response")
    error = {"code": "server_error", "message": failure.message}
    if isinstance(response, dict):
        response = {**response, "status": "failed", "error": error}
        event = {"type": "response.failed", "sequence_number": number, "response": response}
    else:
        event = {"type": "error", "sequence_number": number, **error, "param": None}
    return f"event: {event['type']}\n".encode() + b"data: " + _json(event) + b"\n\n"


def _sse_data(chunk: bytes) -> dict[str, Any]:
    """The JSON object of the last event in ``chunk``; empty when there is none."""
    try:
        data = json.loads(chunk.rpartition(b"\ndata: ")[2])  # its strings may contain "data: ", but no newline
    except ValueError:
        return {}
    return data if isinstance(data, dict) else {}


def _json(value: Any) -> bytes:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()
