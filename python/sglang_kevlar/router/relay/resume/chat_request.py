"""What a chat request asks for, as far as that decides how it resumes. Every function tolerates invalid values."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeAlias

import msgspec

from sglang_kevlar.core import request_fields
from sglang_kevlar.core.request_fields import Effect
from sglang_kevlar.router.workers.server_info import ServerFacts

Request: TypeAlias = Mapping[str, Any]


def has_tools(request: Request) -> bool:
    return bool(_tools(request)) and request.get("tool_choice") != "none"


def has_value_grammar(request: Request) -> bool:
    """Whether a grammar describes the whole content. A worker cannot enter a grammar in its middle."""
    response_format = request.get("response_format")
    has_format = isinstance(response_format, dict) and response_format.get("type") != "text"
    return bool(has_format or request.get("regex") or request.get("ebnf"))


def has_grammar(request: Request) -> bool:
    """Whether the client relies on a grammar, for the content or for tool calls."""
    if has_value_grammar(request):
        return True
    functions = (tool.get("function") for tool in _tools(request) if isinstance(tool, dict))
    is_strict = any(isinstance(function, dict) and function.get("strict") for function in functions)
    return has_tools(request) and (is_strict or request.get("tool_choice") not in (None, "auto"))


def has_only_text(request: Request) -> bool:
    """Whether token ids can stand for the messages, which they cannot for images, video or audio."""
    contents = (message.get("content") for message in _messages(request))
    parts = (part for content in contents if isinstance(content, list) for part in content)
    return all(isinstance(part, dict) and part.get("type") == "text" for part in parts)


def separates_reasoning(request: Request, facts: ServerFacts) -> bool:
    """Whether the worker removes the reasoning markers from the text."""
    return bool(facts.info.get("reasoning_parser") and request.get("separate_reasoning", True))


def lost_parameter(request: Request) -> str:
    """The name of a field that needs state of the lost worker, or an empty string."""
    return request_fields.first_used(request.get, Effect.LOST_STATE)


def needs_whole_response(request: Request, facts: ServerFacts) -> bool:
    """Whether the worker returns data about all output tokens, or rewrites the message at its end."""
    template_kwargs = request.get("chat_template_kwargs")
    # The events of a chat have no token ids, so the router cannot join such data as it does for the other routes.
    rows = (request_fields.FIELDS.get(name) for name, value in request.items() if name.startswith("return_") and value)
    return bool(
        any(row is None or row.effect is not Effect.STATELESS for row in rows)
        or (isinstance(template_kwargs, dict) and template_kwargs.get("force_nonempty_content"))
        or facts.info.get("return_input_ids")
        or facts.info.get("return_output_ids")
    )


def body_with_seed(body: bytes, request: Request, seed: int) -> bytes:
    """Where possible the client's bytes stay as they are, because a body may hold megabytes of images."""
    if request and "seed" not in request and body.startswith(b"{"):
        return b'{"seed":%d,%b' % (seed, body[1:])
    return msgspec.json.encode({**request, "seed": seed})


def _messages(request: Request) -> list[dict[str, Any]]:
    messages = request.get("messages")
    return [message for message in messages if isinstance(message, dict)] if isinstance(messages, list) else []


def _tools(request: Request) -> list[Any]:
    """A system message can declare tools too."""
    declared = (holder.get("tools") for holder in (request, *_messages(request)))
    return [tool for tools in declared if isinstance(tools, list) for tool in tools]
