"""Resumes streams of OpenAI's Responses API (``/v1/responses``).

A worker stores a response under its id, for ``previous_response_id`` and ``GET /v1/responses/{id}``. What another
worker generates has other item ids and call ids than the client has received, and may differ from it. So a response
that had output before the crash is not stored, and its last event says ``"store": false``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from sglang_kevlar.router.external.server_info import ServerFacts
from sglang_kevlar.router.resume.event_replay import Delivered, Event, TypedEventStream
from sglang_kevlar.router.resume.replay import ReplayDivergedError
from sglang_kevlar.router.resume.stream import Client, ResumeSettings, Worker

_START_EVENTS = ("response.created", "response.in_progress")
_ERROR_EVENTS = ("response.failed", "error")
_ITEM_IDS = ("id", "call_id")


class DeliveredResponse(Delivered):
    def __init__(self) -> None:
        super().__init__()
        #: of ``response.created``; empty before that event
        self.response: Event = {}
        #: the output items by index, each as its latest ``response.output_item`` event had it
        self.items: dict[int, Event] = {}
        self._start_events: set[str] = set()
        self._next_sequence_number = 0

    def add(self, event: Event) -> None:
        self._next_sequence_number = event["sequence_number"] + 1
        if event["type"] in _START_EVENTS:
            self._start_events.add(event["type"])
            self.response = event["response"]
            return
        if "item" in event:
            self.items[event["output_index"]] = event["item"]
        self._filter.add_delivered(*_shape_and_text(event))

    def replay_request(self, request: Mapping[str, Any], facts: ServerFacts) -> Mapping[str, Any]:
        # Releases without this flag store every response.
        if not self.response or not facts.info.get("enable_response_store", True):
            return request
        if self.items:
            return {**request, "store": False, "background": False}
        return {**request, "request_id": self.response["id"]}

    def new_part(self, event: Event) -> Event | None:
        if event["type"] in self._start_events:
            return None
        if event["type"] in _ERROR_EVENTS:
            self._check_error_is_new()
        event = self._with_delivered_ids(event)
        shape, text = _shape_and_text(event)
        if text is None:
            return self.numbered(event) if self._filter.is_new(shape) else None
        new = self._filter.new_text(shape, text)
        return self.numbered(event | {"delta": new}) if new else None

    def numbered(self, event: Event) -> Event:
        """``event`` as the next one that the client gets."""
        self._next_sequence_number += 1
        return event | {"sequence_number": self._next_sequence_number - 1}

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


def _shape_and_text(event: Event) -> tuple[Event, str | None]:
    shape = event | {"sequence_number": None}
    if event["type"].endswith(".delta") and isinstance(event.get("delta"), str):
        return shape | {"delta": None}, event["delta"]
    return shape, None


class ResponsesStream(TypedEventStream):
    output_event = re.compile(rb"(?m)^event: (?!response\.(?:created|in_progress)$)")
    last_event = re.compile(rb"(?m)^event: (?:response\.(?:completed|incomplete|failed|cancelled)|error)$")

    @staticmethod
    def is_reliable(request: Mapping[str, Any], facts: ServerFacts, settings: ResumeSettings) -> bool:
        # The previous response is lost with the worker that has stored it.
        return request.get("previous_response_id") is None and TypedEventStream.is_reliable(request, facts, settings)

    async def resume(self, worker: Worker, client: Client) -> None:
        delivered = DeliveredResponse()
        await self.read_transcript(delivered)
        await self.replay(worker, client, delivered)
