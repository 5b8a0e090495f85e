"""Translates a request of the Messages API into a chat request, and the chat's events back (see `via_chat`)."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Literal, TypeAlias

from sglang_kevlar.router.relay.resume.chat_history import CONTENT, REASONING
from sglang_kevlar.router.relay.resume.event_replay import Event
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, ReasoningMarkers, ResumeSettings
from sglang_kevlar.router.relay.resume.via_chat import (
    ChatTranslator,
    UntranslatableError,
    check_fields,
    inline_system_options,
    text_content,
)
from sglang_kevlar.router.workers.server_info import ServerFacts

_SAME_FIELDS = ("model", "max_tokens", "temperature", "top_p", "top_k", "cache_salt")
_TRANSLATED_FIELDS = ("messages", "system", "stop_sequences", "thinking", "tools", "tool_choice", "output_config")
_KNOWN_FIELDS = frozenset((*_SAME_FIELDS, *_TRANSLATED_FIELDS, "stream", "metadata", "betas"))
#: by the field of a chat's delta; a block keeps its text in the field that is named like its type
BLOCK_TYPES = {REASONING: "thinking", CONTENT: "text"}
_STOP_REASONS = {"stop": "end_turn", "length": "max_tokens", "tool_calls": "tool_use"}
#: From 1.0.2 on, the worker runs these between turns, and the client does not get their whole results.
_WEB_TOOLS = ("web_search_", "web_fetch_")
#: Where a chat has earlier thinking: in the content between these markers, in ``reasoning_content``, or nowhere.
ThinkingPlacement: TypeAlias = ReasoningMarkers | Literal["field", "dropped"]


def chat_requests(request: Mapping[str, Any], facts: ServerFacts, settings: ResumeSettings) -> Iterator[Event]:
    """The chat requests of which one should be equivalent to ``request``. Raises UntranslatableError."""
    check_fields(request, "/v1/messages", facts, _KNOWN_FIELDS)
    chat = {name: request[name] for name in _SAME_FIELDS if request.get(name) is not None}
    chat |= _output_fields(request) | _tool_fields(request, facts)
    may_think = (request.get("thinking") or {}).get("type") != "disabled"
    if "stop" in chat and may_think and not facts.is_before_1_0_2:
        chat["ignore_stop_in_reasoning"] = True
    blocks = (block for each in request["messages"] if isinstance(each["content"], list) for block in each["content"])
    # SGLang puts earlier thinking into the content, with its markers, unless the chat template has a place for it.
    # Without a reasoning parser it knows no markers, and drops the thinking.
    placements: list[ThinkingPlacement] = ["field"]
    if any(block["type"] == "thinking" for block in blocks):
        has_place = settings.output_format is None or settings.output_format.shows_reasoning
        if settings.reasoning_markers:
            placements.insert(has_place, settings.reasoning_markers)
        elif not facts.info.get("reasoning_parser"):
            placements.insert(0, "dropped")
    has_system_turn = any(message["role"] == "system" for message in request["messages"])
    inline_options = inline_system_options(facts) if has_system_turn else (True,)
    for thinking, placement, is_inline in itertools.product(
        _thinking_fields(request, facts), placements, inline_options
    ):
        yield thinking | chat | {"messages": _chat_messages(request, is_inline, placement)}


def _thinking_fields(request: Mapping[str, Any], facts: ServerFacts) -> list[Event]:
    """The ways in which SGLang may apply ``thinking``, for a model that can turn it on and off."""
    if not request.get("thinking"):
        return [{}]
    thinks, parser = request["thinking"]["type"] != "disabled", facts.info.get("reasoning_parser")
    if parser == "mistral":
        effort = "high" if facts.info.get("supports_mistral_common_thinking") else "medium"
        return [{"reasoning_effort": effort if thinks else "none"}]
    if parser == "hunyuan":  # the effort depends on the template
        return [{"reasoning_effort": effort} for effort in (("high", "medium") if thinks else ("no_think",))]
    if parser == "inkling" and not thinks:
        return [{"reasoning_effort": "none"}]
    names = ("thinking", "enable_thinking", *(("reasoning",) if parser == "gigachat4" else ()))
    return [{"chat_template_kwargs": dict.fromkeys(names, thinks)}]  # a template uses one of these names


def _output_fields(request: Mapping[str, Any]) -> Event:
    fields: Event = {"stop": request["stop_sequences"]} if request.get("stop_sequences") else {}
    config = request.get("output_config") or {}
    if any(value for name, value in config.items() if name not in ("effort", "format", "task_budget")):
        raise UntranslatableError
    if config.get("effort"):
        fields["reasoning_effort"] = "max" if config["effort"] == "xhigh" else config["effort"]
    if config.get("format"):
        schema = {"name": "response", "schema": config["format"]["schema"], "strict": True}
        fields["response_format"] = {"type": "json_schema", "json_schema": schema}
    return fields


def _tool_fields(request: Mapping[str, Any], facts: ServerFacts) -> Event:
    types = (str(tool.get("type")) for tool in request.get("tools") or ())
    if not facts.is_before_1_0_2 and any(each.startswith(_WEB_TOOLS) for each in types):
        raise UntranslatableError
    # SGLang ignores the other tools that Anthropic's servers run, which have no schema.
    functions = [_function(tool, facts) for tool in request.get("tools") or () if "input_schema" in tool]
    if not functions:
        return {}
    choice = request.get("tool_choice") or {"type": "auto"}
    named = {"type": "function", "function": {"name": choice.get("name")}}
    return {
        "tools": [{"type": "function", "function": function} for function in functions],
        "tool_choice": {"any": "required", "tool": named}.get(choice["type"], choice["type"]),
        "parallel_tool_calls": not choice.get("disable_parallel_tool_use"),
    }


def _function(tool: Event, facts: ServerFacts) -> Event:
    """Chat templates print these fields, so their order and defaults are SGLang's."""
    if tool.get("defer_loading"):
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


