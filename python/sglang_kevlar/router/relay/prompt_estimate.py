"""Estimates the size and the prefix of a relayed request's prompt, for routing. The router has no tokenizer."""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from sglang_kevlar.core.journal import RESERVE_NEW_TOKENS
from sglang_kevlar.core.prefix_index import BYTES_PER_TOKEN, block_hashes, text_block_hashes

#: in the order in which they appear in a prompt
_PROMPT_FIELDS = ("system", "instructions", "messages", "prompt", "text", "input", "input_ids", "query")
_LIMIT_FIELDS = ("max_completion_tokens", "max_tokens", "max_output_tokens", "max_new_tokens")
#: deep enough for the parts of a tool result in a message
_MAX_DEPTH = 7


class PromptEstimate(NamedTuple):
    tokens: int
    #: see `core.prefix_index`
    blocks: array[int]
    max_new_tokens: int


def estimate(request: Mapping[str, Any]) -> PromptEstimate:
    """``request`` is not validated, so any field may have any type."""
    prompts = [request[name] for name in _PROMPT_FIELDS if request.get(name)]
    if (ids := _token_ids(prompts)) is not None:
        return PromptEstimate(len(ids), block_hashes(ids), _max_new_tokens(request))
    text = "\n".join(_texts(prompts, _MAX_DEPTH)).encode(errors="replace")
    return PromptEstimate(len(text) // BYTES_PER_TOKEN + 1, text_block_hashes(text), _max_new_tokens(request))


def _token_ids(prompts: list[Any]) -> array[int] | None:
    try:
        return array("q", prompts[0]) if prompts and isinstance(prompts[0], list) else None
    except (TypeError, OverflowError):
        return None


def _texts(value: Any, depth: int) -> Iterator[str]:
    """The texts of a prompt. Images and other media are left out: their bytes say nothing about their tokens."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict) and depth:
        yield from _texts(value.get("content") or value.get("text"), depth - 1)
    elif isinstance(value, list) and depth and value and not isinstance(value[0], int):
        for each in value:
            yield from _texts(each, depth - 1)


def _max_new_tokens(request: Mapping[str, Any]) -> int:
    sampling = request.get("sampling_params")
    limits = map((sampling if isinstance(sampling, dict) else request).get, _LIMIT_FIELDS)
    return next((limit for limit in limits if isinstance(limit, int) and limit > 0), RESERVE_NEW_TOKENS)
