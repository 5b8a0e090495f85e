"""Builds the request that continues a chat after its delivered text, with one prefill.

The text becomes the final assistant message, with ``continue_final_message``. SGLang appends it verbatim to the
generation prompt, and its reasoning parser starts in the state that the text ends in. But the worker tokenizes the text
as a whole, which need not give the tokens that the model sampled. An event usually holds one token, so tokenizing the
events one by one mostly does. Those tokens are sent as ``input_ids`` too, where the worker and the request allow it.
"""

from __future__ import annotations

import itertools
import unicodedata
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from sglang_kevlar.core import request_fields
from sglang_kevlar.router.relay.resume import chat_request, sse
from sglang_kevlar.router.relay.resume.chat_history import CONTENT, REASONING, Piece, pieces_of
from sglang_kevlar.router.relay.resume.chat_request import Request
from sglang_kevlar.router.relay.resume.output_format import OutputFormat
from sglang_kevlar.router.relay.resume.sampling import Stops
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, ReasoningMarkers, Worker, WorkerRefusedError
from sglang_kevlar.router.relay.resume.worker_text import detokenize, tokenize, tokenize_chat, tokens_by_piece
from sglang_kevlar.router.shared.carry_over import History, carry_over
from sglang_kevlar.router.workers.server_info import ServerFacts

CHAT_PATH = "/v1/chat/completions"
WHY_APPROXIMATE = "it resumed from its text, whose tokens may be split differently"

#: A start marker of the generation prompt lies within this many tokens of its end.
_PROMPT_TAIL_TOKENS = 16
_THINKING_OPTIONS = ("thinking", "enable_thinking")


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
    #: whether the request is for ``/generate``, so that no parser of the worker reads the stream
    is_raw: bool = False
    #: a clause that names the parameters which `body` does not carry over exactly; empty if there are none
    inexact: str = ""
    #: the end of `text` that follows the reasoning
    content: str = ""
    #: whether the first worker may have counted no reasoning tokens, although its parser has found reasoning
    may_be_uncounted: bool = False

    def text_for(self, stops: Stops) -> str:
        """The end of `text` in which ``stops`` may match."""
        return self.content if stops.skips_reasoning else self.text


async def generate(worker: Worker, body: dict[str, Any]) -> list[Piece]:
    """The pieces of a short chat that no client sees."""
    received: list[bytes] = []
    await worker.stream(CHAT_PATH, body | {"stream": True}, received.append, is_probe=True)
    choices = (choice for event in sse.decode(b"".join(received)) if event for choice in event["choices"])
    return [piece for choice in choices for piece in pieces_of(choice["delta"])]


async def end_of_prompt(worker: Worker, prompt: list[int]) -> str:
    return await detokenize(worker, prompt[-_PROMPT_TAIL_TOKENS:])


async def opens_reasoning(worker: Worker, prompt: list[int], start: str) -> bool:
    return (await end_of_prompt(worker, prompt)).rstrip().endswith(start.rstrip())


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


async def _format_of(
    worker: Worker,
    request: Request,
    prompt: list[int],
    first: Piece,
    markers: ReasoningMarkers,
    learned: OutputFormat | None,
) -> OutputFormat:
    """``learned`` has the template's whitespace and tokens, but fits only a response that the model begins as usual."""
    is_usual = markers.model_writes_start and _continued_text(request) is None and not request.get("input_ids")
    if is_usual and learned is not None and markers.end in learned.after_reasoning:
        return learned.for_prompt(await end_of_prompt(worker, prompt))
    may_lack_start = bool(_continued_text(request)) or not markers.model_writes_start
    if (may_lack_start and first.kind == REASONING) or await opens_reasoning(worker, prompt, markers.start):
        return OutputFormat(markers.start, "", markers.end, before_content=markers.end)
    return OutputFormat("", markers.start, markers.end)


async def continuation(
    worker: Worker,
    request: Request,
    pieces: Sequence[Piece],
    markers: ReasoningMarkers | None,
    learned: OutputFormat | None,
) -> ChatPrefix:
    """Continue ``request`` after ``pieces``, which are reasoning and content. Raises CannotResumeError."""
    prompt = request.get("input_ids") or await tokenize_chat(worker, request)
    output, texts = OutputFormat(), [piece.text for piece in pieces]
    if markers and chat_request.separates_reasoning(request, worker.facts):
        output = await _format_of(worker, request, prompt, pieces[0], markers, learned)
        texts = output.written(pieces)
    text = "".join(texts)
    closed = _closed_count(texts, markers)
    has_input_ids = await takes_input_ids(worker, request)
    ends_in_reasoning = pieces[-1].kind == REASONING
    body = with_final_message(request, text)
    if markers and closed and ends_in_reasoning:
        # The model has begun to reason again, but any end marker in the message starts the parser in the content.
        if not has_input_ids:
            raise CannotResumeError("it was cut in a second block of reasoning")
        body = with_final_message(request, markers.start)
    elif markers and has_input_ids and not closed:
        marker = await _missing_start(worker, request, prompt, text, markers, ends_in_reasoning)
        body = with_final_message(request, marker + text)
    must_not_think = bool(closed) and await _needs_thinking_off(worker, request, has_input_ids)
    if has_input_ids:
        reasoning = await tokens_by_piece(worker, texts[:closed], output.control_tokens)
        tokens = reasoning + await tokens_by_piece(worker, texts[closed:], output.control_tokens)
        body["input_ids"], count = prompt + tokens, len(tokens)
        if must_not_think:  # the template is not rendered again
            thinking_off = dict.fromkeys(_THINKING_OPTIONS, False)
            body["chat_template_kwargs"] = (request.get("chat_template_kwargs") or {}) | thinking_off
    else:
        reasoning, tokens = await _tokenize_whole(worker, "".join(texts[:closed]), text, output)
        count = await _appended_tokens(worker, prompt, body, text)
    history = History(prompt, tokens, _is_reasoning(request, closed, ends_in_reasoning), count)
    rest = carry_over(body, history, worker.facts, unlisted=unlisted_field(request, worker))
    limit = chat_request.token_limit(request) or count
    reasoning_tokens = len(reasoning) if closed else None
    prefix = ChatPrefix(rest.params, text, count, min(count, limit), pieces[-1].kind, reasoning_tokens)
    content = last_content(request, worker.facts, pieces, markers)
    return replace(
        prefix, inexact=rest.why_approximate, content=content, may_be_uncounted=_is_uncounted(request, worker)
    )


