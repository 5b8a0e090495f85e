"""Selects the text-only streams for the fast path: SGLang's endpoints need only their first and last tokens."""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias

from sglang.srt.entrypoints.openai.serving_chat import OpenAIServingChat
from sglang.srt.entrypoints.openai.serving_completions import OpenAIServingCompletion

from sglang_kevlar.http_common.client_connection import SCOPE_KEY
from sglang_kevlar.server.fast_path import FastPathStream
from sglang_kevlar.server.outcome import outcome_of
from sglang_kevlar.upstream.adapter import messages_api

Method: TypeAlias = Callable[..., Awaitable[Any]]


def install() -> None:
    """Give these streams a `FastPathStream`, in applications with `ClientConnections`."""
    for owner, name, is_text_only in (
        (OpenAIServingChat, b"content", _is_text_only_chat),
        (OpenAIServingCompletion, b"text", _is_text_only_completion),
    ):
        original = owner._handle_streaming_request
        if not hasattr(original, "__wrapped__"):
            owner._handle_streaming_request = _noting(original, name, is_text_only)


def _noting(original: Method, name: bytes, is_text_only: Callable[[Any, Any], bool]) -> Method:
    @functools.wraps(original)
    async def method(serving: Any, adapted: Any, request: Any, raw_request: Any) -> Any:
        outcome, connection = outcome_of(raw_request), raw_request.scope.get(SCOPE_KEY)
        if outcome is not None and outcome.kept is None and connection is not None and is_text_only(serving, request):
            outcome.fast_path = FastPathStream(connection, name, outcome.carried)
        return await original(serving, adapted, request, raw_request)

    return method


def _is_text_only(request: Any) -> bool:
    options = request.stream_options
    return (request.n or 1) == 1 and not (options and options.continuous_usage_stats)


def _is_text_only_chat(serving: Any, request: Any) -> bool:
    return (
        _is_text_only(request)
        and not request.logprobs
        and not (serving.reasoning_parser and request.separate_reasoning)
        and not serving._tool_call_parsing_active(request)
        and not serving._should_return_output_ids(request)
        and not messages_api.has_response_parser(serving, request)
    )


def _is_text_only_completion(_: Any, request: Any) -> bool:
    return _is_text_only(request) and request.logprobs is None and not request.return_token_ids
