"""Resumes streams of OpenAI's Responses API (``/v1/responses``): as a chat, or else by a replay.

A worker stores a response under its id, for ``previous_response_id`` and ``GET /v1/responses/{id}``. What another
worker generates has other item ids and call ids than the client has received, and may differ from it. So a response
that had output before the crash is not stored, and its last event says ``"store": false``.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator, Mapping
from typing import Any

from sglang_kevlar.router.relay.resume import responses_as_chat, via_chat
from sglang_kevlar.router.relay.resume.event_replay import Delivered, Event, TypedEventStream, known_format
from sglang_kevlar.router.relay.resume.replay import ReplayDivergedError
from sglang_kevlar.router.relay.resume.response_events import DeliveredItems, ResponseEvents
from sglang_kevlar.router.relay.resume.stream import Client, ResumeSettings, Worker, WorkerRefusedError
from sglang_kevlar.router.workers.server_info import ServerFacts

_START_EVENTS = ("response.created", "response.in_progress")
_ERROR_EVENTS = ("response.failed", "error")
_ITEM_IDS = ("id", "call_id")
_NOT_STORED = {"store": False, "background": False}


class DeliveredResponse(Delivered):
    def __init__(self) -> None:
        super().__init__()
        #: of ``response.created``; empty before that event
        self.response: Event = {}
        #: the output items by index, each as its latest ``response.output_item`` event had it
        self.items: dict[int, Event] = {}
        self.output = DeliveredItems()
        self.next_sequence_number = 0
        self._start_events: set[str] = set()

    def add(self, event: Event) -> None:
        self.next_sequence_number = event["sequence_number"] + 1
        if event["type"] in _START_EVENTS:
            self._start_events.add(event["type"])
            self.response = event["response"]
            return
        if "item" in event:
            self.items[event["output_index"]] = event["item"]
        shape, text = _shape_and_text(event)
        self._filter.add_delivered(shape, text)
        self.output.add_event(event, text)

    def replay_request(self, request: Mapping[str, Any], facts: ServerFacts) -> Mapping[str, Any]:
        if not self.response or not _stores_responses(facts):
            return request
        if self.items:
            return {**request, **_NOT_STORED}
        return {**request, "request_id": self.response["id"]}

    def new_part(self, event: Event) -> Event | None:
        if event["type"] in self._start_events:
            return None
        if event["type"] in _ERROR_EVENTS:
            self._check_error_is_new()
        event = self._with_delivered_ids(event)
        shape, text = _shape_and_text(event)
        if text is None:
            return event if self._filter.is_new(shape) else None
        new = self._filter.new_text(shape, text)
        return event | {"delta": new} if new else None

    def _with_delivered_ids(self, event: Event) -> Event:
        if "response" in event and self.response:
            output = [self._delivered_item(*each) for each in enumerate(event["response"]["output"])]
            identity = {name: self.response[name] for name in ("id", "created_at")}
            return event | {"response": event["response"] | identity | {"output": output}}
        if (index := event.get("output_index")) not in self.items:
            return event
        if "item" in event:
            return event | {"item": self._delivered_item(index, event["item"])}
        return event | {"item_id": self.items[index]["id"]} if "item_id" in event else event

    def _delivered_item(self, index: int, item: Event) -> Event:
        """``item`` with the ids under which the client knows it."""
        known = self.items.get(index, item)
        if known["type"] != item["type"]:
            raise ReplayDivergedError
        return item | {name: known[name] for name in _ITEM_IDS if name in known}


def _stores_responses(facts: ServerFacts) -> bool:
    """Releases without the flag store every response."""
    return bool(facts.info.get("enable_response_store", True))


def _shape_and_text(event: Event) -> tuple[Event, str | None]:
    shape = event | {"sequence_number": None}
    if event["type"].endswith(".delta") and isinstance(event.get("delta"), str):
        return shape | {"delta": None}, event["delta"]
    return shape, None


class ResponsesStream(via_chat.ChatLikeStream):
    output_event = re.compile(rb"(?m)^event: (?!response\.(?:created|in_progress)$)")
    last_event = re.compile(rb"(?m)^event: (?:response\.(?:completed|incomplete|failed|cancelled)|error)$")
    call_start = rb'"type": ?"(?:function_call|custom_tool_call)"'
    text_start = rb'"type": ?"message"'

    #: set by each `resume`
    _sequence_numbers: Iterator[int]

    @staticmethod
    def is_reliable(request: Mapping[str, Any], facts: ServerFacts, settings: ResumeSettings) -> bool:
        # The previous response is lost with the worker that has stored it.
        return request.get("previous_response_id") is None and TypedEventStream.is_reliable(request, facts, settings)

    def has_output_format(self) -> bool:
        return responses_as_chat.output_format(self.request) is not None

    def chat_requests(self, facts: ServerFacts) -> Iterator[Event]:
        return responses_as_chat.chat_requests(self.request, facts)

    async def resume(self, worker: Worker, client: Client) -> None:
        self.discard_held()
        delivered = DeliveredResponse()
        await self.read_transcript(delivered)
        self._sequence_numbers = itertools.count(delivered.next_sequence_number)
        if delivered.output.can_continue and (chat := await self._equivalent_chat(worker)):
            response = delivered.response | ({"store": False} if _stores_responses(worker.facts) else {})
            events = ResponseEvents(self.request, response, list(delivered.items.values()), delivered.output)
            await self.continue_as_chat(worker, client, chat, delivered.output, events)
        else:
            await self.replay(worker, client, delivered)

    def write(self, client: Client, event: Event) -> None:
        super().write(client, event | {"sequence_number": next(self._sequence_numbers)})

    async def _equivalent_chat(self, worker: Worker) -> Event | None:
        chats = await self.chats_by_prompt(worker, self.chat_requests(worker.facts))
        matching = via_chat.with_length(chats, await self._count_prompt_tokens(worker)) if chats else []
        return matching[0] if len(matching) == 1 else None

    async def _count_prompt_tokens(self, worker: Worker) -> int | None:
        """Only a last event has the usage, so this asks for a short response. The resume reuses its cached prefix."""
        request = self.request | _NOT_STORED | {"max_output_tokens": responses_as_chat.RESERVED_TOKENS_0_5 + 1}
        request.pop("request_id", None)
        events: list[Event] = []
        try:
            await worker.stream(self.path, request, lambda received: events.extend(self.decode(received)))
        except WorkerRefusedError:
            return None
        with known_format():
            return (events[-1]["response"].get("usage") or {}).get("input_tokens")