def _chat_messages(request: Mapping[str, Any], is_inline: bool, placement: ThinkingPlacement) -> list[Event]:
    """``is_inline``: whether the chat template takes a system message anywhere."""
    turns = request["messages"]
    last_user = max((at for at, turn in enumerate(turns) if turn["role"] == "user"), default=-1)
    turns = [turn for at, turn in enumerate(turns) if at > last_user or turn.get("clear_at") != "next_user_message"]
    system = [text for text in _texts(request.get("system")) if text.strip()]
    messages: list[Event] = []
    for turn in turns:
        if turn["role"] != "system" or is_inline:
            messages += _messages_of(turn, placement)
        elif text := "\n".join(filter(None, map(str.strip, _texts(turn["content"])))):
            _add_system_note(messages, text) if messages else system.append(text)
    return [{"role": "system", "content": "\n".join(system)}, *messages] if system else messages


def _add_system_note(messages: list[Event], text: str) -> None:
    note, last = f"<system>{text}</system>", messages[-1]
    if last["role"] == "assistant":
        messages.append({"role": "user", "content": note})
    elif isinstance(last["content"], list):
        last["content"].append({"type": "text", "text": note})
    else:
        last["content"] = "\n\n".join(filter(None, (last["content"], note)))


def _messages_of(turn: Event, placement: ThinkingPlacement) -> Iterator[Event]:
    role, content = turn["role"], turn["content"]
    if isinstance(content, str):
        yield {"role": role, "content": content}
    elif role == "assistant":
        yield _assistant_message(content, placement)
    else:
        for is_result, blocks in itertools.groupby(content, lambda block: block["type"] == "tool_result"):
            if not is_result:
                yield {"role": role, "content": text_content(_texts(list(blocks)))}
                continue
            for block in blocks:
                result = text_content([text for text in _texts(block.get("content")) if text])
                yield {"role": "tool", "tool_call_id": block.get("tool_use_id") or "", "content": result}


def _assistant_message(blocks: list[Event], placement: ThinkingPlacement) -> Event:
    texts = _texts([block for block in blocks if block["type"] not in ("thinking", "tool_use")])
    message: Event = {"role": "assistant"}
    thoughts = [block["thinking"] for block in blocks if block["type"] == "thinking" and block.get("thinking")]
    if (thinking := "\n".join(thoughts)) and isinstance(placement, ReasoningMarkers):
        texts.insert(0, f"{placement.start}{thinking}\n{placement.end}")
    elif thinking and placement == "field":
        message[REASONING] = thinking
    message["content"] = text_content(texts)
    for block in blocks:
        if block["type"] == "tool_use":
            function = {"name": block.get("name") or "", "arguments": json.dumps(block.get("input") or {})}
            call = {"id": block.get("id"), "type": "function", "function": function}
            message.setdefault("tool_calls", []).append(call)
    return message


class MessageEvents(ChatTranslator):
    def __init__(self, index: int, block_type: str, reported_stops: Sequence[str] = ()) -> None:
        """
        Args:
            index: of the last block.
            block_type: its type; empty if it has ended.
            reported_stops: the stop sequences that the worker would name as the reason for the end.
        """
        self._reported_stops = reported_stops
        self._index = index
        self._block_type = block_type

    def text(self, kind: str, text: str) -> Iterator[Event]:
        block_type = BLOCK_TYPES[kind]
        if self._block_type == "tool_use" and text.isspace():  # the call may continue
            return
        if block_type != self._block_type:
            yield from self._next_block({"type": block_type, block_type: ""})
        yield self._delta({"type": f"{block_type}_delta", block_type: text})

    def open_call(self, call_id: str, name: str) -> Iterator[Event]:
        return self._next_block({"type": "tool_use", "id": call_id, "name": name, "input": {}})

    def arguments(self, text: str) -> Iterator[Event]:
        if self._block_type != "tool_use":
            raise CannotResumeError("the worker that resumed it sent text inside a tool call")
        yield self._delta({"type": "input_json_delta", "partial_json": text})

    def finish(self, reason: str, usage: Event, matched: object = None) -> Iterator[Event]:
        counts = {"output_tokens": usage["completion_tokens"]}
        delta: Event = {"stop_reason": _STOP_REASONS[reason]}
        if reason == "stop" and matched in self._reported_stops:
            delta = {"stop_reason": "stop_sequence", "stop_sequence": matched}
        yield from self._close_block()
        yield {"type": "message_delta", "delta": delta, "usage": counts}
        yield {"type": "message_stop"}

    def _close_block(self) -> Iterator[Event]:
        if self._block_type:
            yield {"type": "content_block_stop", "index": self._index}

    def _next_block(self, block: Event) -> Iterator[Event]:
        yield from self._close_block()
        self._index += 1
        self._block_type = block["type"]
        yield {"type": "content_block_start", "index": self._index, "content_block": block}

    def _delta(self, delta: Event) -> Event:
        return {"type": "content_block_delta", "index": self._index, "delta": delta}
