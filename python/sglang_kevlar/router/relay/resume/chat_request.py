"""What a chat request asks for, as far as that decides how it resumes. Every function tolerates invalid values."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeAlias

import msgspec

from sglang_kevlar.core import request_fields
from sglang_kevlar.core.request_fields import Effect
from sglang_kevlar.router.workers.server_info import ServerFacts

Request: TypeAlias = Mapping[str, Any]

GREETING = [{"role": "user", "content": "Hi"}]


def can_tokenize_chats(facts: ServerFacts) -> bool:
    """The Rust server can, and publishes no fields."""
    return "messages" in facts.fields.get("/v1/tokenize", ()) if facts.fields else not facts.is_before_1_0


def token_limit(request: Request) -> int:
    """The most tokens that the response may have, or 0 if the request sets no limit."""
    return int(request.get("max_completion_tokens") or request.get("max_tokens") or 0)


def has_tools(request: Request) -> bool:
    return bool(tools(request)) and request.get("tool_choice") != "none"


def has_value_grammar(request: Request) -> bool:
    """Whether a grammar describes the whole content. A worker cannot enter a grammar in its middle."""
    return bool(has_response_format(request) or request.get("regex") or request.get("ebnf"))


def grammar_spells(request: Request, marker: str) -> bool:
    """Whether ``marker`` is a literal in the request's regex, EBNF or structural tag."""
    response_format = _object(request, "response_format")
    tag = response_format if response_format.get("type") == "structural_tag" else None
    grammars = filter(None, (request.get("regex"), request.get("ebnf"), tag))
    return any(marker in str(grammar).replace("\\", "") for grammar in grammars)


def has_response_format(request: Request) -> bool:
    return _object(request, "response_format").get("type") not in (None, "text")


def value_schema(request: Request) -> dict[str, Any] | None:
    """The JSON schema of the content; None if it has none."""
    response_format = _object(request, "response_format")
    if response_format.get("type") == "json_object":
        return {"type": "object"}
    # SGLang also takes the schema beside the type.
    schema = _object(response_format, "json_schema").get("schema", response_format.get("schema"))
    return schema if response_format.get("type") == "json_schema" and isinstance(schema, dict) else None


def requires_call(request: Request) -> bool:
    return has_tools(request) and request.get("tool_choice") not in (None, "auto")


def enforced_schemas(request: Request) -> dict[str, dict[str, Any]]:
    """By the name of a tool, the schema that the client expects a grammar to enforce."""
    chosen, is_required = _object(_object(request, "tool_choice"), "function").get("name"), requires_call(request)
    functions = (_object(tool, "function") for tool in tools(request))
    return {
        str(function.get("name")): _object(function, "parameters")
        for function in functions
        if (is_required or function.get("strict")) and chosen in (None, function.get("name"))
    }


def has_grammar(request: Request) -> bool:
    """Whether the client relies on a grammar, for the content or for tool calls."""
    return has_value_grammar(request) or (has_tools(request) and bool(enforced_schemas(request)))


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
    """Whether the worker returns data about all output tokens, rewrites the message at its end, or runs tools."""
    template_kwargs = request.get("chat_template_kwargs")
    # The events of a chat have no token ids, so the router cannot join such data as it does for the other routes.
    rows = (request_fields.FIELDS.get(name) for name, value in request.items() if name.startswith("return_") and value)
    return bool(
        any(row is None or row.effect is not Effect.STATELESS for row in rows)
        or request.get("web_search_options") is not None
        or (isinstance(template_kwargs, dict) and template_kwargs.get("force_nonempty_content"))
        or facts.info.get("return_input_ids")
        or facts.info.get("return_output_ids")
    )


def as_worker_reads(request: dict[str, Any], facts: ServerFacts) -> dict[str, Any]:
    """From 1.0.2 on, ``"prefix": true`` in a final assistant message stands for ``continue_final_message``."""
    last: dict[str, Any] = next(reversed(_messages(request)), {})
    is_prefix = last.get("prefix") is True and str(last.get("role")).lower() == "assistant"
    return request | {"continue_final_message": True} if is_prefix and not facts.is_before_1_0_2 else request


def body_with_seed(body: bytes, request: Request, seed: int) -> bytes:
    """Where possible the client's bytes stay as they are, because a body may hold megabytes of images."""
    if request and "seed" not in request and body.startswith(b"{"):
        return b'{"seed":%d,%b' % (seed, body[1:])
    return msgspec.json.encode({**request, "seed": seed})


def _object(holder: object, name: str) -> dict[str, Any]:
    value = holder.get(name) if isinstance(holder, Mapping) else None
    return value if isinstance(value, dict) else {}


def _messages(request: Request) -> list[dict[str, Any]]:
    messages = request.get("messages")
    return [message for message in messages if isinstance(message, dict)] if isinstance(messages, list) else []


def tools(request: Request) -> list[Any]:
    """A system message can declare tools too."""
    declared = (holder.get("tools") for holder in (request, *_messages(request)))
    return [tool for listed in declared if isinstance(listed, list) for tool in listed]


def functions(request: Request) -> list[dict[str, Any]]:
    return [function for tool in tools(request) if "name" in (function := _object(tool, "function"))]
