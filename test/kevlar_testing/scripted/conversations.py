"""One turn of a coding agent on each API, and the message that a client assembles from the events."""

from __future__ import annotations

import itertools
import json
from typing import Any, NamedTuple

from kevlar_testing.fakes.typed_events import parse
from kevlar_testing.scripted.families import Family
from kevlar_testing.scripted.model import CUE

CHAT, MESSAGES, RESPONSES = APIS = ("/v1/chat/completions", "/v1/messages", "/v1/responses")
TOOL, _DESCRIPTION = "write_file", "Writes a file."
_PROPERTIES = {
    "path": {"type": "string"},
    "text": {"type": "string"},
    "mode": {"type": "integer"},
    "owner": {"anyOf": [{"type": "string"}, {"type": "null"}]},
    "tags": {"type": "array", "items": {"type": "string"}},
    "backup": {"type": "boolean"},
    "meta": {"type": "object"},
    "note": {},
    # As Pydantic describes a nested model, an optional one and an enum.
    "range": {"$ref": "#/$defs/Range"},
    "lines": {"anyOf": [{"$ref": "#/$defs/Range"}, {"type": "null"}]},
    "version": {"$ref": "#/$defs/Version"},
}
_DEFINITIONS = {
    "Range": {"type": "object", "properties": {"start": {"type": "integer"}}},
    "Version": {"type": "string", "enum": ["3.10", "latest"]},
}
_SCHEMA = {"type": "object", "properties": _PROPERTIES, "required": ["path", "text"], "$defs": _DEFINITIONS}
_EARLIER = {"path": "old.py", "text": "pass"}
_SYSTEM, _FIRST, _LAST = "Be brief.", "Make a file.", f"Two more. {CUE}"
_THOUGHT, _RESULT = "One call will do.", "Done."


class Message(NamedTuple):
    reasoning: str
    content: str
    calls: list[tuple[str, Any]]
    #: why it has ended, in the API's words
    ending: str


def outputs(family: Family, has_calls: bool) -> list[str]:
    """They differ in each part, so that a replay would rarely sample the delivered part again."""
    found = []
    for thought, answer, value, mode in itertools.product(("red", "blue"), ("one", "two"), ("x", "yy"), (644, 6000)):
        first = {"path": f"{value}.py", "text": f'when {value} < 2:\n    print("é \\ {answer}")', "mode": mode}
        calls = [(TOOL, first), (TOOL, {"path": "b.py", "text": thought})] if has_calls else []
        found.append(family.output(f"Think {thought}, as a < b.", f"Take {answer} 🎉 of [{thought}].", calls))
    return found


def request(path: str, family: Family, has_tools: bool) -> dict[str, Any]:
    """Its history has reasoning and, with tools, a call and its result."""
    build = {CHAT: _chat, MESSAGES: _messages, RESPONSES: _responses}[path]
    return {"model": "model", "stream": True} | build(family, has_tools)


def _chat(family: Family, has_tools: bool) -> dict[str, Any]:
    turns: list[dict[str, Any]] = [{"role": "system", "content": _SYSTEM}, {"role": "user", "content": _FIRST}]
    fields = {"stream_options": {"include_usage": True}, **family.thinking}
    if has_tools:
        call = {"id": "abcde1234", "type": "function", "function": {"name": TOOL, "arguments": json.dumps(_EARLIER)}}
        turns.append({"role": "assistant", "reasoning_content": _THOUGHT, "content": "", "tool_calls": [call]})
        turns.append({"role": "tool", "tool_call_id": call["id"], "content": _RESULT})
        function = {"name": TOOL, "description": _DESCRIPTION, "parameters": _SCHEMA}
        fields["tools"] = [{"type": "function", "function": function}]
    turns += [
        {"role": "assistant", "reasoning_content": _THOUGHT, "content": _RESULT},
        {"role": "user", "content": _LAST},
    ]
    return fields | {"messages": turns}


