"""Continues a Messages or Responses stream as a chat completion.

These APIs take a final assistant message for the user's, so they cannot continue a response. But SGLang serves both as
chats. The router writes the equivalent chat request, and uses it only if its prompt has the same number of tokens,
and no other candidate has a different prompt of that length.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, ClassVar, Literal, TypeAlias

from sglang_kevlar.router.relay.resume import chat_plan, worker_text
from sglang_kevlar.router.relay.resume.chat_history import CONTENT, REASONING, ChatHistory, DeliveredChoice, Piece
from sglang_kevlar.router.relay.resume.chat_resume import ChatProgress, ChatResume
from sglang_kevlar.router.relay.resume.event_replay import Event, TypedEventStream, known_format
from sglang_kevlar.router.relay.resume.hold import EventHold
from sglang_kevlar.router.relay.resume.stream import (
    CannotResumeError,
    Client,
    ResumeSettings,
    Worker,
    WorkerRefusedError,
)
from sglang_kevlar.router.workers.server_info import ServerFacts

#: the kind of a block or item that is a tool call, beside `REASONING` and `CONTENT`
CALL = "arguments"
#: chat requests by the tokens of their prompts; of those with the same prompt, the most likely one
ChatsByPrompt: TypeAlias = dict[tuple[int, ...], Event]


class UntranslatableError(Exception):
    """The request has something for which no equivalent in a chat request is known."""


def check_fields(request: Mapping[str, Any], path: str, facts: ServerFacts, known: Collection[str]) -> None:
    """Raises UntranslatableError unless each field that the worker reads is ``known`` or empty."""
    # A worker that hides its /openapi.json may read any field. The Rust server translates these APIs in its own way.
    read = facts.fields.get(path, request)
    if facts.info.get("frontend") == "rust" or any(request.get(name) for name in read if name not in known):
        raise UntranslatableError


def with_length(chats: ChatsByPrompt, prompt_tokens: int | None) -> list[Event]:
    """Workers reveal only the length of a prompt. So a chat is equivalent only if it is alone in this list."""
    return [chat for prompt, chat in chats.items() if len(prompt) == prompt_tokens]


def text_content(texts: list[str]) -> str | list[Event]:
    """The content of a chat message that consists of ``texts``."""
    return [{"type": "text", "text": text} for text in texts] if len(texts) > 1 else "".join(texts)


def inline_system_options(facts: ServerFacts) -> tuple[bool, ...]:
    """Whether a system message may stay in the middle of a conversation. Both, if the worker does not say."""
    reported = facts.info.get("supports_inline_system")
    return (True, False) if reported is None else (bool(reported),)


class DeliveredOutput:
    """The blocks or items so far, as the pieces of a chat's choice."""

    def __init__(self) -> None:
        self.choice = DeliveredChoice(0, {}, has_started=True)
        #: `REASONING`, `CONTENT` or `CALL`: the last block or item; empty before the first
        self.kind = ""
        #: False if the output has something that a chat cannot express
        self.is_known = True

    @property
    def can_continue(self) -> bool:
        return self.is_known and bool(self.kind)

    def open(self, kind: str | None) -> None:
        """``kind``: None for an unknown type."""
        self.is_known &= kind is not None
        self.kind = kind or CONTENT
        if self.choice.text_pieces == len(self.choice.pieces):
            self.add("")  # so that the model continues in this block, even if it has no text yet

    def open_call(self, call_id: str, name: str) -> None:
        index = len(self.choice.call_ids)
        self.kind, self.choice.call_ids[index] = CALL, call_id
        self.choice.add_piece(Piece("name", name, index))

    def add(self, text: str) -> None:
        self.is_known &= bool(self.kind)
        self.choice.add_piece(Piece(self.kind, text, len(self.choice.call_ids) - 1 if self.kind == CALL else None))


