"""Continues the text of a Messages or Responses stream as a chat completion.

These APIs take a final assistant message for the user's, so they cannot continue a text. But SGLang serves both as
chats. The router writes the equivalent chat request, and uses it only if its prompt has the same number of tokens.
"""

from __future__ import annotations

import asyncio
import contextlib
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from sglang_kevlar.router.relay.resume import sse
from sglang_kevlar.router.relay.resume.chat import ChatStream
from sglang_kevlar.router.relay.resume.chat_history import CONTENT, REASONING
from sglang_kevlar.router.relay.resume.chat_prompt import CHAT_PATH, tokenize_chat
from sglang_kevlar.router.relay.resume.event_replay import Event, TypedEventStream, known_format
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, Client, Worker, WorkerRefusedError
from sglang_kevlar.router.workers.server_info import ServerFacts

#: Other streams get their tokens between two blocks of this many events.
_BLOCK_EVENTS = 256
_WHY_APPROXIMATE = "it resumed from its text, as a chat completion"
MARK = {"kevlar": {"approximate": _WHY_APPROXIMATE}}


class UntranslatableError(Exception):
    """The request has something for which no equivalent in a chat request is known."""


def check_fields(request: Mapping[str, Any], path: str, facts: ServerFacts, known: Collection[str]) -> None:
    """Raises UntranslatableError unless each field that the worker reads is ``known`` or empty."""
    # A worker that hides its /openapi.json may read any field. The Rust server translates these APIs in its own way.
    read = facts.fields.get(path, request)
    if facts.info.get("frontend") == "rust" or any(request.get(name) for name in read if name not in known):
        raise UntranslatableError


def text_content(texts: list[str]) -> str | list[Event]:
    """The content of a chat message that consists of ``texts``."""
    return [{"type": "text", "text": text} for text in texts] if len(texts) > 1 else "".join(texts)


@dataclass
class DeliveredText:
    """The output so far, if it is reasoning, content, or reasoning and then content."""

    pieces: dict[str, list[str]] = field(default_factory=dict)
    #: `REASONING` or `CONTENT`: the block or item that has not ended; empty if there is none
    open_kind: str = ""
    is_only_text: bool = True

    @property
    def can_continue(self) -> bool:
        """Between two blocks it is unknown whether the response has ended."""
        return self.is_only_text and bool(self.pieces.get(self.open_kind))

    def open(self, kind: str | None) -> None:
        """``kind``: None for a block or item that is no text."""
        self.is_only_text &= kind is not None and kind not in self.pieces and CONTENT not in self.pieces
        self.open_kind = kind or ""
        self.pieces[self.open_kind] = []

    def add(self, text: str) -> None:
        if self.open_kind:
            self.pieces[self.open_kind].append(text)
        else:
            self.is_only_text = False

    def close(self) -> None:
        self.open_kind = ""

    def chat_events(self) -> Iterator[bytes]:
        """The events with which a chat would have delivered this text, in blocks."""
        for kind, pieces in self.pieces.items():
            for start in range(0, len(pieces), _BLOCK_EVENTS):
                deltas = ({kind: text} for text in pieces[start : start + _BLOCK_EVENTS])
                yield b"".join(sse.encode({"choices": [{"index": 0, "delta": delta}]}) for delta in deltas)


class ChatTranslator(ABC):
    """Turns the rest of a chat into the events of another API."""

    @abstractmethod
    def text(self, kind: str, text: str) -> Iterator[Event]:
        """``kind``: `REASONING` or `CONTENT`."""

    def tool_call(self, call: Event) -> Iterator[Event]:
        raise CannotResumeError("the worker that resumed it sent an unexpected tool call")

    @abstractmethod
    def finish(self, reason: str, usage: Event) -> Iterator[Event]:
        """The last events. One of them must carry `MARK`."""


class _ChatClient:
    """The `Client` of the chat stream, which passes the translated events to the real client."""

    def __init__(self, stream: TypedEventStream, client: Client, translator: ChatTranslator) -> None:
        self._stream = stream
        self._client = client
        self._translator = translator
        self._finish_reason = ""
        self._usage: Event = {}

    def mark_approximate(self, why: str) -> None:
        """`continue_as_chat` has marked the response."""

    @property
    def redirects(self) -> int:
        return self._client.redirects

    def write(self, events: bytes) -> None:
        with known_format():
            for chunk in sse.decode(events):
                for event in self._translate(chunk):
                    self._stream.write(self._client, event)

    def _translate(self, chunk: Event | None) -> Iterator[Event]:
        if chunk is None:
            if self._finish_reason not in ("stop", "length", "tool_calls"):
                raise CannotResumeError("the worker that resumed it did not finish it")
            yield from self._translator.finish(self._finish_reason, self._usage)
            return
        self._usage = chunk.get("usage") or self._usage
        for choice in chunk.get("choices") or ():
            self._finish_reason = choice.get("finish_reason") or self._finish_reason
            for kind in (REASONING, CONTENT):
                if text := choice["delta"].get(kind):
                    yield from self._translator.text(kind, text)
            for call in choice["delta"].get("tool_calls") or ():
                yield from self._translator.tool_call(call)


async def count_prompt_tokens(worker: Worker, chat: Event, stream: TypedEventStream) -> int | None:
    """The length of the prompt of ``chat``; None if the worker cannot continue such a chat from its text."""
    if not ChatStream.is_reliable(chat | {"tools": None}, worker.facts, stream.settings):
        return None
    try:
        return len(await tokenize_chat(worker, chat))
    except WorkerRefusedError:
        return None


async def continue_as_chat(
    stream: TypedEventStream, worker: Worker, client: Client, chat: Event, text: DeliveredText, to: ChatTranslator
) -> None:
    """Write the rest of ``stream``, whose request is equivalent to ``chat``."""
    client.mark_approximate(_WHY_APPROXIMATE)
    chat = chat | {"stream": True, "stream_options": {"include_usage": True}}
    body = msgspec.json.encode(chat)
    with contextlib.closing(ChatStream(CHAT_PATH, body, chat, worker.facts, stream.settings)) as chat_stream:
        for events in text.chat_events():
            chat_stream.forward(events)
            await asyncio.sleep(0)
        await chat_stream.resume(worker, _ChatClient(stream, client, to))
    stream.check_is_complete()
