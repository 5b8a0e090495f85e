"""Builds the request that continues a chat after its delivered text, with one prefill.

The text becomes the final assistant message, with ``continue_final_message``. SGLang appends it verbatim to the
generation prompt, and its reasoning parser starts in the state that the text ends in. But the worker tokenizes the text
as a whole, which need not give the tokens that the model sampled. An event usually holds one token, so tokenizing the
events one by one mostly does. Those tokens are sent as ``input_ids`` too, where the worker and the request allow it.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any

from sglang_kevlar.router.relay.resume import chat_request, sampling
from sglang_kevlar.router.relay.resume.chat_history import REASONING, Piece
from sglang_kevlar.router.relay.resume.chat_request import Request
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, ReasoningMarkers, Worker, WorkerRefusedError
from sglang_kevlar.router.workers.server_info import ServerFacts

CHAT_PATH = "/v1/chat/completions"
GREETING = [{"role": "user", "content": "Hi"}]
WHY_APPROXIMATE = "it resumed from its text, whose tokens may be split differently"

#: fields that do not change a chat's prompt, and that ``/v1/tokenize`` would refuse or obey
_NOT_FOR_TOKENIZE = ("stream", "stream_options", "prompt", "add_generation_prompt", "add_special_tokens")
#: A start marker of the generation prompt lies within this many tokens of its end.
_PROMPT_TAIL_TOKENS = 16
#: what a byte that is not valid UTF-8 decodes to
_INVALID_BYTE = "\N{REPLACEMENT CHARACTER}"
_INVALID_BYTE_SPLIT = re.compile(f"({_INVALID_BYTE})").split


@dataclass(frozen=True)
class ChatPrefix:
    """A request, and the part of the response that its prompt contains. With the defaults it is a replay."""

    body: dict[str, Any]
    #: the delivered text in the prompt, with reasoning markers
    text: str = ""
    #: the number of tokens of `text`
    tokens: int = 0
    #: how many tokens the response counts for `text`: `tokens`, but at most the request's limit
    completion_tokens: int = 0
    #: the kind of the last piece of `text`
    last_kind: str = ""
    #: the number of tokens up to and including the end marker; None if `text` has no end marker
    reasoning_tokens: int | None = None


def can_tokenize_chats(facts: ServerFacts) -> bool:
    """The Rust server can, and publishes no fields."""
    return "messages" in facts.fields.get("/v1/tokenize", ()) if facts.fields else not facts.is_before_1_0


async def tokenize_chat(worker: Worker, request: Request) -> list[int]:
    body = {name: value for name, value in request.items() if name not in _NOT_FOR_TOKENIZE}
    return list((await worker.ask("/v1/tokenize", body))["tokens"])


async def tokenize(worker: Worker, texts: list[str]) -> list[list[int]]:
    return list((await worker.ask("/v1/tokenize", {"prompt": texts, "add_special_tokens": False}))["tokens"])


async def detokenize(worker: Worker, tokens: list[int]) -> str:
    return str((await worker.ask("/v1/detokenize", {"tokens": tokens, "skip_special_tokens": False}))["text"])


async def opens_reasoning(worker: Worker, prompt: list[int], start: str) -> bool:
    return (await detokenize(worker, prompt[-_PROMPT_TAIL_TOKENS:])).rstrip().endswith(start.rstrip())


def with_final_message(request: Request, text: str) -> dict[str, Any]:
    """The request whose response begins after ``text``."""
    messages = request["messages"]
    if own_text := _continued_text(request):
        text = own_text + text
    if own_text is not None:
        messages = messages[:-1]
    return {**request, "messages": [*messages, {"role": "assistant", "content": text}], "continue_final_message": True}


def _continued_text(request: Request) -> str | None:
    """The text that the client's own request continues; None if it continues no message."""
    last = request["messages"][-1]
    if not (request.get("continue_final_message") and last.get("role") == "assistant"):
        return None
    if not isinstance(text := last.get("content") or "", str):
        raise CannotResumeError("it continues a message that consists of parts")
    return text


def marked_texts(pieces: Sequence[Piece], markers: ReasoningMarkers | None, is_open: bool) -> list[str]:
    """What the model wrote, piece by piece, with the markers that the reasoning parser has removed.

    ``is_open``: whether the output began inside the reasoning, without a start marker.
    """
    texts: list[str] = []
    # A parser holds back what may begin a marker, and so moves the end of one token to the next event.
    held_back = ("<", markers.end[0]) if markers else ("<",)
    can_join = False
    for piece in pieces:
        if markers and is_open != (piece.kind == REASONING):
            texts.append(markers.end if is_open else markers.start)
            is_open, can_join = not is_open, False
        if can_join and piece.text.startswith(held_back) and not texts[-1].startswith(held_back):
            texts[-1] += piece.text
        else:
            texts.append(piece.text)
        can_join = True
    return texts


