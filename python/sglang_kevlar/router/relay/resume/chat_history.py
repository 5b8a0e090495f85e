"""What the client of a chat stream has received, read from the stream's transcript."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from sglang_kevlar.http_common import response_marks
from sglang_kevlar.router.relay.resume import sse
from sglang_kevlar.router.relay.resume.transcript import Transcript

REASONING = "reasoning_content"
CONTENT = "content"

_HEAD_FIELDS = ("id", "object", "created", "model")
_DELTA_FIELDS = frozenset({"role", REASONING, CONTENT, "tool_calls", response_marks.FIELD})
_CHOICE_FIELDS = frozenset({"index", "delta", "logprobs", "finish_reason", "matched_stop", "usage"})


class Piece(NamedTuple):
    """The text that one event adds to one field of the message. Usually that is one token."""

    #: `REASONING`, `CONTENT`, or a tool call's "name" or "arguments"
    kind: str
    text: str
    #: the index of the tool call; None for reasoning and content
    call: int | None = None


class DeliveredCall(NamedTuple):
    id: str
    name: str
    #: JSON, or its beginning
    arguments: str


def pieces_of(delta: Mapping[str, Any]) -> Iterator[Piece]:
    for kind in (REASONING, CONTENT):
        if delta.get(kind):
            yield Piece(kind, delta[kind])
    for call in delta.get("tool_calls") or ():
        for kind in ("name", "arguments"):
            if text := (call.get("function") or {}).get(kind):
                yield Piece(kind, text, call.get("index") or 0)


def calls_of(pieces: Iterable[Piece], ids: Mapping[int, str] = {}) -> list[DeliveredCall]:
    """``ids``: by the index of a call."""
    texts: dict[int, dict[str, list[str]]] = {}
    for piece in pieces:
        if piece.call is not None:
            texts.setdefault(piece.call, {"name": [], "arguments": []})[piece.kind].append(piece.text)
    return [DeliveredCall(ids.get(at, ""), *map("".join, parts.values())) for at, parts in texts.items()]


def logprobs_of(choice: Mapping[str, Any]) -> list[dict[str, Any]]:
    return (choice.get("logprobs") or {}).get("content") or []


def has_unknown_fields(choice: Mapping[str, Any]) -> bool:
    parts = ((choice, _CHOICE_FIELDS), (choice.get("delta") or {}, _DELTA_FIELDS))
    return any(part[name] is not None for part, known in parts for name in part.keys() - known)


@dataclass
class DeliveredChoice:
    index: int
    #: `_HEAD_FIELDS` of the choice's first event. SGLang gives each choice an id of its own.
    head: dict[str, Any]
    has_started: bool = False
    is_finished: bool = False
    has_unknown_fields: bool = False
    pieces: list[Piece] = field(default_factory=list)
    #: how many leading pieces are reasoning, and how many are reasoning or content
    reasoning_pieces: int = 0
    text_pieces: int = 0
    #: by the index of a tool call
    call_ids: dict[int, str] = field(default_factory=dict)
    #: the token of each log-prob
    logprob_tokens: list[str] = field(default_factory=list)
    #: for each piece, the number of log-probs up to its own; 0 if its own have not arrived
    logprob_ends: list[int] = field(default_factory=list)

    def add(self, choice: Mapping[str, Any]) -> None:
        self.has_started = True
        self.is_finished |= choice.get("finish_reason") is not None
        self.has_unknown_fields |= has_unknown_fields(choice)
        for piece in pieces_of(choice.get("delta") or {}):
            self.add_piece(piece)
        for call in (choice.get("delta") or {}).get("tool_calls") or ():
            self.call_ids.setdefault(call.get("index") or 0, call.get("id") or "")
        if logprobs := logprobs_of(choice):
            self.logprob_tokens += [entry["token"] for entry in logprobs]
            # Behind a tool call parser, log-probs follow their text in an event of their own.
            if self.pieces and not self.logprob_ends[-1]:
                self.logprob_ends[-1] = len(self.logprob_tokens)

    def add_piece(self, piece: Piece) -> None:
        self.reasoning_pieces += piece.kind == REASONING and self.reasoning_pieces == len(self.pieces)
        self.text_pieces += piece.call is None and self.text_pieces == len(self.pieces)
        self.pieces.append(piece)
        self.logprob_ends.append(0)

    @property
    def reasoning(self) -> str:
        return "".join(piece.text for piece in self.pieces[: self.reasoning_pieces])

    @property
    def repeats_reasoning(self) -> bool:
        """Whether the content is the reasoning again, as after an EOS in the reasoning (`unclosed_reasoning`)."""
        is_one_piece = len(self.pieces) == self.reasoning_pieces + 1
        return is_one_piece and self.pieces[-1] == Piece(CONTENT, self.reasoning)

    def logprob_tokens_after(self, pieces: int) -> list[str]:
        return self.logprob_tokens[max(self.logprob_ends[:pieces], default=0) :]


@dataclass
class ChatHistory:
    choices: list[DeliveredChoice]
    #: how many events followed the finish reasons, such as ``sglext`` or hidden states
    extra_events: int = 0
    #: whether only ``[DONE]`` is missing, after the usage or an error
    has_ended: bool = False


async def read_history(transcript: Transcript, choices: int) -> ChatHistory:
    history = ChatHistory([DeliveredChoice(index, {}) for index in range(choices)])
    first_head: dict[str, Any] = {}
    async for event in sse.recorded(transcript):
        if event is None or "error" in event or (event.get("usage") and not event.get("choices")):
            history.has_ended = True
            continue
        history.extra_events += not event.get("choices")
        for choice in event.get("choices") or ():
            delivered = history.choices[choice["index"]]
            history.extra_events += delivered.is_finished
            delivered.head = delivered.head or {name: event[name] for name in _HEAD_FIELDS if name in event}
            first_head = first_head or delivered.head
            delivered.add(choice)
    for delivered in history.choices:
        delivered.head = delivered.head or first_head
    return history
