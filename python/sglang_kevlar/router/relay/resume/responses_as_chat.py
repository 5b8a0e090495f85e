"""Translates a request of the Responses API into the chat request as which SGLang serves it (see `via_chat`)."""

from __future__ import annotations

import base64
import json
import zlib
from collections.abc import Iterator, Mapping
from typing import Any

from sglang_kevlar.router.relay.resume.chat_history import REASONING
from sglang_kevlar.router.relay.resume.event_replay import Event
from sglang_kevlar.router.relay.resume.via_chat import UntranslatableError, check_fields, inline_system_options
from sglang_kevlar.router.workers.server_info import ServerFacts

_SAME_FIELDS = (
    *("model", "temperature", "top_p", "top_k", "min_p", "stop", "chat_template_kwargs", "priority", "extra_key"),
    *("cache_salt", "session_id", "frequency_penalty", "presence_penalty", "repetition_penalty", "routed_dp_rank"),
)
_TRANSLATED_FIELDS = (
    *("input", "instructions", "max_output_tokens", "reasoning", "text", "tools", "tool_choice", "parallel_tool_calls"),
)
#: These fields do not change what the model generates.
_OTHER_FIELDS = (
    *("stream", "store", "background", "metadata", "user", "request_id", "service_tier", "truncation", "include"),
    "max_tool_calls",
)
_KNOWN_FIELDS = frozenset((*_SAME_FIELDS, *_TRANSLATED_FIELDS, *_OTHER_FIELDS))
#: This route takes these from ``--preferred-sampling-params``, and a chat does not. The values are a chat's names.
_PREFERRED_FIELDS = {
    **{name: name for name in ("custom_params", "repetition_penalty", "top_k", "min_p", "logit_bias")},
    "min_new_tokens": "min_tokens",
}
#: From 1.0.2 on, the worker runs these between turns, and the client does not get their results.
_WEB_TOOLS = ("web_search", "web_search_preview", "web_fetch")
#: This route's default, where a chat has 1. The model's generation config overrides both, but workers do not report it.
_DEFAULT_TEMPERATURE = 0.7
#: SGLang 0.5 generates this many tokens fewer than ``max_output_tokens``.
RESERVED_TOKENS_0_5 = 2

# The prompt must have SGLang's own words, and its workers must be able to read ``encrypted_content``.
#: A model sees a custom tool as a function with this one argument.
CUSTOM_INPUT = "input"
_CUSTOM_PARAMETERS = {
    "type": "object",
    "properties": {CUSTOM_INPUT: {"type": "string", "description": "The freeform text payload for this tool."}},
    "required": [CUSTOM_INPUT],
    "additionalProperties": False,
}
_CUSTOM_GRAMMAR = "The payload must conform to this {} grammar:\n{}"
_DEVELOPER_LABEL = "Developer instructions:\n"
_PACKED_REASONING = "sglang-reasoning-v1."
_MAX_UNPACKED_BYTES = 16 << 20


def chat_requests(request: Mapping[str, Any], facts: ServerFacts) -> Iterator[Event]:
    """The chat requests of which one should be equivalent to ``request``. Raises UntranslatableError."""
    check_fields(request, "/v1/responses", facts, _KNOWN_FIELDS)
    if facts.info.get("reasoning_parser") == "gpt-oss":  # Harmony renders this route's prompt, and no other
        raise UntranslatableError
    if _runs_web_tools(request, facts):
        raise UntranslatableError
    chat: Event = {"temperature": _DEFAULT_TEMPERATURE}
    preferred = facts.preferred_params
    chat |= {field: preferred[name] for name, field in _PREFERRED_FIELDS.items() if name in preferred}
    chat |= {name: request[name] for name in _SAME_FIELDS if request.get(name) is not None}
    if (limit := request.get("max_output_tokens")) is not None:
        chat["max_tokens"] = int(limit) - (RESERVED_TOKENS_0_5 if facts.is_before_1_0 else 0)
    if effort := (request.get("reasoning") or {}).get("effort"):
        chat["reasoning_effort"] = effort
    if (text_format := output_format(request)) is not None:
        schema = {
            name: text_format[name] for name in ("name", "description", "schema", "strict") if name in text_format
        }
        chat["response_format"] = {"type": text_format["type"]} | ({"json_schema": schema} if schema else {})
    chat |= _tool_fields(request)
    items = [{"role": "user", "content": request["input"]}] if isinstance(request["input"], str) else request["input"]
    instructions = [{"role": "system", "content": request["instructions"]}] if request.get("instructions") else []
    messages = _with_whole_turns([*instructions, *filter(None, map(_chat_message, items))])
    for is_inline in inline_system_options(facts):
        yield chat | {"messages": messages if is_inline else _with_one_system_message(messages)}


def _runs_web_tools(request: Mapping[str, Any], facts: ServerFacts) -> bool:
    return not facts.is_before_1_0_2 and any(tool["type"] in _WEB_TOOLS for tool in request.get("tools") or ())


def output_format(request: Mapping[str, Any]) -> Event | None:
    """``text.format``, unless it is plain text. Tolerates invalid values."""
    text_format = text.get("format") if isinstance(text := request.get("text"), dict) else None
    return text_format if isinstance(text_format, dict) and text_format.get("type") != "text" else None


def pack_reasoning(text: str) -> str:
    """``encrypted_content``, which SGLang only compresses."""
    return _PACKED_REASONING + base64.urlsafe_b64encode(zlib.compress(text.encode())).decode()