async def continuation(
    worker: Worker, request: Request, pieces: Sequence[Piece], markers: ReasoningMarkers | None
) -> ChatPrefix:
    """Continue ``request`` after ``pieces``, which are reasoning and content. Raises CannotResumeError."""
    prompt = request.get("input_ids") or await tokenize_chat(worker, request)
    if markers and chat_request.separates_reasoning(request, worker.facts):
        if _continued_text(request) or not markers.model_writes_start:
            is_open = pieces[0].kind == REASONING or await opens_reasoning(worker, prompt, markers.start)
        else:
            is_open = await opens_reasoning(worker, prompt, markers.start)
        texts = marked_texts(pieces, markers, is_open)
    else:
        texts = marked_texts(pieces, None, False)
    text = "".join(texts)
    body = with_final_message(request, text)
    closed = next((at + 1 for at, one in enumerate(texts) if markers and markers.end in one), 0)
    takes_input_ids = await _takes_input_ids(worker, request)
    if markers and closed and pieces[-1].kind == REASONING:
        # The model has begun to reason again, but any end marker in the message starts the parser in the content.
        if not takes_input_ids:
            raise CannotResumeError("it was cut in a second block of reasoning")
        body = with_final_message(request, markers.start)
    if takes_input_ids:
        reasoning = await tokens_by_piece(worker, texts[:closed])
        tokens = reasoning + await tokens_by_piece(worker, texts[closed:])
        body["input_ids"], count = prompt + tokens, len(tokens)
        if closed and chat_request.has_tools(request):
            # With thinking on, the tools' grammar would wait for an end marker. The template is not rendered again.
            thinking_off = {"thinking": False, "enable_thinking": False}
            body["chat_template_kwargs"] = (request.get("chat_template_kwargs") or {}) | thinking_off
    else:
        reasoning, tokens = await tokenize(worker, ["".join(texts[:closed]) or text, text])
        count = await _appended_tokens(worker, prompt, body, text)
    sampling.reduce_token_limits(body, count)
    sampling.carry_penalties(body, prompt, tokens, worker.facts)
    limit = int(request.get("max_completion_tokens") or request.get("max_tokens") or count)
    return ChatPrefix(body, text, count, min(count, limit), pieces[-1].kind, len(reasoning) if closed else None)


async def _takes_input_ids(worker: Worker, request: Request) -> bool:
    # The Rust server ignores the field, and publishes none.
    if "input_ids" not in worker.facts.fields.get(CHAT_PATH, ()):
        return False
    if request.get("input_ids"):
        return True
    if not chat_request.has_only_text(request):
        return False
    try:
        # Only Jinja templates accept this. The others have stop strings or state that ``input_ids`` would bypass.
        await worker.ask("/v1/tokenize", {"messages": GREETING, "add_generation_prompt": True})
    except WorkerRefusedError:
        return False
    return True


async def tokens_by_piece(worker: Worker, texts: list[str]) -> list[int]:
    if not texts:
        return []
    whole = "".join(texts)
    texts = [
        part for text in texts for part in (_INVALID_BYTE_SPLIT(text) if _INVALID_BYTE in text else (text,)) if part
    ]
    distinct = list(dict.fromkeys(texts))
    tokens_of = dict(zip(distinct, await tokenize(worker, distinct), strict=True))
    if _INVALID_BYTE in tokens_of:
        # The model wrote one byte, which is unknown. The first of this character's three bytes decodes to the same.
        del tokens_of[_INVALID_BYTE][1:]
    tokens = list(chain.from_iterable(map(tokens_of.__getitem__, texts)))
    # SentencePiece puts a space in front of every text.
    return tokens if await detokenize(worker, tokens) == whole else (await tokenize(worker, [whole]))[0]


async def _appended_tokens(worker: Worker, prompt: list[int], body: Request, text: str) -> int:
    """How many tokens the final message of ``body`` adds, after checking that the worker only appends ``text``."""
    continued = await tokenize_chat(worker, body)
    decoded = (await detokenize(worker, prompt), await detokenize(worker, continued), text)
    before, after, text = (unicodedata.normalize("NFKC", one) for one in decoded)
    if not (after.startswith(before) and after.endswith(text)):
        raise CannotResumeError("the chat template changes a message that is continued")
    return len(continued) - len(prompt)
