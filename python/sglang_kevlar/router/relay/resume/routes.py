"""Chooses how the stream of a route is resumed."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sglang_kevlar.router.relay.resume.chat import ChatStream
from sglang_kevlar.router.relay.resume.completions import CompletionStream
from sglang_kevlar.router.relay.resume.generate import GenerateStream
from sglang_kevlar.router.relay.resume.messages import MessagesStream
from sglang_kevlar.router.relay.resume.ollama import OllamaStream
from sglang_kevlar.router.relay.resume.responses import ResponsesStream
from sglang_kevlar.router.relay.resume.stream import RelayedStream, ResumeSettings
from sglang_kevlar.router.workers.server_info import ServerFacts

_STREAMS: Mapping[str, type[RelayedStream]] = {
    "/v1/chat/completions": ChatStream,
    "/invocations": ChatStream,
    "/generate": GenerateStream,
    "/v1/completions": CompletionStream,
    "/v1/messages": MessagesStream,
    "/v1/responses": ResponsesStream,
    "/api/chat": OllamaStream,
    "/api/generate": OllamaStream,
}


def _route(path: str, request: Mapping[str, Any]) -> str:
    """``/invocations``, SageMaker's only route, chooses the API by the fields of the body."""
    return "/v1/completions" if path == "/invocations" and "messages" not in request else path


def is_resumable(path: str) -> bool:
    return path in _STREAMS


def is_reliable(path: str, request: Mapping[str, Any], facts: ServerFacts, settings: ResumeSettings) -> bool:
    """See `RelayedStream.is_reliable`."""
    path = _route(path, request)
    return path in _STREAMS and _STREAMS[path].is_reliable(request, facts, settings)


def open_stream(
    path: str, body: bytes, request: dict[str, Any], facts: ServerFacts, settings: ResumeSettings
) -> RelayedStream | None:
    """The stream of a streamed request; None if the route is unknown. See `RelayedStream` for the parameters."""
    path = _route(path, request)
    return _STREAMS[path](path, body, request, facts, settings) if path in _STREAMS else None
