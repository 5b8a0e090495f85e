"""Translates a request of the Messages API into a chat request, and the chat's events back (see `via_chat`)."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator, Mapping
from typing import Any

from sglang_kevlar.router.relay.resume.chat_history import CONTENT, REASONING
from sglang_kevlar.router.relay.resume.event_replay import Event
from sglang_kevlar.router.relay.resume.stream import CannotResumeError
from sglang_kevlar.router.relay.resume.via_chat import (
    MARK,
    ChatTranslator,
    UntranslatableError,
    check_fields,
    text_content,
)
from sglang_kevlar.router.workers.server_info import ServerFacts

_SAME_FIELDS = ("model", "max_tokens", "temperature", "top_p", "top_k", "cache_salt")
_TRANSLATED_FIELDS = ("messages", "system", "stop_sequences", "thinking", "tools", "tool_choice", "output_config")
_KNOWN_FIELDS = frozenset((*_SAME_FIELDS, *_TRANSLATED_FIELDS, "stream", "metadata", "betas"))
#: by the field of a chat's delta; a block keeps its text in the field that is named like its type
BLOCK_TYPES = {REASONING: "thinking", CONTENT: "text"}
_STOP_REASONS = {"stop": "end_turn", "length": "max_tokens", "tool_calls": "tool_use"}


def chat_request(request: Mapping[str, Any], facts: ServerFacts) -> Event:
    """``request``: one that a worker has accepted. Raises UntranslatableError."""
    check_fields(request, "/v1/messages", facts, _KNOWN_FIELDS)
    chat = {name: request[name] for name in _SAME_FIELDS if request.get(name) is not None}
    system = "\n".join(_texts(request.get("system")))
    chat["messages"] = [{"role": "system", "content": system}] if system else []
    chat["messages"] += [each for message in request["messages"] for each in _chat_messages(message)]
    if request.get("stop_sequences"):
        chat["stop"] = request["stop_sequences"]
    if request.get("thinking"):
        # Chat templates use either name.
        chat["chat_template_kwargs"] = dict.fromkeys(
            ("thinking", "enable_thinking"), request["thinking"]["type"] != "disabled"
        )
    output_config = request.get("output_config") or {}
    if any(value for name, value in output_config.items() if name != "effort"):
        raise UntranslatableError
    if effort := output_config.get("effort"):
        chat["reasoning_effort"] = "max" if effort == "xhigh" else effort
    return chat | _tool_fields(request, facts)


def _tool_fields(request: Mapping[str, Any], facts: ServerFacts) -> Event:
    if not request.get("tools"):
        return {}
    choice = request.get("tool_choice") or {"type": "auto"}
    if choice["type"] not in ("auto", "none"):
        raise UntranslatableError
    tools = [{"type": "function", "function": _function(tool, facts)} for tool in request["tools"]]
    is_parallel = not choice.get("disable_parallel_tool_use")
    return {"tools": tools, "tool_choice": choice["type"], "parallel_tool_calls": is_parallel}


def _function(tool: Event, facts: ServerFacts) -> Event:
    """Chat templates print these fields, so their order and defaults are SGLang's."""
    if "input_schema" not in tool or tool.get("defer_loading"):
        raise UntranslatableError
    function = {"name": tool["name"]}
    if tool.get("description") is not None or facts.is_before_1_0:
        function["description"] = tool.get("description") or ""
    schema = tool["input_schema"] | {"type": tool["input_schema"].get("type", "object")}
    return function | {"parameters": schema, "strict": bool(tool.get("strict"))}


def _texts(content: str | list[Event] | None) -> list[str]:
    if not isinstance(content, list):
        return [content] if content else []
    if any(block["type"] != "text" for block in content):
        raise UntranslatableError
    return [block["text"] for block in content]


def _chat_messages(message: Event) -> Iterator[Event]:
    role, content = message["role"], message["content"]
    if role not in ("user", "assistant"):
        raise UntranslatableError
    if isinstance(content, str):
        yield {"role": role, "content": content}
    elif role == "assistant":
        yield _assistant_message(content)
    else:
        for is_result, blocks in itertools.groupby(content, lambda block: block["type"] == "tool_result"):
            if not is_result:
                yield {"role": role, "content": text_content(_texts(list(blocks)))}
                continue
            for block in blocks:
                result = text_content(_texts(block.get("content")))
                yield {"role": "tool", "tool_call_id": block.get("tool_use_id") or "", "content": result}


def _assistant_message(blocks: list[Event]) -> Event:
    texts = _texts([block for block in blocks if block["type"] not in ("thinking", "tool_use")])
    message: Event = {"role": "assistant", "content": text_content(texts)}
    if thinking := [block["thinking"] for block in blocks if block["type"] == "thinking" and block.get("thinking")]:
        message[REASONING] = "\n".join(thinking)
    for block in blocks:
        if block["type"] == "tool_use":
            function = {"name": block.get("name") or "", "arguments": json.dumps(block.get("input") or {})}
            call = {"id": block.get("id"), "type": "function", "function": function}
            message.setdefault("tool_calls", []).append(call)
    return message


class MessageEvents(ChatTranslator):
    def __init__(self, index: int, block_type: str) -> None:
        """``index`` and ``block_type``: of the block that is open."""
        self._index = index
        self._block_type = block_type

    def text(self, kind: str, text: str) -> Iterator[Event]:
        block_type = BLOCK_TYPES[kind]
        if block_type != self._block_type:
            yield from self._next_block({"type": block_type, block_type: ""})
        yield self._delta({"type": f"{block_type}_delta", block_type: text})

    def tool_call(self, call: Event) -> Iterator[Event]:
        function = call["function"]
        if function.get("name"):
            yield from self._next_block({"type": "tool_use", "id": call["id"], "name": function["name"], "input": {}})
        if function.get("arguments"):
            if self._block_type != "tool_use":
                raise CannotResumeError("the worker that resumed it sent text inside a tool call")
            yield self._delta({"type": "input_json_delta", "partial_json": function["arguments"]})

    def finish(self, reason: str, usage: Event) -> Iterator[Event]:
        counts = {"output_tokens": usage["completion_tokens"]}
        yield {"type": "content_block_stop", "index": self._index}
        yield {"type": "message_delta", "delta": {"stop_reason": _STOP_REASONS[reason]}, "usage": counts} | MARK
        yield {"type": "message_stop"}

    def _next_block(self, block: Event) -> Iterator[Event]:
        yield {"type": "content_block_stop", "index": self._index}
        self._index += 1
        self._block_type = block["type"]
        yield {"type": "content_block_start", "index": self._index, "content_block": block}

    def _delta(self, delta: Event) -> Event:
        return {"type": "content_block_delta", "index": self._index, "delta": delta}