def _closed_count(texts: Sequence[str], markers: ReasoningMarkers | None) -> int:
    """How many of ``texts`` come up to and including the first end marker; 0 if there is none."""
    return next((at + 1 for at, one in enumerate(texts) if markers and markers.end in one), 0)


def _is_reasoning(request: Request, closed: int, ends_in_reasoning: bool) -> bool:
    return not closed and (ends_in_reasoning or not request.get("separate_reasoning", True))


def _is_uncounted(request: Request, worker: Worker) -> bool:
    """From 1.0.2 on, a worker may count no reasoning tokens if the client continues a message of its own."""
    return not worker.facts.is_before_1_0_2 and _continued_text(request) is not None


async def _missing_start(
    worker: Worker, request: Request, prompt: list[int], text: str, markers: ReasoningMarkers, ends_in_reasoning: bool
) -> str:
    """From 1.0.2 on, a worker takes a continued message for reasoning only if the start marker is in that message."""
    if worker.facts.is_before_1_0_2 or _continued_text(request) is not None or markers.start in text:
        return ""
    is_open = ends_in_reasoning or await opens_reasoning(worker, prompt, markers.start)
    return markers.start if is_open else ""


def last_content(
    request: Request, facts: ServerFacts, pieces: Sequence[Piece], markers: ReasoningMarkers | None
) -> str:
    """The text of ``pieces`` that is known to follow the reasoning."""
    after = itertools.takewhile(lambda piece: piece.kind == CONTENT, reversed(pieces))
    text = "".join(piece.text for piece in reversed(list(after)))
    if markers is None or chat_request.separates_reasoning(request, facts):
        return text
    return text.partition(markers.end)[2]


async def _needs_thinking_off(worker: Worker, request: Request, has_input_ids: bool) -> bool:
    """Whether a chat whose reasoning has ended must resume with thinking off. Raises CannotResumeError."""
    # With thinking on, such a worker would ban EOS, and force another end marker when a thinking budget is used up.
    if worker.facts.info.get("enable_strict_thinking"):
        if not (has_input_ids and await _has_thinking_option(worker)):
            raise CannotResumeError(
                "with --enable-strict-thinking, the chat route would take its content for reasoning"
            )
        return True
    # With thinking on, a grammar would wait for an end marker. From 1.0.2 on, the usage no longer shows that.
    is_unobservable = not worker.facts.is_before_1_0_2 and chat_request.has_grammar(request)
    if is_unobservable and not (has_input_ids and await _has_thinking_option(worker)):
        raise CannotResumeError("the worker would not apply its grammar at the right position")
    return chat_request.has_tools(request) or chat_request.has_value_grammar(request)


async def _tokenize_whole(
    worker: Worker, reasoning: str, text: str, output: OutputFormat
) -> tuple[list[int], list[int]]:
    """The tokens of ``reasoning`` and of all ``text``, as the chat route would make them. Raises CannotResumeError."""
    reasoning_tokens, tokens = await tokenize(worker, [reasoning or text, text])
    if any(token not in tokens for marker, token in output.control_tokens.items() if marker in text):
        raise CannotResumeError("the worker would split the markers of its reasoning into letters")
    return reasoning_tokens, tokens


def unlisted_field(request: Request, worker: Worker) -> str:
    return request_fields.first_unlisted(request, worker.facts.fields.get(CHAT_PATH, ()))


async def _has_thinking_option(worker: Worker) -> bool:
    """Whether a request can turn thinking off. Some models always think."""
    on, off = ({"chat_template_kwargs": dict.fromkeys(_THINKING_OPTIONS, value)} for value in (True, False))
    chat = {"messages": chat_request.GREETING}
    return await tokenize_chat(worker, chat | on) != await tokenize_chat(worker, chat | off)


async def takes_input_ids(worker: Worker, request: Request) -> bool:
    # The Rust server ignores the field, and publishes none.
    if "input_ids" not in worker.facts.fields.get(CHAT_PATH, ()):
        return False
    if request.get("input_ids"):
        return True
    if not chat_request.has_only_text(request):
        return False
    try:
        # Only Jinja templates accept this. The others have stop strings or state that ``input_ids`` would bypass.
        await worker.ask("/v1/tokenize", {"messages": chat_request.GREETING, "add_generation_prompt": True})
    except WorkerRefusedError:
        return False
    return True


async def _appended_tokens(worker: Worker, prompt: list[int], body: Request, text: str) -> int:
    """How many tokens the final message of ``body`` adds, after checking that the worker only appends ``text``."""
    continued = await tokenize_chat(worker, body)
    decoded = (await detokenize(worker, prompt), await detokenize(worker, continued), text)
    before, after, text = (unicodedata.normalize("NFKC", one) for one in decoded)
    if not (after.startswith(before) and after.endswith(text)):
        raise CannotResumeError("the chat template changes a message that is continued")
    return len(continued) - len(prompt)
