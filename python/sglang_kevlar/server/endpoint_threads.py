"""Offloads the preprocessing of long requests from the event loop to threads.

SGLang's endpoints render the chat template and tokenize before the tokenizer manager gets a request. They do so on the
event loop, which stalls all streams (SGLang uses threads for some endpoints). This module wraps SGLang's methods
without copying them: the synchronous part runs in a thread, the rest on the loop.
"""

from __future__ import annotations

import asyncio
import contextvars
import copy
import functools
from collections.abc import AsyncIterator, Awaitable, Callable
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

from sglang_kevlar.server.large_batches import CHUNK_SIZE, batch_shape
from sglang_kevlar.server.long_prompts import LongPrompts, thread_errors_as_http
from sglang_kevlar.server.outcome import outcome_of
from sglang_kevlar.server.tokenizer_threads import LONG_TEXT_CHARS, TokenizerThreads, finished
from sglang_kevlar.upstream.adapter import messages_api

Method: TypeAlias = Callable[..., Awaitable[Any]]


def install() -> None:
    """Wrap SGLang's methods, once in a process. Endpoints whose tokenizer manager is not ours behave as before."""
    for owner, name, ours in (
        (OpenAIServingBase, "handle_request", _handle_request),
        (OpenAIServingCompletion, "_handle_non_streaming_request", _respond_non_streaming),
        (OpenAIServingChat, "_handle_non_streaming_request", _respond_non_streaming),
        (OpenAIServingEmbedding, "_handle_non_streaming_request", _respond_non_streaming),
        (OpenAIServingTokenize, "_handle_non_streaming_request", _tokenize),
        (OpenAIServingDetokenize, "_handle_non_streaming_request", _tokenize),
        (OpenAIServingResponses, "_make_request", _make_request),
        (AnthropicServing, "_handle_non_streaming", _handle_message),
        (AnthropicServing, "_handle_streaming", _handle_message),
        (AnthropicServing, "handle_count_tokens", _count_tokens),
        (OllamaServing, "handle_chat", _ollama_chat),
    ):
        original = getattr(owner, name)
        if not hasattr(original, "__wrapped__"):
            setattr(owner, name, _around(original, ours))


def _around(original: Method, ours: Method) -> Method:
    @functools.wraps(original)
    async def method(*args: Any, **kwargs: Any) -> Any:
        return await ours(original, *args, **kwargs)

    return method


async def _in_thread(
    serving: Any,
    raw_request: Any,
    function: Callable[..., Any],
    *args: Any,
    check_length: Callable[[int], None] | None = None,
) -> Any:
    """Run the async ``function(*args)`` in a thread, and return its result.

    Raises HTTPException 503 if the threads are overloaded, and 504 if this one does not return.
    """
    with thread_errors_as_http(outcome_of(raw_request)):
        threads: TokenizerThreads = serving.tokenizer_manager.long_prompts.threads
        return await threads.run(finished, function, *args, characters=_length(raw_request), check_length=check_length)


def _length(raw_request: Any) -> int:
    """Length of the request's body in bytes. A chunked body has no Content-Length, and counts as long."""
    length = getattr(raw_request, "headers", {}).get("content-length", "")
    return int(length) if length.isdigit() else LONG_TEXT_CHARS


def _is_long(serving: Any, raw_request: Any) -> bool:
    prompts = getattr(serving.tokenizer_manager, "long_prompts", None)
    return isinstance(prompts, LongPrompts) and _length(raw_request) >= LONG_TEXT_CHARS


async def _handle_request(original: Method, serving: Any, request: Any, raw_request: Any) -> Any:
    manager = serving.tokenizer_manager
    prompts, logger = getattr(manager, "long_prompts", None), manager.request_logger
    if not isinstance(prompts, LongPrompts):
        return await original(serving, request, raw_request)
    if _length(raw_request) >= LONG_TEXT_CHARS or messages_api.has_tools(
        request
    ):  # a new tool's schema takes 1 to 3 ms
        # The processor of a multimodal model turns the text into another prompt, whose length is not known yet.
        check = prompts.check_length if manager.processor is None else None
        serving = await _in_thread(serving, raw_request, _converted, serving, request, raw_request, check_length=check)
    if not (logger.log_requests and logger.log_requests_level >= 2) and not serving._validate_request(request):
        # SGLang converts every request in a thread. For a short request, that handoff costs more than the conversion.
        try:
            return await _respond(serving, request, raw_request)
        except Exception as error:  # SGLang turns it into an error response
            serving = copy.copy(serving)
            serving._convert_to_internal_request = _raises_once(error)
    else:  # SGLang's thread would lack the request's context variables, which chat templates read
        context = contextvars.copy_context()
        convert = serving._convert_to_internal_request
        serving = copy.copy(serving)
        serving._convert_to_internal_request = lambda *args: context.copy().run(convert, *args)
    return await original(serving, request, raw_request)


