"""Refuses or repairs relayed requests that are known to crash a worker's scheduler.

`server.message_validation` and `server.request_validation` do that for requests that the frontend parses. Here only the
JSON is known, so only values that are wrong for every model are refused.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

_PROMPTS = ("text", "input_ids", "prompt", "input")
#: with any of these, a request may have an empty prompt
_OTHER_INPUTS = ("input_embeds", "image_data", "video_data", "audio_data", "images", "session_params", "messages")
_GRAMMARS = ("regex", "ebnf", "json_schema")
#: grammars under which a text may end or continue, so that a minimum length changes the output
_OPEN_ENDED = ("regex", "ebnf")
#: The routes to which these checks apply. Others use the same names for other things.
PATHS = frozenset({"/generate", "/encode", "/classify", "/v1/completions", "/v1/chat/completions", "/v1/embeddings"})


def problem(request: Any, vocab_size: int | None) -> str | None:
    """Why no worker may get this parsed body; None if one may. ``vocab_size``: None if it is not known."""
    return next(_problems(request, vocab_size), None) if isinstance(request, dict) else None


def repair(request: Any) -> bool:
    """Remove a minimum length that stands beside a JSON grammar from this parsed body. Returns whether there was one.

    A worker crashes if the grammar allows only the end while the minimum forbids the end. The grammar already forbids
    the end before the value is complete, so the minimum does nothing else.
    """
    repaired = False
    for sampling in (request, *_listed(request.get("sampling_params"))) if isinstance(request, dict) else ():
        if isinstance(sampling, dict) and (minimum := _minimum_length(sampling)) and _has_json_grammar(sampling):
            del sampling[minimum]
            repaired = True
    return repaired


def _minimum_length(sampling: Mapping[str, Any]) -> str | None:
    """The name of the field that sets a minimum length, if there is one."""
    return next((name for name in ("min_new_tokens", "min_tokens") if sampling.get(name)), None)


def _has_json_grammar(sampling: Mapping[str, Any]) -> bool:
    wanted, choice = sampling.get("response_format"), sampling.get("tool_choice")
    forces_tool = bool(sampling.get("tools")) and (choice == "required" or isinstance(choice, dict))
    is_json = isinstance(wanted, dict) and wanted.get("type") in ("json_object", "json_schema")
    return forces_tool or is_json or bool(sampling.get("json_schema"))


def _problems(request: Mapping[str, Any], vocab_size: int | None) -> Iterator[str]:
    for name in _PROMPTS:
        if name not in request:
            continue
        prompts = _each_prompt(request[name])
        # A worker refuses a completion itself if all its prompts are empty.
        may_be_empty = any(request.get(other) for other in _OTHER_INPUTS) or (name == "prompt" and not any(prompts))
        for prompt in prompts:
            if prompt in ("", []) and not may_be_empty:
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
    if minimum := _minimum_length(sampling):
        if grammar := next((name for name in _OPEN_ENDED if sampling.get(name)), None):
            yield f"{minimum}: a worker crashes if the {grammar} is complete after fewer tokens; leave one of them out"
        yield from _outside_vocabulary("stop_token_ids", sampling.get("stop_token_ids"), vocab_size)


def _each_prompt(value: Any) -> list[Any]:
    is_batch = isinstance(value, list) and value and isinstance(value[0], str | list)
    return value if is_batch else [value]


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _outside_vocabulary(name: str, tokens: Any, vocab_size: int | None) -> Iterator[str]:
    if not isinstance(tokens, list):
        return
    end = vocab_size or 1 << 31
    with suppress(TypeError):
        if min(tokens, default=0) >= 0 and max(tokens, default=0) < end:
            return  # the loop would take longer than parsing the prompt
    for token in tokens:
        if isinstance(token, int) and not 0 <= token < end:
            yield f"{name}: token {token} is not in the model's vocabulary"
