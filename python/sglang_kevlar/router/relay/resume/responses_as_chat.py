"""Translates a request of the Responses API into a chat request, and the chat's events back (see `via_chat`)."""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Mapping
from typing import Any

from sglang_kevlar.router.relay.resume.chat_history import CONTENT, REASONING
from sglang_kevlar.router.relay.resume.event_replay import Event
from sglang_kevlar.router.relay.resume.stream import CannotResumeError
from sglang_kevlar.router.relay.resume.via_chat import (
    MARK,
    ChatTranslator,
    DeliveredText,
    UntranslatableError,
    check_fields,
    text_content,
)
from sglang_kevlar.router.workers.server_info import ServerFacts

_SAME_FIELDS = (
    *("model", "temperature", "top_p", "top_k", "min_p", "stop", "chat_template_kwargs", "priority", "extra_key"),
    *("cache_salt", "frequency_penalty", "presence_penalty", "repetition_penalty"),
)
_TRANSLATED_FIELDS = ("input", "instructions", "max_output_tokens", "reasoning", "text")
#: Without tools, these fields do not change the output.
_OTHER_FIELDS = (
    *("stream", "store", "background", "metadata", "user", "request_id", "service_tier", "truncation"),
    *("tool_choice", "parallel_tool_calls", "max_tool_calls"),
)
_KNOWN_FIELDS = frozenset((*_SAME_FIELDS, *_TRANSLATED_FIELDS, *_OTHER_FIELDS))
#: This route's default, where a chat has 1. The model's generation config overrides both, but workers do not report it.
_DEFAULT_TEMPERATURE = 0.7
#: SGLang 0.5 generates this many tokens fewer than ``max_output_tokens``.
RESERVED_TOKENS_0_5 = 2
#: by the field of a chat's delta
ITEM_TYPES = {REASONING: "reasoning", CONTENT: "message"}


def chat_request(request: Mapping[str, Any], facts: ServerFacts) -> Event:
    """``request``: one that a worker has accepted. Raises UntranslatableError."""
    check_fields(request, "/v1/responses", facts, _KNOWN_FIELDS)
    if ((request.get("text") or {}).get("format") or {"type": "text"})["type"] != "text":
        raise UntranslatableError
    chat = {"temperature": _DEFAULT_TEMPERATURE}
    chat |= {name: request[name] for name in _SAME_FIELDS if request.get(name) is not None}
    items = [{"role": "user", "content": request["input"]}] if isinstance(request["input"], str) else request["input"]
    instructions = [{"role": "system", "content": request["instructions"]}] if request.get("instructions") else []
    fields: Event = {"messages": [*instructions, *map(_chat_message, items)]}
    if (limit := request.get("max_output_tokens")) is not None:
        fields["max_tokens"] = int(limit) - (RESERVED_TOKENS_0_5 if facts.is_before_1_0 else 0)
    if effort := (request.get("reasoning") or {}).get("effort"):
        fields["reasoning_effort"] = effort
    return chat | fields


def _chat_message(item: Event) -> Event:
    if item.get("type", "message") != "message" or "role" not in item:
        raise UntranslatableError
    content = item.get("content")
    if isinstance(content, list):
        if not all(isinstance(part, dict) and part.get("type") in ("input_text", "output_text") for part in content):
            raise UntranslatableError
        content = text_content([part.get("text", "") for part in content])
    return {"role": "system" if item["role"] == "developer" else item["role"], "content": content}


class ResponseEvents(ChatTranslator):
    """Its events have no ``sequence_number`` yet."""

    def __init__(self, response: Event, items: list[Event], text: DeliveredText, has_summary: bool) -> None:
        """``response``: of ``response.created``. ``items``: the delivered items, of which the last is open.
        ``has_summary``: whether the reasoning is streamed as its own summary."""
        self._response = response
        self._items = items
        self._kind = text.open_kind
        self._pieces = list(text.pieces[text.open_kind])
        self._has_summary = has_summary

    def text(self, kind: str, text: str) -> Iterator[Event]:
        if kind != self._kind:
            if kind == REASONING:
                raise CannotResumeError("the worker that resumed it sent reasoning after the content")
            yield from self._close_item()
            yield from self._open_message()
        self._pieces.append(text)
        yield self._text_event("delta", delta=text)

    def finish(self, reason: str, usage: Event) -> Iterator[Event]:
        yield from self._close_item()
        cached = (usage.get("prompt_tokens_details") or {}).get("cached_tokens") or 0
        reasoning = usage.get("reasoning_tokens") or (usage.get("completion_tokens_details") or {}).get(
            "reasoning_tokens"
        )
        counts = {
            "input_tokens": usage["prompt_tokens"],
            "input_tokens_details": {"cached_tokens": cached, "cache_write_tokens": 0},
            "output_tokens": usage["completion_tokens"],
            "output_tokens_details": {"reasoning_tokens": reasoning or 0},
            "total_tokens": usage["total_tokens"],
        }
        response = self._response | {"output": self._items, "status": "completed", "usage": counts}
        if reason == "length":
            response |= {"status": "incomplete", "incomplete_details": {"reason": "max_output_tokens"}}
        if response.get("text") is None and self._items[0]["type"] == "message":
            response["text"] = {"format": {"type": "text"}}
        yield {"type": f"response.{response['status']}", "response": response} | MARK

    def _open_message(self) -> Iterator[Event]:
        item = {"id": f"msg_{uuid.uuid4().hex}", "type": "message", "role": "assistant", "content": []}
        self._items.append(item | {"status": "in_progress", "phase": "final_answer"})
        self._kind, self._pieces = CONTENT, []
        yield self._item_event("added")
        yield self._part_event("content_part.added", part=_output_text(""))

    def _close_item(self) -> Iterator[Event]:
        text = "".join(self._pieces)
        part = _output_text(text) if self._kind == CONTENT else {"type": "reasoning_text", "text": text}
        item = self._items[-1] | {"content": [part], "status": "completed"}
        yield self._text_event("done", text=text)
        if self._is_summary:
            item["summary"] = [{"type": "summary_text", "text": text}]
            yield self._part_event("reasoning_summary_part.done", part=item["summary"][0])
        else:
            yield self._part_event("content_part.done", part=part)
        self._items[-1] = item
        yield self._item_event("done")

    @property
    def _is_summary(self) -> bool:
        return self._has_summary and self._kind == REASONING

    def _text_event(self, step: str, **fields: Any) -> Event:
        if self._kind == CONTENT:
            return self._part_event(f"output_text.{step}", logprobs=[], **fields)
        return self._part_event(
            f"{'reasoning_summary_text' if self._is_summary else 'reasoning_text'}.{step}", **fields
        )

    def _part_event(self, name: str, **fields: Any) -> Event:
        place = {"output_index": len(self._items) - 1, "item_id": self._items[-1]["id"]}
        return (
            {"type": f"response.{name}", "summary_index" if self._is_summary else "content_index": 0} | place | fields
        )

    def _item_event(self, step: str) -> Event:
        return {"type": f"response.output_item.{step}", "output_index": len(self._items) - 1, "item": self._items[-1]}


def _output_text(text: str) -> Event:
    return {"type": "output_text", "text": text, "annotations": [], "logprobs": None}
