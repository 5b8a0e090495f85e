"""Assembles the events of any API into what a client would show."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Any

from sglang_kevlar.router.relay.resume import sse
from sglang_kevlar.router.relay.resume.ollama import OllamaStream
from sglang_kevlar.router.shared.errors import CannotResumeError
from sglang_kevlar.verify.workers.cases import CHAT, COMPLETIONS, GENERATE, MESSAGES, OLLAMA_APIS, RESPONSES, Part

Event = dict[str, Any]


@dataclass
class ToolCall:
    name: str
    arguments: str = ""

    def parsed(self) -> dict[str, Any] | None:
        """None unless the arguments are a complete JSON object."""
        try:
            value = json.loads(self.arguments)
        except ValueError:
            return None
        return value if isinstance(value, dict) else None


@dataclass
class Output:
    api: str
    #: whether each event of ``/generate`` repeats all earlier text
    is_cumulative: bool = True
    reasoning: str = ""
    text: str = ""
    calls: list[ToolCall] = field(default_factory=list)
    #: A valid stream has one finish reason, and at most one id.
    finish_reasons: list[str] = field(default_factory=list)
    ids: set[str] = field(default_factory=set)
    #: the first error; empty if there was none
    error: str = ""

    def of(self, part: Part) -> str:
        if part is Part.TOOL_CALL:
            return "".join(call.name + call.arguments for call in self.calls)
        return self.reasoning if part is Part.REASONING else self.text

    @property
    def reached_token_limit(self) -> bool:
        return bool({"length", "max_tokens", "incomplete"} & {*self.finish_reasons})

    def fail(self, error: Any) -> None:
        self.error = self.error or str(error.get("message", error) if isinstance(error, dict) else error)

    def add(self, events: bytes) -> None:
        """Take whole events."""
        readers = {CHAT: self._choices, COMPLETIONS: self._choices, GENERATE: self._generate}
        read = (readers | {MESSAGES: self._messages, RESPONSES: self._responses}).get(self.api, self._ollama)
        try:
            for event in filter(None, OllamaStream.decode(events) if self.api in OLLAMA_APIS else sse.decode(events)):
                if event.get("error") or event.get("type") == "error":
                    self.fail(event.get("error") or event)
                else:
                    read(event)
        except (CannotResumeError, LookupError, TypeError, AttributeError):
            self.fail(f"an event is not in the format of {self.api}: {events[:100]!r}")

    def _finish(self, reason: str | None) -> None:
        if reason == "abort":
            self.fail("the request was aborted")
        elif reason:
            self.finish_reasons.append(reason)

    def _add_call(self, name: str | None, arguments: str | None = None) -> None:
        if name:
            self.calls.append(ToolCall(name))
        if arguments:
            self.calls[-1].arguments += arguments

    def _choices(self, event: Event) -> None:
        for choice in event["choices"]:
            self.ids.add(event["id"])
            delta = choice.get("delta") or {}
            self.reasoning += delta.get("reasoning_content") or ""
            self.text += delta.get("content") or choice.get("text") or ""
            for call in delta.get("tool_calls") or ():
                self._add_call(call["function"].get("name"), call["function"].get("arguments"))
            self._finish(choice.get("finish_reason"))

    def _generate(self, event: Event) -> None:
        reason = event["meta_info"].get("finish_reason") or {}
        if reason.get("type") == "abort":
            return self.fail(reason)
        self.ids.add(event["meta_info"]["id"])
        self.text = ("" if self.is_cumulative else self.text) + event["text"]
        self._finish(reason.get("type"))

    def _messages(self, event: Event) -> None:
        if event["type"] == "message_start":
            self.ids.add(event["message"]["id"])
        fields = event.get("delta") or event.get("content_block") or {}
        self.reasoning += fields.get("thinking") or ""
        self.text += fields.get("text") or ""
        self._add_call(fields.get("name"), fields.get("partial_json"))
        self._finish(fields.get("stop_reason"))

    def _responses(self, event: Event) -> None:
        if "response" in event:
            self.ids.add(event["response"]["id"])
        match event["type"].removeprefix("response."):
            case "reasoning_text.delta" | "reasoning_summary_text.delta":
                self.reasoning += event["delta"]
            case "output_text.delta":
                self.text += event["delta"]
            case "output_item.added":
                self._add_call(event["item"].get("name"))
            case "function_call_arguments.delta":
                self._add_call(None, event["delta"])
            case "completed" | "incomplete":
                self._finish(event["response"]["status"])
            case "failed":
                self.fail(event["response"].get("error") or "the response failed")

    def _ollama(self, event: Event) -> None:
        self.text += event["message"]["content"] if "message" in event else event["response"]
        if event["done"]:
            self._finish(event.get("done_reason") or "stop")