def _messages(family: Family, has_tools: bool) -> dict[str, Any]:
    turns: list[dict[str, Any]] = [{"role": "user", "content": _FIRST}]
    fields: dict[str, Any] = {"max_tokens": 1000, "system": [{"type": "text", "text": _SYSTEM}]}
    if family.thinking:
        fields["thinking"] = {"type": "adaptive"}
    # gpt-oss's template refuses the thinking that SGLang puts into the content.
    thinking = [] if family.model_type == "gpt_oss" else [{"type": "thinking", "thinking": _THOUGHT, "signature": ""}]
    if has_tools:
        call = {"type": "tool_use", "id": "abcde1234", "name": TOOL, "input": _EARLIER}
        turns.append({"role": "assistant", "content": [*thinking, call]})
        turns.append(
            {"role": "user", "content": [{"type": "tool_result", "tool_use_id": call["id"], "content": _RESULT}]}
        )
        fields["tools"] = [{"name": TOOL, "description": _DESCRIPTION, "input_schema": _SCHEMA}]
    turns.append({"role": "assistant", "content": [*thinking, {"type": "text", "text": _RESULT}]})
    turns += [{"role": "user", "content": "Thanks."}, {"role": "system", "content": _LAST}]
    return fields | {"messages": turns}


def _responses(family: Family, has_tools: bool) -> dict[str, Any]:
    items: list[dict[str, Any]] = [{"role": "user", "content": _FIRST}]
    if family.template != "gemma3":  # which allows one system message
        items.insert(0, {"role": "developer", "content": "Use Python."})
    fields: dict[str, Any] = {"instructions": _SYSTEM, "store": False, "include": ["reasoning.encrypted_content"]}
    fields["chat_template_kwargs"] = family.thinking.get("chat_template_kwargs")
    if effort := family.thinking.get("reasoning_effort"):
        fields["reasoning"] = {"effort": effort, "summary": "auto"}
    reasoning = {"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": _THOUGHT}]}
    if has_tools:
        items.append(reasoning)
        items.append({"type": "function_call", "call_id": "abcde1234", "name": TOOL, "arguments": json.dumps(_EARLIER)})
        items.append({"type": "function_call_output", "call_id": "abcde1234", "output": _RESULT})
        fields["tools"] = [{"type": "function", "name": TOOL, "description": _DESCRIPTION, "parameters": _SCHEMA}]
    items.append(reasoning)
    items.append({"role": "assistant", "content": [{"type": "output_text", "text": _RESULT}]})
    return fields | {"input": [*items, {"role": "user", "content": [{"type": "input_text", "text": _LAST}]}]}


def message_of(path: str, stream: bytes) -> Message:
    """Without the whitespace at the edges of its texts, which depends on how tokens fall into events."""
    texts = {"reasoning": "", "content": ""}
    calls: list[list[str]] = []
    ending = ""
    read = _READERS[path]
    for kind, text in (part for event in parse(stream) for part in read(event)):
        if kind == "ending":
            assert not ending, stream
            ending = text
        elif kind == "name":
            calls.append([text, ""])
        elif kind == "arguments":
            calls[-1][1] += text
        else:
            texts[kind] += text
    parsed = [(name, _value_or_text(arguments)) for name, arguments in calls]
    return Message(texts["reasoning"].strip(), texts["content"].strip(), parsed, ending)


def _value_or_text(arguments: str) -> Any:
    try:
        return json.loads(arguments)
    except ValueError:
        return arguments


def kinds_of(path: str, event: bytes) -> list[str]:
    """What an event adds to: "reasoning", "content", a call's "name" or "arguments", or the "ending"."""
    events = parse(event)
    return [kind for each in events for kind, _ in _READERS[path](each)]


def _chat_parts(event: dict[str, Any]) -> list[tuple[str, str]]:
    parts = []
    for choice in event["choices"]:
        delta = choice["delta"]
        parts += [("reasoning", delta.get("reasoning_content")), ("content", delta.get("content"))]
        for call in delta.get("tool_calls") or ():
            parts += [(kind, call["function"].get(kind)) for kind in ("name", "arguments")]
        parts.append(("ending", choice["finish_reason"]))
    return [(kind, text) for kind, text in parts if text]


def _message_parts(event: dict[str, Any]) -> list[tuple[str, str]]:
    fields = event.get("delta") or event.get("content_block") or {}
    kinds = {"thinking": "reasoning", "text": "content", "name": "name", "partial_json": "arguments"}
    return [(kind, fields[name]) for name, kind in (kinds | {"stop_reason": "ending"}).items() if fields.get(name)]


def _response_parts(event: dict[str, Any]) -> list[tuple[str, str]]:
    name = event["type"].removeprefix("response.")
    if name.endswith(".delta"):
        kind = "reasoning" if "reasoning" in name else "content" if "output_text" in name else "arguments"
        return [(kind, event["delta"])]
    if name == "output_item.added" and "name" in event["item"]:
        return [("name", event["item"]["name"])]
    return [("ending", name)] if name in ("completed", "incomplete", "failed") else []


_READERS = {CHAT: _chat_parts, MESSAGES: _message_parts, RESPONSES: _response_parts}
