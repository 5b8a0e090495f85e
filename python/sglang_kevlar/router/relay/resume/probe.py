"""Finds out, when a worker joins, how the chats of its model can resume.

`format_probe` learns what the model writes around its texts. This module also tries whether the chat route continues a
text with the markers of reasoning, because only that route applies the model's own sampling defaults.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any

from sglang_kevlar.router.relay.resume import chat_prompt, chat_request, format_probe, worker_text
from sglang_kevlar.router.relay.resume.chat_history import CONTENT, REASONING
from sglang_kevlar.router.relay.resume.stream import ReasoningMarkers, ResumeSettings, Worker
from sglang_kevlar.router.workers.server_info import ServerFacts

logger = logging.getLogger(__name__)

_THOUGHT, _ANSWER = "Pondering", "Replying"
_CHAT: dict[str, Any] = {
    "messages": chat_request.GREETING,
    "chat_template_kwargs": {"thinking": True, "enable_thinking": True},
    "temperature": 0,
}
#: A model that writes a start marker does so within this many tokens.
_START_TOKENS = 6


async def probe(worker: Worker, settings: ResumeSettings) -> None:
    """Fill in ``settings``. The relay calls this in the background whenever a worker begins to serve."""
    facts = worker.facts
    if settings.probed is not None and _identity(settings.probed) == _identity(facts):
        return
    settings.probed = settings.reasoning_markers = settings.output_format = None
    settings.formats.clear()
    try:
        # Without a parser, the events of a chat have all that the model writes.
        has_parser = facts.info.get("reasoning_parser") or facts.info.get("tool_call_parser")
        if has_parser and chat_request.can_tokenize_chats(facts):
            settings.output_format = await format_probe.format_for(worker, {}, settings)
        if facts.info.get("reasoning_parser"):
            async with asyncio.timeout(format_probe.PROBE_TIMEOUT_S):
                settings.reasoning_markers = await _find_markers(worker, settings)
    except Exception as error:  # a worker of any release may respond with anything
        logger.warning("The probe of %s has failed, and runs again on the next worker: %r", facts.served_name, error)
        return
    settings.probed = facts
    if facts.info.get("reasoning_parser") and not (settings.reasoning_markers or settings.output_format):
        logger.log(
            logging.INFO if facts.writes_records else logging.WARNING,
            "The reasoning markers of %s (--reasoning-parser %s) are unknown. Relayed chats resume only by replay, "
            "unless they have a record.",
            *(facts.served_name, facts.info["reasoning_parser"]),
        )


def _identity(facts: ServerFacts) -> tuple[object, ...]:
    return facts.served_name, *map(facts.info.get, ("reasoning_parser", "tool_call_parser", "chat_template"))


async def _find_markers(worker: Worker, settings: ResumeSettings) -> ReasoningMarkers | None:
    chat = _CHAT | {"model": worker.facts.served_name}
    candidates = [*format_probe.COMMON_MARKERS]
    if (output := await format_probe.format_for(worker, chat, settings)) is not None and output.after_reasoning:
        start = output.before_reasoning or output.prompt_end or ""
        candidates += [(start.strip(), output.after_reasoning.strip())] if start.strip() else []
    for start, end in dict.fromkeys(candidates):
        if await worker_text.separate_reasoning(worker, start + _THOUGHT + end + _ANSWER) != (_THOUGHT, _ANSWER):
            continue
        is_open = await chat_prompt.opens_reasoning(worker, await worker_text.tokenize_chat(worker, chat), start)
        reasoning = _THOUGHT if is_open else start + _THOUGHT
        kinds = [await _next_kind(worker, chat, one) for one in (reasoning, reasoning + end + _ANSWER)]
        if kinds == [REASONING, CONTENT]:
            return ReasoningMarkers(start, end, is_open or await _writes_start(worker, chat, start))
    return None


async def _next_kind(worker: Worker, chat: dict[str, Any], text: str) -> str:
    """Whether the worker parses an ordinary token after ``text`` as reasoning or as content."""
    (tokens,) = await worker_text.tokenize(worker, ["x"])
    body = chat_prompt.with_final_message(chat, text) | {"max_tokens": 1, "logit_bias": {str(tokens[-1]): 100}}
    return next((piece.kind for piece in await chat_prompt.generate(worker, body)), "")


async def _writes_start(worker: Worker, chat: dict[str, Any], start: str) -> bool:
    """False only if the model is seen to reason without a start marker."""
    chat = chat | {"max_tokens": _START_TOKENS}
    raw = await chat_prompt.generate(worker, chat | {"separate_reasoning": False, "skip_special_tokens": False})
    if start.strip() in "".join(piece.text for piece in raw):
        return True
    return all(piece.kind != REASONING for piece in await chat_prompt.generate(worker, chat))
