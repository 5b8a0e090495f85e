"""What the router asks a worker about text: its tokenizer, chat template and parsers, and the markers its model writes.

All functions raise WorkerRefusedError.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Any

from sglang_kevlar.router.relay.resume import sse
from sglang_kevlar.router.relay.resume.call_check import ParsedCall
from sglang_kevlar.router.relay.resume.stream import Worker

#: fields that do not change a chat's prompt, and that ``/v1/tokenize`` would refuse or obey
_NOT_FOR_TOKENIZE = ("stream", "stream_options", "prompt", "add_generation_prompt", "add_special_tokens")
_MARKER_STARTS = ("<", "[")
#: what a byte that is not valid UTF-8 decodes to
_INVALID_BYTE = "\N{REPLACEMENT CHARACTER}"


async def tokenize_chat(worker: Worker, request: Mapping[str, Any]) -> list[int]:
    body = {name: value for name, value in request.items() if name not in _NOT_FOR_TOKENIZE}
    return list((await worker.ask("/v1/tokenize", body))["tokens"])


async def tokenize(worker: Worker, texts: list[str]) -> list[list[int]]:
    return list((await worker.ask("/v1/tokenize", {"prompt": texts, "add_special_tokens": False}))["tokens"])


async def detokenize(worker: Worker, tokens: list[int]) -> str:
    return str((await worker.ask("/v1/detokenize", {"tokens": tokens, "skip_special_tokens": False}))["text"])


async def detokenize_each(worker: Worker, sequences: list[list[int]], skips_special: bool = False) -> list[str]:
    body = {"tokens": sequences, "skip_special_tokens": skips_special}
    return list((await worker.ask("/v1/detokenize", body))["text"])


async def tokens_by_piece(worker: Worker, texts: Sequence[str], known: Mapping[str, int] = {}) -> list[int]:
    """The tokens that a model has most likely sampled for ``texts``, which are those of consecutive events.

    ``known``: control tokens, by their text. Some tokenizers would split such a text into letters.
    """
    if not (whole := "".join(texts)):
        return []
    split = re.compile(f"({'|'.join(map(re.escape, (*known, _INVALID_BYTE)))})").split
    parts = [part for text in joined_into_tokens(texts) for part in split(text) if part]
    tokens_of = await _tokens_of(worker, parts, known)
    if _INVALID_BYTE in tokens_of:
        # The model wrote one byte, which is unknown. The first of this character's three bytes decodes to the same.
        del tokens_of[_INVALID_BYTE][1:]
    tokens = list(chain.from_iterable(map(tokens_of.__getitem__, parts)))
    if await detokenize(worker, tokens) == whole:
        return tokens
    # SentencePiece puts a space in front of every text.
    parts = [part for part in split(whole) if part] if known else [whole]
    return list(chain.from_iterable(map((await _tokens_of(worker, parts, known)).__getitem__, parts)))


async def _tokens_of(worker: Worker, texts: list[str], known: Mapping[str, int]) -> dict[str, list[int]]:
    distinct = [text for text in dict.fromkeys(texts) if text not in known]
    tokens = await tokenize(worker, distinct) if distinct else []
    return dict(zip(distinct, tokens, strict=True)) | {text: [token] for text, token in known.items()}


def joined_into_tokens(texts: Sequence[str]) -> list[str]:
    """Joins the texts between which SGLang may have split a token.

    One token can hold a space and the first bytes of a character, and SGLang sends that space at once. A parser holds
    back what may begin a marker, and so moves the end of a token to the next event.
    """
    joined: list[str] = []
    for text in filter(None, texts):
        last = joined[-1] if joined else ""
        is_held_back = text.startswith(_MARKER_STARTS) and not last.startswith(_MARKER_STARTS)
        if last and (is_held_back or (last.endswith(" ") and not text[0].isascii())):
            joined[-1] += text
        else:
            joined.append(text)
    return joined


async def greedy_text(worker: Worker, body: Mapping[str, Any], max_tokens: int, tokens: set[int] | None = None) -> str:
    """What the model most likely writes after the prompt of ``body``, with its markers. Adds its ids to ``tokens``."""
    params = {"max_new_tokens": max_tokens, "temperature": 0, "skip_special_tokens": False}
    params["spaces_between_special_tokens"] = False
    texts: list[str] = []

    def take(events: bytes) -> None:
        for event in filter(None, sse.decode(events)):
            texts[: len(texts) if worker.facts.repeats else 0] = []
            texts.append(event.get("text", ""))
            if tokens is not None:
                tokens.update(event.get("output_ids", ()))

    await worker.stream("/generate", {**body, "sampling_params": params, "stream": True}, take, is_probe=True)
    return "".join(texts)


async def separate_reasoning(worker: Worker, text: str) -> tuple[str, str]:
    """The reasoning and the content of a whole output."""
    body = {"text": text, "reasoning_parser": worker.facts.info["reasoning_parser"]}
    parsed = await worker.ask("/separate_reasoning", body)
    return parsed["reasoning_text"] or "", parsed["text"] or ""


async def parse_calls(
    worker: Worker, parser: str, text: str, functions: Sequence[Mapping[str, Any]]
) -> tuple[str, list[ParsedCall]]:
    """The text before the tool calls of a whole content, and those calls. Unchecked: see `call_check`."""
    tools = [{"function": {name: function.get(name) for name in ("name", "parameters")}} for function in functions]
    parsed = await worker.ask("/parse_function_call", {"text": text, "tool_call_parser": parser, "tools": tools})
    return parsed["normal_text"] or "", [ParsedCall(call["name"], call["parameters"]) for call in parsed["calls"]]
