"""Reads the items that the client of a Responses stream has, and writes the rest of a chat as further items."""

from __future__ import annotations

import json
import uuid
from collections.abc import Iterator, Mapping
from typing import Any

from sglang_kevlar.router.relay.resume.chat_history import CONTENT, REASONING
from sglang_kevlar.router.relay.resume.event_replay import Event
from sglang_kevlar.router.relay.resume.partial_json import JsonPrefix, open_string
from sglang_kevlar.router.relay.resume.responses_as_chat import CUSTOM_INPUT, pack_reasoning
from sglang_kevlar.router.relay.resume.stream import CannotResumeError
from sglang_kevlar.router.relay.resume.usage import reasoning_count
from sglang_kevlar.router.relay.resume.via_chat import ChatTranslator, DeliveredOutput

_CHAT_FIELDS = {"reasoning": REASONING, "message": CONTENT}
_FUNCTION, _CUSTOM = "function_call", "custom_tool_call"
_CUSTOM_START = f'{{"{CUSTOM_INPUT}": "'


class DeliveredItems(DeliveredOutput):
    def __init__(self) -> None:
        super().__init__()
        #: of the last item: its type, the texts of its deltas, and the types of its other events
        self.item_type = ""
        self.deltas: list[str] = []
        self.event_types: set[str] = set()

    def add_event(self, event: Event, text: str | None) -> None:
        """``text``: of a delta."""
        if event["type"] == "response.output_item.added":
            self._open_item(event["item"])
        if text is None:
            self.event_types.add(event["type"])
        if self.item_type != _CUSTOM:
            if text is not None:
                self.add(text)
        elif text is not None or event["type"] == "response.custom_tool_call_input.done":
            # The model has written the input as a JSON string.
            start = "" if self.deltas else _CUSTOM_START
            self.add(start + ('"}' if text is None else json.dumps(text, ensure_ascii=False)[1:-1]))
        if text is not None:
            self.deltas.append(text)

    def _open_item(self, item: Event) -> None:
        self.item_type, self.deltas, self.event_types = item["type"], [], set()
        if item["type"] in (_FUNCTION, _CUSTOM) and not item.get("namespace"):
            self.open_call(item["call_id"], item["name"])
        else:
            self.open(_CHAT_FIELDS.get(item["type"]))