def _unpacked_reasoning(packed: str | None) -> str:
    if not packed or not packed.startswith(_PACKED_REASONING):
        return ""
    try:
        compressed = base64.urlsafe_b64decode(packed.removeprefix(_PACKED_REASONING))
        return zlib.decompressobj().decompress(compressed, _MAX_UNPACKED_BYTES).decode()
    except (ValueError, zlib.error):
        return ""


def _tool_fields(request: Mapping[str, Any]) -> Event:
    # SGLang shows the model no other tools, except for some models. Then the length of the prompt differs.
    functions = [_function(tool) for tool in request.get("tools") or () if tool["type"] in ("function", "custom")]
    if not functions:
        return {"tool_choice": "none"}  # some templates tell the model
    choice = request.get("tool_choice") or "auto"
    if isinstance(choice, dict):
        name = choice.get("name") or (choice.get("function") or {}).get("name")
        is_named = name and choice.get("type") in ("function", "custom")
        choice = {"type": "function", "function": {"name": name}} if is_named else "auto"
    tools = [{"type": "function", "function": function} for function in functions]
    return {
        "tools": tools,
        "tool_choice": choice,
        "parallel_tool_calls": request.get("parallel_tool_calls") is not False,
    }


def _function(tool: Event) -> Event:
    """Chat templates print these fields, so their order and defaults are SGLang's."""
    description, parameters = tool.get("description"), tool.get("parameters")
    if tool["type"] == "custom":
        grammar = tool.get("format") or {}
        rule = _CUSTOM_GRAMMAR.format(grammar.get("syntax") or "lark", grammar.get("definition") or "")
        description = "\n\n".join(filter(None, (description, rule if grammar.get("type") == "grammar" else ""))) or None
        parameters = _CUSTOM_PARAMETERS
    function = {"name": tool["name"], "description": description, "parameters": parameters}
    return function | {"strict": bool(tool.get("strict")), "defer_loading": None}


def _chat_message(item: Event) -> Event | None:
    kind = item.get("type") or "message"
    if kind == "message":
        return _text_message(item)
    if kind == "reasoning":
        summary, content = ([part.get("text") for part in item.get(name) or ()] for name in ("summary", "content"))
        text = "\n".join(filter(None, summary if any(summary) else content))
        text = text or _unpacked_reasoning(item.get("encrypted_content"))
        return {"role": "assistant", REASONING: text} if text else None
    if kind in ("function_call", "custom_tool_call"):
        function = {"name": item["name"], "arguments": _arguments(item)}
        call = {"id": item.get("call_id") or item.get("id"), "type": "function", "function": function}
        return {"role": "assistant", "tool_calls": [call]}
    if kind in ("function_call_output", "custom_tool_call_output") and "call_id" in item:
        output = item.get("output", "")
        text = "".join(_texts(output)) if isinstance(output, list) else output
        return {"role": "tool", "tool_call_id": item["call_id"], "content": text}
    raise UntranslatableError


def _arguments(call: Event) -> str:
    if call["type"] == "custom_tool_call":
        return json.dumps({CUSTOM_INPUT: call.get("input") or ""}, ensure_ascii=False)
    arguments = call.get("arguments")
    if isinstance(arguments, dict):
        return json.dumps(arguments, ensure_ascii=False, separators=(",", ":"))
    try:
        return str(arguments) if isinstance(json.loads(arguments or ""), dict) else "{}"
    except ValueError:
        return "{}"


def _texts(parts: list[Event]) -> list[str]:
    if any(part.get("type") not in ("input_text", "output_text", "text") for part in parts):
        raise UntranslatableError
    return [part.get("text", "") for part in parts]


def _text_message(item: Event) -> Event:
    role, content = item["role"], item.get("content")
    texts = _texts(content) if isinstance(content, list) else [content or ""]
    if role == "developer":
        role, texts = "system", [_DEVELOPER_LABEL + "".join(texts[:1]), *texts[1:]]
    message = {"role": role, "content": _parts(texts) if isinstance(content, list) else texts[0]}
    return message | ({"phase": item["phase"]} if item.get("phase") else {})


def _parts(content: str | list[Any]) -> list[Event]:
    texts = [content] if isinstance(content, str) else content
    return [{"type": "text", "text": text} if isinstance(text, str) else text for text in texts]


def _with_whole_turns(messages: list[Event]) -> list[Event]:
    """The reasoning, the text and each call of one assistant turn are separate items, but one message."""
    joined: list[Event] = []
    for message in messages:
        if not (joined and _is_same_turn(joined[-1], message)):
            joined.append(dict(message))
            continue
        turn = joined[-1]
        for name, value in message.items():
            if not value or name == "role":
                continue
            if name == "phase" or not turn.get(name):
                turn[name] = value
            elif isinstance(turn[name], str) and isinstance(value, str):
                turn[name] += ("\n" if name == REASONING else "\n\n") + value
            else:
                turn[name] = _parts(turn[name]) + _parts(value)
    return joined


def _is_same_turn(turn: Event, message: Event) -> bool:
    if not turn["role"] == message["role"] == "assistant":
        return False
    is_announced_call = turn.get("phase") == "commentary" and "tool_calls" in message
    return turn.get("phase") == message.get("phase") or turn.keys() == {"role", REASONING} or is_announced_call


def _with_one_system_message(messages: list[Event]) -> list[Event]:
    texts = [part["text"] for each in messages if each["role"] == "system" for part in _parts(each["content"])]
    others = [message for message in messages if message["role"] != "system"]
    return [{"role": "system", "content": "\n\n".join(texts)}, *others] if texts else others
