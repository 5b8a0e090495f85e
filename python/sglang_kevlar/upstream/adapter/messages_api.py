"""Fields that only some of SGLang's requests and responses have.

Each function takes a message of any type. The seam table lists the types that have the field, so a renamed field is
reported instead of being read as absent.
"""

from __future__ import annotations

from typing import Any


def session_params(request: Any) -> Any:
    """None for a request outside a session. An embedding request has no session."""
    return getattr(request, "session_params", None)


def media_url(media: Any) -> Any:
    """The URL in one of SGLang's wrappers of an image, a video or audio; None for anything else."""
    return getattr(media, "url", None)


def has_response_parser(serving: Any, request: Any) -> bool:
    """Whether the model's own encoding, or a grammar of its response parser, shapes the response to this chat."""
    return serving._encoding_adapter is not None or bool(
        request._response_parser_grammar_start or request._response_parser_tool_grammar
    )


def has_tools(request: Any) -> bool:
    """Whether a request to an OpenAI endpoint has tools."""
    return bool(getattr(request, "tools", None))


def is_streamed(request: Any) -> bool:
    """Whether a request to an OpenAI endpoint is streamed."""
    return bool(getattr(request, "stream", False))


def has_time_stats(message: Any) -> bool:
    """SGLang may pickle this field."""
    return getattr(message, "time_stats", None) is not None


def has_customized_info(message: Any) -> bool:
    """SGLang may pickle this field, too."""
    return getattr(message, "customized_info", None) is not None


# ---- control requests


def may_flush_cache(request: Any) -> bool:
    """Whether the request is an update whose sender chooses if the cache is flushed."""
    return getattr(request, "flush_cache", None) is not None


def flushes_cache(request: Any) -> bool:
    return bool(getattr(request, "flush_cache", False))


def aborts_all_requests(request: Any) -> bool:
    return bool(getattr(request, "abort_all_requests", False))


def weight_version(request: Any) -> str | None:
    """The version that a weight update gives the new weights."""
    return getattr(request, "weight_version", None)


def succeeded(response: Any) -> bool:
    """Whether a scheduler has carried out a control request. Responses say so under one of two names, if at all."""
    return bool(getattr(response, "success", getattr(response, "updated", True)))


def error_message(response: Any) -> str:
    """Why a control request has failed. Responses say so under one of two names, if at all."""
    return getattr(response, "message", None) or getattr(response, "error_message", "") or "no reason given"


def append_note(response: Any, note: str) -> None:
    """Add ``note`` to the response's message, if the response has a message."""
    if isinstance(getattr(response, "message", None), str):
        response.message = f"{response.message} ({note})"