class ResponseEvents(ChatTranslator):
    """Its events have no ``sequence_number`` yet."""

    def __init__(self, request: Mapping[str, Any], response: Event, items: list[Event], last: DeliveredItems) -> None:
        """``response``: of ``response.created``. ``items``: as the client has them."""
        self._response, self._items = response, items
        self._has_summary = (request.get("reasoning") or {}).get("summary") is not None
        self._packs_reasoning = "reasoning.encrypted_content" in (request.get("include") or ())
        self._custom_tools = {tool.get("name") for tool in request.get("tools") or () if tool["type"] == "custom"}
        #: of the last item: the texts of its deltas, and the types of the other events that the client has
        self._deltas, self._sent = list(last.deltas), set(last.event_types)
        #: the JSON of a custom call so far
        self._custom_json = _CUSTOM_START + json.dumps("".join(last.deltas))[1:-1] if last.deltas else ""

    def text(self, kind: str, text: str) -> Iterator[Event]:
        if self._type in (_FUNCTION, _CUSTOM) and text.isspace():  # the call may continue
            return
        if _CHAT_FIELDS.get(self._type) != kind or self._is_closing:
            yield from self._next_item(_new_reasoning() if kind == REASONING else _new_message())
        yield from self._delta(text)

    def open_call(self, call_id: str, name: str) -> Iterator[Event]:
        call = {"call_id": call_id, "name": name}
        if name in self._custom_tools:
            return self._next_item({"id": f"ctc_{uuid.uuid4().hex[:8]}", "type": _CUSTOM, "input": "", **call})
        item = {"id": f"fc_{uuid.uuid4().hex[:8]}", "type": _FUNCTION, "arguments": "", "status": "in_progress"}
        return self._next_item(item | call)

    def arguments(self, text: str) -> Iterator[Event]:
        if self._type not in (_FUNCTION, _CUSTOM) or self._is_closing:
            raise CannotResumeError("the worker that resumed it continued a tool call that had ended")
        if self._type == _CUSTOM:
            self._custom_json += text
            text = _first_string(self._custom_json)[sum(map(len, self._deltas)) :]
        if text:
            yield from self._delta(text)

    def finish(self, reason: str, usage: Event, matched: object = None) -> Iterator[Event]:
        yield from self._close_item()
        cached = (usage.get("prompt_tokens_details") or {}).get("cached_tokens") or 0
        counts = {
            "input_tokens": usage["prompt_tokens"],
            "input_tokens_details": {"cached_tokens": cached, "cache_write_tokens": 0},
            "output_tokens": usage["completion_tokens"],
            "output_tokens_details": {"reasoning_tokens": reasoning_count(usage)},
            "total_tokens": usage["total_tokens"],
        }
        last_call = max((at for at, item in enumerate(self._items) if "call_id" in item), default=0)
        output = [
            item | {"phase": "commentary"} if at < last_call and "phase" in item else item
            for at, item in enumerate(self._items)
        ]
        response = self._response | {"output": output, "status": "completed", "usage": counts}
        if reason == "length":
            response |= {"status": "incomplete", "incomplete_details": {"reason": "max_output_tokens"}}
        if response.get("text") is None and all(item["type"] == "message" for item in output):
            response["text"] = {"format": {"type": "text"}}
        yield {"type": f"response.{response['status']}", "response": response}

    @property
    def _type(self) -> str:
        return str(self._items[-1]["type"])

    @property
    def _is_closing(self) -> bool:
        return any(name.endswith(".done") for name in self._sent)

    @property
    def _is_summary(self) -> bool:
        return self._has_summary and self._type == "reasoning"

    def _next_item(self, item: Event) -> Iterator[Event]:
        yield from self._close_item()
        self._items.append(item)
        self._deltas, self._sent, self._custom_json = [], set(), ""
        yield from self._once(self._item_event("added"))

    def _delta(self, text: str) -> Iterator[Event]:
        yield from self._part_event("added", "")
        self._deltas.append(text)
        yield self._text_event("delta", delta=text)

    def _close_item(self) -> Iterator[Event]:
        text, item = "".join(self._deltas), self._items[-1]
        if self._type == _FUNCTION:
            status = "completed" if JsonPrefix.of(text).is_complete else "incomplete"
            done, fields = {"arguments": text, "name": item["name"]}, {"arguments": text, "status": status}
        elif self._type == _CUSTOM:
            done = fields = {"input": text}
        else:
            done, fields = {"text": text}, self._fields_of_text(text)
        yield from self._part_event("added", "")
        yield from self._once(self._text_event("done", **done))
        yield from self._part_event("done", text)
        if "response.output_item.done" not in self._sent:
            self._items[-1] = item | fields
            yield from self._once(self._item_event("done"))

    def _fields_of_text(self, text: str) -> Event:
        if self._type == "message":
            return {"content": [self._part(text)], "status": "completed"}
        return {
            "content": [{"type": "reasoning_text", "text": text}],
            "summary": [self._part(text)] if self._is_summary else [],
            "encrypted_content": pack_reasoning(text) if self._packs_reasoning else None,
            "status": "completed",
        }

    def _part(self, text: str) -> Event:
        if self._type == "message":
            return {"type": "output_text", "text": text, "annotations": [], "logprobs": None}
        return {"type": "summary_text" if self._is_summary else "reasoning_text", "text": text}

    def _once(self, event: Event) -> Iterator[Event]:
        """The stream may have been cut among the events that open or close an item."""
        if event["type"] not in self._sent:
            self._sent.add(event["type"])
            yield event

    def _part_event(self, step: str, text: str) -> Iterator[Event]:
        if self._type in _CHAT_FIELDS:
            name = "reasoning_summary_part" if self._is_summary else "content_part"
            yield from self._once(self._event(f"{name}.{step}", part=self._part(text)))

    def _text_event(self, step: str, **fields: Any) -> Event:
        if self._type == "message":
            return self._event(f"output_text.{step}", logprobs=[], **fields)
        reasoning = "reasoning_summary_text" if self._is_summary else "reasoning_text"
        name = {_FUNCTION: "function_call_arguments", _CUSTOM: "custom_tool_call_input"}.get(self._type, reasoning)
        return self._event(f"{name}.{step}", **fields)

    def _event(self, name: str, /, **fields: Any) -> Event:
        place = {"output_index": len(self._items) - 1, "item_id": self._items[-1]["id"]}
        if self._type in _CHAT_FIELDS:
            place["summary_index" if self._is_summary else "content_index"] = 0
        return {"type": f"response.{name}"} | place | fields

    def _item_event(self, step: str) -> Event:
        return {"type": f"response.output_item.{step}", "output_index": len(self._items) - 1, "item": self._items[-1]}


def _new_reasoning() -> Event:
    return {"id": f"rs_{uuid.uuid4().hex}", "type": "reasoning", "summary": [], "content": [], "status": "in_progress"}


def _new_message() -> Event:
    item = {"id": f"msg_{uuid.uuid4().hex}", "type": "message", "role": "assistant", "content": []}
    return item | {"status": "in_progress", "phase": "final_answer"}


def _first_string(arguments: str) -> str:
    """The value so far of the first member of a JSON object."""
    prefix = JsonPrefix.of(arguments)
    lexemes = (*prefix.lexemes, prefix.tail)
    return open_string(lexemes[3]) if len(lexemes) > 3 and lexemes[3].startswith('"') else ""