async def _respond(serving: Any, request: Any, raw_request: Any) -> Any:
    received = monotonic_time()
    adapted, request = serving._convert_to_internal_request(request, raw_request)
    if hasattr(adapted, "received_time"):
        adapted.received_time = received
    streams = messages_api.is_streamed(request)
    respond = serving._handle_streaming_request if streams else serving._handle_non_streaming_request
    return await respond(adapted, request, raw_request)


def _raises_once(error: Exception) -> Callable[..., NoReturn]:
    """A function that raises ``error`` and forgets it.

    The error's traceback refers to the function's callers, so keeping the error would make a reference cycle that
    retains the whole request.
    """
    errors = [error]

    def raise_error(*_: Any) -> NoReturn:
        raise errors.pop()

    return raise_error


async def _converted(serving: Any, request: Any, raw_request: Any) -> Any:
    """A copy of ``serving`` that has cached the validation and conversion of this request, or their error."""
    problem = serving._validate_request(request)
    cached = copy.copy(serving)
    cached._validate_request = _cached_for(request, problem, serving._validate_request)
    if not problem:
        convert = serving._convert_to_internal_request
        try:
            cached._convert_to_internal_request = _cached_for(request, convert(request, raw_request), convert)
        except Exception as error:
            cached._convert_to_internal_request = _raises_once(error)
    return cached


def _cached_for(request: Any, result: Any, method: Callable[..., Any]) -> Callable[..., Any]:
    """``method`` with a known result for ``request``. A chat with web search makes another request for each turn."""
    return lambda given, *args: result if given is request else method(given, *args)


async def _tokenize(original: Method, serving: Any, adapted: Any, request: Any, raw_request: Any) -> Any:
    if not _is_long(serving, raw_request):
        return await original(serving, adapted, request, raw_request)

    async def rendered() -> Response:
        # Rendered here, since FastAPI would go through all tokens in Python on the event loop.
        return _rendered(await original(serving, adapted, request, raw_request))

    return await _in_thread(serving, raw_request, rendered)


def _rendered(result: Any) -> Response:
    if isinstance(result, Response):
        return result
    return Response(result.model_dump_json(by_alias=True), media_type="application/json")


async def _respond_non_streaming(original: Method, serving: Any, adapted: Any, request: Any, raw_request: Any) -> Any:
    """Build the response in a thread if it has many choices, which take 30 us each."""
    manager = serving.tokenizer_manager
    prompts, choices = batch_shape(adapted)
    if prompts * choices <= CHUNK_SIZE or not isinstance(getattr(manager, "long_prompts", None), LongPrompts):
        return await original(serving, adapted, request, raw_request)
    raise_error = None
    try:
        output = await anext(manager.generate_request(adapted, raw_request))
    except ValueError as error:
        raise_error = _raises_once(error)  # SGLang turns it into an error response

    async def replay_output(*_: Any) -> AsyncIterator[Any]:
        yield output if raise_error is None else raise_error()

    async def rendered() -> Response:
        return _rendered(await original(replaying, adapted, request, raw_request))

    replaying = copy.copy(serving)
    replaying.tokenizer_manager = copy.copy(manager)
    replaying.tokenizer_manager.generate_request = replay_output
    return await asyncio.to_thread(finished, rendered)


async def _make_request(original: Method, serving: Any, *args: Any, **kwargs: Any) -> Any:
    prompts = getattr(serving.tokenizer_manager, "long_prompts", None)
    if not isinstance(prompts, LongPrompts):
        return await original(serving, *args, **kwargs)
    # This runs in a thread whatever the length, since a short request may continue a long conversation that is stored.
    return await _in_thread(serving, None, functools.partial(original, serving, *args, **kwargs))


async def _handle_message(original: Method, serving: Any, chat: Any, request: Any, raw_request: Any) -> Any:
    if _is_long(serving.openai_serving_chat, raw_request):
        inner = serving.openai_serving_chat
        serving = copy.copy(serving)
        serving.openai_serving_chat = await _in_thread(inner, raw_request, _converted, inner, chat, raw_request)
    return await original(serving, chat, request, raw_request)


async def _count_tokens(original: Method, serving: Any, request: Any, raw_request: Any) -> Any:
    if not _is_long(serving.openai_serving_chat, raw_request):
        return await original(serving, request, raw_request)
    return await _in_thread(serving.openai_serving_chat, raw_request, original, serving, request, raw_request)


async def _ollama_chat(original: Method, serving: Any, request: Any, raw_request: Any) -> Any:
    if not _is_long(serving, raw_request):
        return await original(serving, request, raw_request)
    first = copy.copy(serving)
    for name in ("_stream_chat_response", "_generate_chat_response"):
        setattr(first, name, functools.partial(_later, getattr(serving, name)))
    rest = await _in_thread(serving, raw_request, original, first, request, raw_request)
    return await rest()


async def _later(function: Method, *args: Any) -> Callable[[], Awaitable[Any]]:
    """Return the call ``function(*args)`` instead of making it, so that the event loop can make it later."""
    return functools.partial(function, *args)