class ChatTranslator(ABC):
    """Turns the rest of a chat into the events of another API."""

    @abstractmethod
    def text(self, kind: str, text: str) -> Iterator[Event]:
        """``kind``: `REASONING` or `CONTENT`."""

    @abstractmethod
    def open_call(self, call_id: str, name: str) -> Iterator[Event]: ...

    @abstractmethod
    def arguments(self, text: str) -> Iterator[Event]:
        """More of the last call's arguments."""

    @abstractmethod
    def finish(self, reason: str, usage: Event, matched: object = None) -> Iterator[Event]:
        """The last events. ``matched``: the stop string or token that has ended the chat."""


class ChatLikeStream(TypedEventStream):
    """A stream of an API that SGLang serves as a chat."""

    #: patterns of the events with which a tool call and a text begin
    call_start: ClassVar[bytes]
    text_start: ClassVar[bytes]

    def __init__(
        self, path: str, body: bytes, request: dict[str, Any], facts: ServerFacts, settings: ResumeSettings
    ) -> None:
        super().__init__(path, body, request, facts, settings)
        held = [self.call_start] if settings.holds_tool_calls and request.get("tools") else []
        held += [self.text_start] if settings.holds_structured_output and self.has_output_format() else []
        self._hold = EventHold(settings.budget, held, self.last_event.search) if held else None
        self._progress = ChatProgress()

    @abstractmethod
    def has_output_format(self) -> bool:
        """Whether the request asks for a structured output. Tolerates invalid values."""

    @abstractmethod
    def chat_requests(self, facts: ServerFacts) -> Iterable[Event]:
        """The chat requests that may be equivalent, the most likely first. Raises UntranslatableError."""

    def why_unprotected(self, facts: ServerFacts) -> Literal["field", "replay"] | None:
        if self.request.get("previous_response_id") is not None:
            return "field"
        try:
            chat = next(iter(self.chat_requests(facts)))
        except (UntranslatableError, AttributeError, LookupError, TypeError, ValueError):  # it is not validated
            return "replay"
        return "replay" if chat_plan.needs_replay(chat, facts, self.settings) else None

    async def chats_by_prompt(self, worker: Worker, chats: Iterable[Event]) -> ChatsByPrompt:
        """Those of ``chats``, which come from `chat_requests`, that the worker can continue."""
        found: ChatsByPrompt = {}
        try:
            chats = list(chats)
        except UntranslatableError:
            return found
        for chat in chats:
            if chat_plan.may_continue(chat, worker.facts, self.settings):
                try:
                    found.setdefault(tuple(await worker_text.tokenize_chat(worker, chat)), chat)
                except WorkerRefusedError:
                    continue
        return found

    async def continue_as_chat(
        self, worker: Worker, client: Client, chat: Event, output: DeliveredOutput, to: ChatTranslator
    ) -> None:
        """Write the rest of the response. ``chat``: an equivalent request."""

        def write(chunk: Event) -> bool:
            with known_format():
                for event in _translated(chunk["choices"][0]["delta"], to):
                    self.write(client, event)
            return True

        chat = chat | {"stream": True, "stream_options": {"include_usage": True}}
        resume = ChatResume(worker, chat, self.settings, self._progress, write, client.mark_approximate)
        resume.mark("it resumed as a chat completion")
        has_text = any(piece.text for piece in output.choice.pieces)
        last_events = await resume.run(ChatHistory([output.choice if has_text else DeliveredOutput().choice]))
        with known_format():
            reason, usage = last_events[0]["choices"][0]["finish_reason"], last_events[-1]["usage"]
            if reason not in ("stop", "length", "tool_calls"):
                raise CannotResumeError("the worker that resumed it did not finish it")
            for event in to.finish(reason, usage, last_events[0]["choices"][0].get("matched_stop")):
                self.write(client, event)
        self.check_is_complete()


def _translated(delta: Event, to: ChatTranslator) -> Iterator[Event]:
    for kind in (REASONING, CONTENT):
        if text := delta.get(kind):
            yield from to.text(kind, text)
    for call in delta.get("tool_calls") or ():
        if name := call["function"].get("name"):
            yield from to.open_call(call["id"], name)
        if arguments := call["function"].get("arguments"):
            yield from to.arguments(arguments)
