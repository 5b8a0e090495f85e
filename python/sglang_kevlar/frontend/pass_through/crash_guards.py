"""Refuses requests that pass through and are known to crash a worker's scheduler.

`frontend.wire_check` and `frontend.call_check` do that for requests that the frontend parses. Here only the JSON is
known, so only values that are wrong for every model are refused.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

_PROMPTS = ("text", "input_ids", "prompt", "input")
#: with any of these, a request may have an empty prompt
_OTHER_INPUTS = ("input_embeds", "image_data", "video_data", "audio_data", "images", "session_params", "messages")
_GRAMMARS = ("regex", "ebnf", "json_schema")
#: The routes to which these checks apply. Others use the same names for other things.
PATHS = frozenset({"/generate", "/encode", "/classify", "/v1/completions", "/v1/chat/completions", "/v1/embeddings"})


def problem(request: Any, vocab_size: int | None) -> str | None:
    """Why no worker may get this parsed body; None if one may. ``vocab_size``: None if it is not known."""
    return next(_problems(request, vocab_size), None) if isinstance(request, dict) else None


def _problems(request: Mapping[str, Any], vocab_size: int | None) -> Iterator[str]:
    for name in _PROMPTS:
        for prompt in _each_prompt(request.get(name)):
            if prompt in ("", []) and not any(request.get(other) for other in _OTHER_INPUTS):
                yield f"{name}: the prompt has no tokens"
            yield from _outside_vocabulary(name, prompt, vocab_size)
    if any(isinstance(start, int) and start < -1 for start in _listed(request.get("logprob_start_len"))):
        yield "logprob_start_len: it must be at least -1"
    for sampling in (request, *_listed(request.get("sampling_params"))):
        if isinstance(sampling, dict):
            yield from _sampling_problems(sampling, vocab_size)


def _sampling_problems(sampling: Mapping[str, Any], vocab_size: int | None) -> Iterator[str]:
    for name in _GRAMMARS:
        if isinstance(sampling.get(name), int | float | list):
            yield f"{name}: it must be a string"
    if sampling.get("min_new_tokens") or sampling.get("min_tokens"):
        yield from _outside_vocabulary("stop_token_ids", sampling.get("stop_token_ids"), vocab_size)


def _each_prompt(value: Any) -> list[Any]:
    is_batch = isinstance(value, list) and value and isinstance(value[0], str | list)
    return value if is_batch else [value]


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _outside_vocabulary(name: str, tokens: Any, vocab_size: int | None) -> Iterator[str]:
    for token in tokens if isinstance(tokens, list) else ():
        if isinstance(token, int) and not 0 <= token < (vocab_size or 1 << 31):
            yield f"{name}: token {token} is not in the model's vocabulary"
