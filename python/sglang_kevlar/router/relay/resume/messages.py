"""Resumes streams of Anthropic's Messages API (``/v1/messages``): text as a chat, anything else by a replay."""

from __future__ import annotations

import re

from sglang_kevlar.router.relay.resume import messages_as_chat, via_chat
from sglang_kevlar.router.relay.resume.event_replay import Delivered, Event, TypedEventStream
from sglang_kevlar.router.relay.resume.stream import Client, Worker

#: the field that holds the text, by the type of a delta
_TEXT_FIELDS = {"text_delta": "text", "thinking_delta": "thinking", "input_json_delta": "partial_json"}
_CHAT_FIELDS = {block_type: kind for kind, block_type in messages_as_chat.BLOCK_TYPES.items()}


class DeliveredMessage(Delivered):
    def __init__(self) -> None:
        super().__init__()
        #: of ``message_start``; empty before that event
        self.message: Event = {}
        #: whether ``message_delta`` was delivered, after which only ``message_stop`` is missing
        self.has_stop_reason = False
        self.text = via_chat.DeliveredText()

    @property
    def prompt_tokens(self) -> int:
        usage = self.message.get("usage") or {}
        return sum(usage.get(name) or 0 for name in ("input_tokens", "cache_read_input_tokens"))

    def add(self, event: Event) -> None:
        if event["type"] == "message_start":
            self.message = event["message"]
        elif event["type"] == "message_delta":
            self.has_stop_reason = True
        elif event["type"] != "ping":
            shape, text = _shape_and_text(event)
            self._filter.add_delivered(shape, text)
            if text is not None:
                self.text.add(text)
            elif event["type"] == "content_block_start":
                self.text.open(_CHAT_FIELDS.get(event["content_block"]["type"]))
            else:
                self.text.close()

    def new_part(self, event: Event) -> Event | None:
        if event["type"] == "ping":
            return event
        if event["type"] == "message_start":
            return None if self.message else event
        if event["type"] == "error":
            self._check_error_is_new()
        shape, text = _shape_and_text(event)
        if text is None:
            return event if self._filter.is_new(shape) else None
        new = self._filter.new_text(shape, text)
        return event | {"delta": event["delta"] | {_TEXT_FIELDS[event["delta"]["type"]]: new}} if new else None


def _shape_and_text(event: Event) -> tuple[Event, str | None]:
    if event["type"] == "content_block_start":  # Each attempt gives a tool call another id.
        return event | {"content_block": event["content_block"] | {"id": None}}, None
    if event["type"] == "content_block_delta" and (field := _TEXT_FIELDS.get(event["delta"]["type"])):
        return event | {"delta": event["delta"] | {field: None}}, event["delta"][field]
    return event, None


class MessagesStream(TypedEventStream):
    output_event = re.compile(rb"event: (?:content_block_|message_delta\n)")
    last_event = re.compile(rb"(?m)^event: (?:message_stop|error)$")

    async def resume(self, worker: Worker, client: Client) -> None:
        delivered = DeliveredMessage()
        await self.read_transcript(delivered)
        if delivered.has_stop_reason:
            self.write(client, {"type": "message_stop"})
        elif delivered.text.can_continue and (chat := await self._equivalent_chat(worker, delivered)):
            text = delivered.text
            events = messages_as_chat.MessageEvents(len(text.pieces) - 1, messages_as_chat.BLOCK_TYPES[text.open_kind])
            await via_chat.continue_as_chat(self, worker, client, chat, text, events)
        else:
            await self.replay(worker, client, delivered)

    async def _equivalent_chat(self, worker: Worker, delivered: DeliveredMessage) -> Event | None:
        try:
            chat = messages_as_chat.chat_request(self.request, worker.facts)
        except via_chat.UntranslatableError:
            return None
        return chat if await via_chat.count_prompt_tokens(worker, chat, self) == delivered.prompt_tokens else None
