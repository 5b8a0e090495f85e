"""Resumes streams of Anthropic's Messages API (``/v1/messages``): as a chat, or else by a replay."""

from __future__ import annotations

import re
from collections.abc import Iterator
from http import HTTPStatus

from sglang_kevlar.router.relay.resume import chat_request, messages_as_chat, via_chat
from sglang_kevlar.router.relay.resume.event_replay import Delivered, Event
from sglang_kevlar.router.relay.resume.stream import Client, Worker, WorkerRefusedError
from sglang_kevlar.router.workers.server_info import ServerFacts

#: in each of SGLang's errors for a mode that the model does not have
_THINKING_REFUSAL = "Anthropic thinking"
_COUNT_PATH = "/v1/messages/count_tokens"
_MIN_BUDGET_TOKENS = 1024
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
        self.output = via_chat.DeliveredOutput()
        #: the index of the last block, and its type; empty once that block has ended
        self.index, self.open_type = -1, ""
        #: the ids of the calls that the worker has run itself, by the index of the block that has their result
        self._server_calls: dict[int, str] = {}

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
                self.output.add(text)
            elif event["type"] == "content_block_start":
                self._open(event["index"], event["content_block"])
            else:
                self.output.is_known &= event["type"] == "content_block_stop"
                self.open_type = ""

    def _open(self, index: int, block: Event) -> None:
        self.index, self.open_type = index, block["type"]
        if block["type"] == "server_tool_use":
            self._server_calls[index + 1] = block["id"]
        if block["type"] == "tool_use":
            self.output.open_call(block["id"], block["name"])
        else:
            self.output.open(_CHAT_FIELDS.get(block["type"]))

    def new_part(self, event: Event) -> Event | None:
        if event["type"] == "ping":
            return event
        if event["type"] == "message_start":
            return None if self.message else event
        if event["type"] == "error":
            self._check_error_is_new()
        if "tool_use_id" in event.get("content_block", ()) and (call_id := self._server_calls.get(event["index"])):
            event = event | {"content_block": event["content_block"] | {"tool_use_id": call_id}}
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


def _assistant_turns(chat: Event) -> list[Event]:
    return [message for message in chat["messages"] if message["role"] == "assistant"]


class MessagesStream(via_chat.ChatLikeStream):
    has_early_headers = True
    output_event = re.compile(rb"event: (?:content_block_|message_delta\n)")
    last_event = re.compile(rb"(?m)^event: (?:message_stop|error)$")
    call_start = rb'"content_block": ?\{"type": ?"tool_use"'
    text_start = rb'"content_block": ?\{"type": ?"text"'

    def has_output_format(self) -> bool:
        config = self.request.get("output_config")
        return isinstance(config, dict) and bool(config.get("format"))

    def chat_requests(self, facts: ServerFacts) -> Iterator[Event]:
        return messages_as_chat.chat_requests(self.request, facts, self.settings)

    async def resume(self, worker: Worker, client: Client) -> None:
        self.discard_held()
        delivered = DeliveredMessage()
        await self.read_transcript(delivered)
        if delivered.has_stop_reason:
            self.write(client, {"type": "message_stop"})
        elif delivered.output.can_continue and (chat := await self._equivalent_chat(worker, delivered)):
            reported_stops = () if worker.facts.is_before_1_0_2 else chat.get("stop", ())
            events = messages_as_chat.MessageEvents(delivered.index, delivered.open_type, reported_stops)
            await self.continue_as_chat(worker, client, chat, delivered.output, events)
        else:
            await self.replay(worker, client, delivered)

    async def _equivalent_chat(self, worker: Worker, delivered: DeliveredMessage) -> Event | None:
        chats = await self.chats_by_prompt(worker, self.chat_requests(worker.facts))
        # SGLang ignores ``thinking`` if the model cannot turn it on and off, although the template may have an option.
        ignoring: via_chat.ChatsByPrompt = {}
        if self.request.get("thinking"):
            request = self.request | {"thinking": None}
            candidates = messages_as_chat.chat_requests(request, worker.facts, self.settings)
            ignoring = await self.chats_by_prompt(worker, candidates)
        if not (both := ignoring | chats):
            return None
        length: int | None = delivered.prompt_tokens
        try:
            if not via_chat.with_length(both, length):  # for some models, the usage leaves out a part of the prompt
                length = (await worker.ask(_COUNT_PATH, self.request)).get("input_tokens")
            if len(matching := via_chat.with_length(both, length)) > 1 and ignoring:
                matching = via_chat.with_length(chats if await self._obeys_thinking(worker) else ignoring, length)
        except WorkerRefusedError:
            return None
        if self.settings.output_format is not None:
            # The probe has seen where the template takes earlier thinking, and that placement comes first.
            matching = [chat for chat in matching if _assistant_turns(chat) == _assistant_turns(matching[0])]
        return matching[0] if len(matching) == 1 else None

    async def _obeys_thinking(self, worker: Worker) -> bool:
        """A worker that ignores ``thinking`` accepts only the model's own mode. Raises WorkerRefusedError."""
        is_disabled = self.request["thinking"]["type"] == "disabled"
        other_mode = {"type": "enabled", "budget_tokens": _MIN_BUDGET_TOKENS} if is_disabled else {"type": "disabled"}
        body = {"model": self.request["model"], "messages": chat_request.GREETING, "thinking": other_mode}
        try:
            await worker.ask(_COUNT_PATH, body)
        except WorkerRefusedError as error:
            if error.status != HTTPStatus.BAD_REQUEST:
                raise
            # Any other refusal is the chat template's, which has then been given the option.
            return _THINKING_REFUSAL not in str(error)
        return True
