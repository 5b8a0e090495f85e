"""Moves the work that upstream's endpoints do on a long request from the event loop into threads.

Before the tokenizer manager gets a request, upstream's endpoints render its chat template and tokenize it. They do so
on the event loop, where all streams wait meanwhile (SGLang 0.5.23 uses threads for some endpoints). This module wraps
upstream's methods and copies none of them: the part that waits for nothing runs in a thread, the rest on the loop.
"""

from __future__ import annotations

import asyncio
import copy
import functools
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import Future
from typing import Any, NoReturn, TypeAlias

from sglang.srt.entrypoints.anthropic.serving import AnthropicServing
from sglang.srt.entrypoints.ollama.serving import OllamaServing
from sglang.srt.entrypoints.openai.serving_base import OpenAIServingBase
from sglang.srt.entrypoints.openai.serving_chat import OpenAIServingChat
from sglang.srt.entrypoints.openai.serving_completions import OpenAIServingCompletion
from sglang.srt.entrypoints.openai.serving_embedding import OpenAIServingEmbedding
from sglang.srt.entrypoints.openai.serving_responses import OpenAIServingResponses
from sglang.srt.entrypoints.openai.serving_tokenize import OpenAIServingDetokenize, OpenAIServingTokenize
from sglang.srt.observability.req_time_stats import monotonic_time
from starlette.responses import Response

from sglang_kevlar.server.large_batches import PORTION, asked_for
from sglang_kevlar.server.long_prompts import LongPrompts, refusals_told_to
from sglang_kevlar.server.outcome import outcome_of
from sglang_kevlar.server.tokenizer_threads import LONG, finished
from sglang_kevlar.upstream.adapter import messages_api

Method: TypeAlias = Callable[..., Awaitable[Any]]


def install() -> None:
    """Wrap upstream's methods, once in a process. Endpoints whose tokenizer manager is not ours behave as before."""
    for owner, name, ours in (
        (OpenAIServingBase, "handle_request", _handle_request),
        (OpenAIServingCompletion, "_handle_non_streaming_request", _answer_whole),
        (OpenAIServingChat, "_handle_non_streaming_request", _answer_whole),
        (OpenAIServingEmbedding, "_handle_non_streaming_request", _answer_whole),
        (OpenAIServingTokenize, "_handle_non_streaming_request", _tokenize),
        (OpenAIServingDetokenize, "_handle_non_streaming_request", _tokenize),
        (OpenAIServingResponses, "_make_request", _make_request),
        (AnthropicServing, "_handle_non_streaming", _handle_message),
        (AnthropicServing, "_handle_streaming", _handle_message),
        (AnthropicServing, "handle_count_tokens", _count_tokens),
        (OllamaServing, "handle_chat", _ollama_chat),
    ):
        upstreams = getattr(owner, name)
        if not hasattr(upstreams, "__wrapped__"):
            setattr(owner, name, _around(upstreams, ours))


def _around(upstreams: Method, ours: Method) -> Method:
    @functools.wraps(upstreams)
    async def method(*args: Any, **kwargs: Any) -> Any:
        return await ours(upstreams, *args, **kwargs)

    return method


async def _in_thread(
    serving: Any,
    raw_request: Any,
    function: Callable[..., Any],
    *args: Any,
    check_length: Callable[[int], None] | None = None,
) -> Any:
    """The result of the async ``function(*args)``, computed in a thread.

    Raises HTTPException 503 when the threads have too much to do.
    """
    with refusals_told_to(outcome_of(raw_request)):
        prompts: LongPrompts = serving.tokenizer_manager.long_prompts
        return await prompts.threads.finish(function, *args, characters=_length(raw_request), check_length=check_length)


def _length(raw_request: Any) -> int:
    """Length of the request's body in bytes.

    A body that comes in chunks has no length in its header and counts as long.
    """
    length = getattr(raw_request, "headers", {}).get("content-length", "")
    return int(length) if length.isdigit() else LONG


def _is_long(serving: Any, raw_request: Any) -> bool:
    prompts = getattr(serving.tokenizer_manager, "long_prompts", None)
    return isinstance(prompts, LongPrompts) and _length(raw_request) >= LONG


async def _handle_request(upstreams: Method, serving: Any, request: Any, raw_request: Any) -> Any:
    manager = serving.tokenizer_manager
    prompts, logger = getattr(manager, "long_prompts", None), manager.request_logger
    if not isinstance(prompts, LongPrompts):
        return await upstreams(serving, request, raw_request)
    if _length(raw_request) >= LONG or messages_api.has_tools(request):  # a new tool's schema takes 1 to 3 ms
        # The processor of a multimodal model turns the text into another prompt, whose length is not known yet.
        check = prompts.check_length if manager.processor is None else None
        serving = await _in_thread(serving, raw_request, _converted, serving, request, raw_request, check_length=check)
    if not (logger.log_requests and logger.log_requests_level >= 2) and not serving._validate_request(request):
        # SGLang 0.5.23 has a thread convert each request, which for a short one takes longer than the conversion.
        try:
            return await _answer(serving, request, raw_request)
        except Exception as error:  # upstream makes a response of it
            serving = copy.copy(serving)
            serving._convert_to_internal_request = functools.partial(_raise, error)
    return await upstreams(serving, request, raw_request)


