"""Estimates the size and the prefix of a relayed request's prompt, for routing. The router has no tokenizer."""

from __future__ import annotations

import string
import zlib
from array import array
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import msgspec

from sglang_kevlar.core import attribution_line
from sglang_kevlar.core.journal import RESERVE_NEW_TOKENS
from sglang_kevlar.core.prefix_index import DEFAULT_NAMESPACE, block_hashes
from sglang_kevlar.router.shared import media
from sglang_kevlar.router.shared.output_limit import output_limit

#: in the order in which they appear in a prompt
_PROMPT_FIELDS = ("system", "instructions", "tools", "messages", "prompt", "text", "input", "input_ids", "query")
#: The fields of a message, block or item that a chat template prints, on the chat, Messages and Responses APIs.
_TEXT_FIELDS = frozenset(
    {"content", "text", "reasoning_content", "thinking", "summary", "tool_calls", "function", "arguments", "output"}
)
#: Hundredths of a token for each byte. Fitted to the tokenizers of SmolLM2 and Mistral on code, prose, JSON and logs.
_WEIGHTS = {string.ascii_letters: 26, " \t": 2, string.digits: 135, string.punctuation + "\n": 60}
_WEIGHT_OF_BYTE = bytes(next((_WEIGHTS[kind] for kind in _WEIGHTS if chr(byte) in kind), 30) for byte in range(256))
#: of a longer text, about this many bytes are weighed
_SAMPLE_BYTES = 8192
#: An image or a clip stands in a prompt as this many letters. They weigh what a small image does, and fill a block.
_MEDIA_LETTERS = 512
_DIGITS_TO_LETTERS = str.maketrans(string.digits, "ghijklmnop")


class PromptEstimate(NamedTuple):
    tokens: int
    #: see `core.prefix_index`
    blocks: array[int]
    max_new_tokens: int
    has_media: bool = False
    #: see `InFlight.has_linked_media`
    has_linked_media: bool = False


def estimate(request: Mapping[str, Any], adapter: str | None = None) -> PromptEstimate:
    """``request`` is not validated, so any field may have any type. ``adapter``: its LoRA adapter, whose KV differs."""
    namespace = DEFAULT_NAMESPACE if adapter is None else ascii(adapter)
    namespace += _media_beside_prompt(request)
    prompts = [_as_text(value) if name == "tools" else value for name in _PROMPT_FIELDS if (value := request.get(name))]
    max_new_tokens = output_limit(request) or RESERVE_NEW_TOKENS
    items = [*media.media_in(request)]
    has_links = any(map(media.is_link, items))
    if (ids := _token_ids(prompts)) is not None:
        return PromptEstimate(len(ids), block_hashes(ids, namespace), max_new_tokens, bool(items), has_links)
    text = "\n".join(_texts(prompts, media.MAX_DEPTH)).encode(errors="replace")
    return PromptEstimate(_count_tokens(text), block_hashes(text, namespace), max_new_tokens, bool(items), has_links)


def _count_tokens(text: bytes) -> int:
    """A number or a listing has twice as many tokens as prose of the same length."""
    step = len(text) // _SAMPLE_BYTES | 1  # odd, because the columns of a table often have even widths
    return sum(text[::step].translate(_WEIGHT_OF_BYTE)) * step // 100 + 1


def _as_text(value: Any) -> str:
    """The schemas of tools and the input of a call are printed as JSON."""
    return value if isinstance(value, str) else msgspec.json.encode(value).decode()


def _token_ids(prompts: list[Any]) -> array[int] | None:
    try:
        return array("q", prompts[0]) if prompts and isinstance(prompts[0], list) else None
    except (TypeError, OverflowError):
        return None


def _texts(value: Any, depth: int) -> Iterator[str]:
    """The texts of a prompt. The media of a message are among them, but not those that stand beside the prompt."""
    if isinstance(value, str):
        yield attribution_line.text_without(value)
    elif isinstance(value, dict) and depth:
        for name, each in value.items():
            if name in _TEXT_FIELDS:
                yield from _texts(each, depth - 1)
            elif name == "input":
                yield _as_text(each)
            elif name in media.MEDIA_FIELDS:
                yield from map(_media_as_text, media.items_of(name, each))
    elif isinstance(value, list) and depth and value and not isinstance(value[0], int):
        for each in value:
            yield from _texts(each, depth - 1)


def _media_beside_prompt(request: Mapping[str, Any]) -> str:
    """The name of the first such item, as of ``/generate``; empty if there is none.

    Its place in the prompt is unknown, so it counts as the start. Later ones do not count: each turn may add one.
    """
    items = (item for name in sorted(media.MEDIA_FIELDS) for item in media.items_of(name, request.get(name)))
    return next(map(_media_name, items), "")


def _media_name(item: str) -> str:
    """A link's query is left out: it may be signed anew for each turn."""
    name = item.partition("?")[0] if media.is_link(item) else item
    return f"{zlib.crc32(name.encode(errors='replace')):08x}"


def _media_as_text(item: str) -> str:
    """An item's bytes say nothing about its tokens."""
    letters = _media_name(item).translate(_DIGITS_TO_LETTERS)
    return letters * (_MEDIA_LETTERS // len(letters))


def ignores_eos(request: Mapping[str, Any]) -> bool:
    sampling = request.get("sampling_params")
    return bool((sampling if isinstance(sampling, dict) else request).get("ignore_eos"))
