"""Finds out how a model marks its reasoning, so that a chat can resume from its text.

A stream has the reasoning without its markers, and no route names them. So the probe reads candidates from the chat
template, adds the common ones, and keeps the pair that the worker's parser accepts, also in a continued message.
"""

from __future__ import annotations

import logging
import re
from typing import Any

from sglang_kevlar.router.relay.resume import chat_prompt, sse
from sglang_kevlar.router.relay.resume.chat_history import CONTENT, REASONING, Piece, pieces_of
from sglang_kevlar.router.relay.resume.stream import ReasoningMarkers, ResumeSettings, Worker, WorkerRefusedError

logger = logging.getLogger(__name__)

_COMMON_MARKERS = (
    ("<think>", "</think>"),
    ("[THINK]", "[/THINK]"),
    ("◁think▷", "◁/think▷"),
    ("<mm:think>", "</mm:think>"),
    ("<|channel>thought\n", "<channel|>"),
    ("<|inner_prefix|>", "<|inner_suffix|>"),
)
_THOUGHT, _ANSWER = "Pondering", "Replying"
_RENDERED_MARKERS = re.compile(rf"(<[^<>]+>|\[[^\[\]]+\])\s*{_THOUGHT}\s*(\S+?)\s*{_ANSWER}")
_CHAT: dict[str, Any] = {
    "messages": chat_prompt.GREETING,
    "chat_template_kwargs": {"thinking": True, "enable_thinking": True},
    "temperature": 0,
}
#: A model that writes a start marker does so within this many tokens.
_START_TOKENS = 6


async def probe(worker: Worker, settings: ResumeSettings) -> None:
    """Set ``settings.reasoning_markers``. The relay calls this in the background whenever a worker begins to serve."""
    parser, model = worker.facts.info.get("reasoning_parser"), worker.facts.served_name
    known = settings.reasoning_markers
    if known is not None and (known.parser, known.model) == (parser, model):
        return
    settings.reasoning_markers = None
    if not parser:
        return
    try:
        markers, why = await _find(worker, parser, model), "its parser accepts no known markers in a continued message"
    except Exception as error:  # a worker of any release may respond with anything
        markers, why = None, repr(error)
    if markers is not None:
        settings.reasoning_markers = markers
    elif settings.reasoning_markers is None:
        logger.warning(
            "The reasoning markers of %s (--reasoning-parser %s) are unknown: %s. Relayed chats resume only by replay.",
            *(model, parser, why),
        )


async def _find(worker: Worker, parser: str, model: str) -> ReasoningMarkers | None:
    chat = _CHAT | {"model": model}
    for start, end in dict.fromkeys((*await _markers_of_template(worker), *_COMMON_MARKERS)):
        text = start + _THOUGHT + end + _ANSWER
        parsed = await worker.ask("/separate_reasoning", {"text": text, "reasoning_parser": parser})
        if (parsed["reasoning_text"], parsed["text"]) != (_THOUGHT, _ANSWER):
            continue
        is_open = await chat_prompt.opens_reasoning(worker, await chat_prompt.tokenize_chat(worker, chat), start)
        reasoning = _THOUGHT if is_open else start + _THOUGHT
        kinds = [await _next_kind(worker, chat, one) for one in (reasoning, reasoning + end + _ANSWER)]
        if kinds == [REASONING, CONTENT]:
            return ReasoningMarkers(start, end, is_open or await _writes_start(worker, chat, start), parser, model)
    return None


async def _markers_of_template(worker: Worker) -> list[tuple[str, str]]:
    message = {"role": "assistant", REASONING: _THOUGHT, CONTENT: _ANSWER}
    body = _CHAT | {"messages": [*chat_prompt.GREETING, message], "add_generation_prompt": False}
    try:
        tokens = (await worker.ask("/v1/tokenize", body))["tokens"]
    except WorkerRefusedError:  # not a Jinja template
        return []
    return _RENDERED_MARKERS.findall(await chat_prompt.detokenize(worker, tokens))


async def _generate(worker: Worker, body: dict[str, Any]) -> list[Piece]:
    received: list[bytes] = []
    await worker.stream(chat_prompt.CHAT_PATH, body | {"stream": True}, received.append)
    choices = (choice for event in sse.decode(b"".join(received)) if event for choice in event["choices"])
    return [piece for choice in choices for piece in pieces_of(choice["delta"])]


async def _next_kind(worker: Worker, chat: dict[str, Any], text: str) -> str:
    """Whether the worker parses an ordinary token after ``text`` as reasoning or as content."""
    (tokens,) = await chat_prompt.tokenize(worker, ["x"])
    body = chat_prompt.with_final_message(chat, text) | {"max_tokens": 1, "logit_bias": {str(tokens[-1]): 100}}
    return next((piece.kind for piece in await _generate(worker, body)), "")


async def _writes_start(worker: Worker, chat: dict[str, Any], start: str) -> bool:
    """False only if the model is seen to reason without a start marker."""
    chat = chat | {"max_tokens": _START_TOKENS}
    raw = await _generate(worker, chat | {"separate_reasoning": False, "skip_special_tokens": False})
    if start.strip() in "".join(piece.text for piece in raw):
        return True
    return all(piece.kind != REASONING for piece in await _generate(worker, chat))
