"""Resumes streams of Ollama's API (``/api/chat``, ``/api/generate``), whose events are lines of JSON.

SGLang's Python server omits the text of the last step from these streams, and a step may have any number of tokens. So
a replay on the same route can end before it has caught up. Where possible, the rest comes from ``/generate`` instead.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Any, Literal

import msgspec

from sglang_kevlar.router.relay.resume import chat_prompt, sampling, sse, worker_text
from sglang_kevlar.router.relay.resume.event_replay import Delivered, Event, TypedEventStream, known_format
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, Client, Worker, WorkerRefusedError
from sglang_kevlar.router.shared.carry_over import History, all_reasons, carry_over
from sglang_kevlar.router.workers.server_info import ServerFacts

_LINES = msgspec.json.Decoder(Event)
#: The request fields of the known releases. SGLang ignores many of them.
_KNOWN_FIELDS = frozenset(
    [
        "model",
        "messages",
        "prompt",
        "suffix",
        "system",
        "template",
        "context",
        "stream",
        "raw",
        "format",
        "options",
        "keep_alive",
        "images",
        "think",
    ]
)
#: the options that SGLang passes on as sampling parameters of the same name
_SAMPLING_OPTIONS = ("temperature", "top_p", "top_k", "stop", "presence_penalty", "frequency_penalty")
_DEFAULT_NUM_PREDICT = 2048


class DeliveredLines(Delivered):
    def __init__(self) -> None:
        super().__init__()
        self.pieces: list[str] = []
        self.last: Event = {}

    def add(self, event: Event) -> None:
        self.last = event
        self.pieces.append(_text(event))
        self._filter.add_delivered(_shape(event), _text(event))

    def new_part(self, event: Event) -> Event | None:
        if "error" in event:
            self._check_error_is_new()
            return event
        new = self._filter.new_text(_shape(event), _text(event))
        return _with_text(event, new) if new or event["done"] else None

    def next_event(self, text: str, **fields: Any) -> Event:
        now = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        return _with_text(self.last, text) | {"created_at": now, **fields}


def _text(event: Event) -> str:
    return event["message"]["content"] if "message" in event else event["response"]


def _with_text(event: Event, text: str) -> Event:
    return event | ({"message": event["message"] | {"content": text}} if "message" in event else {"response": text})


def _shape(event: Event) -> Event:
    return _with_text(event, "") | {"created_at": None, "model": None}


def _sampling_params(request: Mapping[str, Any], facts: ServerFacts) -> dict[str, Any]:
    options = request.get("options") or {}
    params = {name: options[name] for name in _SAMPLING_OPTIONS if name in options}
    return facts.preferred_params | params | {"max_new_tokens": options.get("num_predict", _DEFAULT_NUM_PREDICT)}


class OllamaStream(TypedEventStream):
    has_early_headers = True
    event_end = b"\n"
    output_event = re.compile(rb"\n")
    last_event = re.compile(rb'(?m)"done": ?true|^\{"error"')

    @staticmethod
    def decode(events: bytes) -> Iterator[Event]:
        try:
            return iter(_LINES.decode_lines(events))
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise CannotResumeError("a worker sent an event that is not a JSON object") from error

    @staticmethod
    def encode(event: Event) -> bytes:
        return msgspec.json.encode(event) + b"\n"

    def why_unprotected(self, facts: ServerFacts) -> Literal["field", "replay"] | None:
        options = self.request.get("options")  # it is not validated
        # A stream that is cut at the beginning of a stop string is replayed.
        has_stops = isinstance(options, dict) and options.get("stop")
        continues = self._may_use_generate(facts) and not has_stops and not self.settings.exact_only
        return None if continues else super().why_unprotected(facts)

    def _may_use_generate(self, facts: ServerFacts) -> bool:
        fields = facts.fields.get(self.path)
        # With incremental output, the route cuts each piece of text by the length of the previous piece.
        return bool(fields and facts.repeats and fields & self.request.keys() <= _KNOWN_FIELDS)

    async def resume(self, worker: Worker, client: Client) -> None:
        delivered = DeliveredLines()
        await self.read_transcript(delivered)
        if (prompt := await self._prompt_ids(worker)) is None:
            await self.replay(worker, client, delivered)
            return
        params, text = _sampling_params(self.request, worker.facts), "".join(delivered.pieces)
        continues = False
        # A worker would miss a stop string that begins in its prompt.
        if text and not self.settings.exact_only and not sampling.Stops(params).partial_length(text):
            tokens = await worker_text.tokens_by_piece(worker, list(filter(None, delivered.pieces)))
            rest = carry_over(params, History(prompt, tokens), worker.facts)
            prompt, params = prompt + tokens, rest.params
            client.mark_approximate(all_reasons(chat_prompt.WHY_APPROXIMATE, rest.why_approximate))
            continues = True
        body = {"input_ids": prompt, "sampling_params": params, "stream": True}
        await self._generate(worker, client, delivered, body, continues)

    async def _prompt_ids(self, worker: Worker) -> list[int] | None:
        """The prompt as this route makes it; None if ``/generate`` may not give the same response."""
        if not self._may_use_generate(worker.facts):
            return None
        if self.path == "/api/chat":
            messages = [{"role": each["role"], "content": each["content"]} for each in self.request["messages"]]
            source: dict[str, Any] = {"messages": messages}
        else:
            source = {"prompt": "\n\n".join(filter(None, (self.request.get("system"), self.request["prompt"])))}
        try:
            tokens: list[int] = (await worker.ask("/v1/tokenize", source))["tokens"]
            counted = await worker.ask(self.path, self.request | {"stream": False, "options": {"num_predict": 0}})
        except WorkerRefusedError:
            return None
        return tokens if counted.get("prompt_eval_count") == len(tokens) else None

    async def _generate(
        self, worker: Worker, client: Client, delivered: DeliveredLines, body: Mapping[str, Any], continues: bool
    ) -> None:
        """``continues``: the prompt in ``body`` ends with the delivered text. Otherwise this is a replay."""
        seen = 0

        def write(event: Event) -> None:
            if (new := event if continues else delivered.new_part(event)) is not None:
                self.write(client, new)

        def take(events: bytes) -> None:
            nonlocal seen
            with known_format():
                for event in filter(None, sse.decode(events)):
                    finish = {"type": "abort"} if "error" in event else event["meta_info"]["finish_reason"]
                    if finish and finish["type"] == "abort":
                        raise CannotResumeError("the worker that resumed it reported an error")
                    if text := event["text"][seen:]:
                        seen += len(text)
                        write(delivered.next_event(text))
                    if finish:
                        write(delivered.next_event("", done=True, done_reason="stop"))

        await worker.stream("/generate", body, take)
        self.check_is_complete()