async def _answer(serving: Any, request: Any, raw_request: Any) -> Any:
    received = monotonic_time()
    adapted, request = serving._convert_to_internal_request(request, raw_request)
    if hasattr(adapted, "received_time"):
        adapted.received_time = received
    streams = messages_api.is_streamed(request)
    answer = serving._handle_streaming_request if streams else serving._handle_non_streaming_request
    return await answer(adapted, request, raw_request)


def _raise(error: Exception, *_: Any) -> NoReturn:
    raise error


async def _converted(serving: Any, request: Any, raw_request: Any) -> Any:
    """A copy of ``serving`` that has checked and converted this request already, or has the error of that."""
    problem = serving._validate_request(request)
    conversion: Future[Any] = Future()
    if not problem:
        try:
            conversion.set_result(serving._convert_to_internal_request(request, raw_request))
        except Exception as error:
            conversion.set_exception(error)
    serving = copy.copy(serving)
    serving._validate_request = lambda *_: problem
    serving._convert_to_internal_request = lambda *_: conversion.result()
    return serving


async def _tokenize(upstreams: Method, serving: Any, adapted: Any, request: Any, raw_request: Any) -> Any:
    if not _is_long(serving, raw_request):
        return await upstreams(serving, adapted, request, raw_request)

    async def rendered() -> Response:
        # Rendered here, since FastAPI would go through all tokens in Python on the event loop.
        return _rendered(await upstreams(serving, adapted, request, raw_request))

    return await _in_thread(serving, raw_request, rendered)


def _rendered(answer: Any) -> Response:
    if isinstance(answer, Response):
        return answer
    return Response(answer.model_dump_json(by_alias=True), media_type="application/json")


async def _answer_whole(upstreams: Method, serving: Any, adapted: Any, request: Any, raw_request: Any) -> Any:
    """Make the response in a thread if it has many answers, at 30 us each."""
    manager = serving.tokenizer_manager
    prompts, answers = asked_for(adapted)
    if prompts * answers <= PORTION or not isinstance(getattr(manager, "long_prompts", None), LongPrompts):
        return await upstreams(serving, adapted, request, raw_request)
    given: Future[Any] = Future()
    try:
        given.set_result(await anext(manager.generate_request(adapted, raw_request)))
    except ValueError as error:
        given.set_exception(error)  # upstream makes a response of it

    async def answered(*_: Any) -> AsyncIterator[Any]:
        yield given.result()

    async def rendered() -> Response:
        return _rendered(await upstreams(again, adapted, request, raw_request))

    again = copy.copy(serving)
    again.tokenizer_manager = copy.copy(manager)
    again.tokenizer_manager.generate_request = answered
    return await asyncio.to_thread(finished, rendered)


async def _make_request(upstreams: Method, serving: Any, *args: Any, **kwargs: Any) -> Any:
    prompts = getattr(serving.tokenizer_manager, "long_prompts", None)
    if not isinstance(prompts, LongPrompts):
        return await upstreams(serving, *args, **kwargs)
    # This runs in a thread whatever the length, since a short request may continue a long conversation that is stored.
    return await _in_thread(serving, None, functools.partial(upstreams, serving, *args, **kwargs))


async def _handle_message(upstreams: Method, serving: Any, chat: Any, request: Any, raw_request: Any) -> Any:
    if _is_long(serving.openai_serving_chat, raw_request):
        inner = serving.openai_serving_chat
        serving = copy.copy(serving)
        serving.openai_serving_chat = await _in_thread(inner, raw_request, _converted, inner, chat, raw_request)
    return await upstreams(serving, chat, request, raw_request)


async def _count_tokens(upstreams: Method, serving: Any, request: Any, raw_request: Any) -> Any:
    if not _is_long(serving.openai_serving_chat, raw_request):
        return await upstreams(serving, request, raw_request)
    return await _in_thread(serving.openai_serving_chat, raw_request, upstreams, serving, request, raw_request)


async def _ollama_chat(upstreams: Method, serving: Any, request: Any, raw_request: Any) -> Any:
    if not _is_long(serving, raw_request):
        return await upstreams(serving, request, raw_request)
    first = copy.copy(serving)
    for name in ("_stream_chat_response", "_generate_chat_response"):
        setattr(first, name, functools.partial(_later, getattr(serving, name)))
    rest = await _in_thread(serving, raw_request, upstreams, first, request, raw_request)
    return await rest()


async def _later(function: Method, *args: Any) -> Callable[[], Awaitable[Any]]:
    """Return the call ``function(*args)`` instead of making it, so that the event loop can make it later."""
    return functools.partial(function, *args)
