"""Requests that combine two or three fields as clients do, each field with a value that is valid by itself."""

from __future__ import annotations

import copy
import itertools
import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import httpx

SCHEMA = {
    "type": "object",
    "properties": {"name": {"type": "string", "maxLength": 5}, "age": {"type": "integer"}},
    "required": ["name"],
}
TOOL = {"type": "function", "function": {"name": "look", "description": "looks", "parameters": SCHEMA}}
TAG = {
    "type": "structural_tag",
    "structures": [{"begin": "<f>", "schema": SCHEMA, "end": "</f>"}],
    "triggers": ["<f>"],
}
#: The later grammars allow only one text, only a long text, or no text at all.
GRAMMARS: list[dict[str, Any]] = [
    {"json_schema": '{"type": "object", "properties": {"a": {"type": "integer"}}}'},
    {"ebnf": 'root ::= "yes" | "no"'},
    {"regex": "[a-z]{3,8}"},
    {"regex": "a"},
    {"regex": "a{40}"},
    {"regex": ""},
    {"json_schema": '{"$ref": "#"}'},
    {"json_schema": '{"type": "array", "minItems": 3, "maxItems": 2}'},
    {"json_schema": '{"enum": []}'},
]
SAMPLING: list[dict[str, Any]] = [
    {"temperature": 0},
    {"temperature": 0.01},
    {"temperature": 2},
    {"top_p": 0.9},
    {"top_p": 1e-6},
    {"top_k": 5},
    {"top_k": 1},
    {"min_p": 0.2},
    {"min_p": 1},
    {"min_new_tokens": 5},
    {"max_new_tokens": 1},
    {"max_new_tokens": 0},
    {"stop": ["a", "}"]},
    {"stop": ""},
    {"stop_token_ids": [71, 72]},
    {"stop_regex": "[a-c]+"},
    {"ignore_eos": True},
    {"no_stop_trim": True},
    {"frequency_penalty": 2},
    {"presence_penalty": -2},
    {"repetition_penalty": 2},
    {"repetition_penalty": 0.01},
    {"logit_bias": {"71": 100, "72": -100}},
    {"sampling_seed": 7},
    {"skip_special_tokens": False},
    {"n": 3},
]
BESIDE: list[dict[str, Any]] = [
    {"return_logprob": True, "top_logprobs_num": 3, "logprob_start_len": 0},
    {"return_logprob": True, "token_ids_logprob": [5, 6]},
    {"return_hidden_states": True},
    {"stream": True},
    {"text": ["Hi", "Hello there"]},
    {"text": None, "input_ids": [5, 6, 7]},
]
CHAT: list[dict[str, Any]] = [
    {"tools": [TOOL]},
    {"tools": [TOOL], "tool_choice": "required"},
    {"tools": [TOOL], "tool_choice": "none"},
    {"tools": [TOOL, TOOL], "tool_choice": {"type": "function", "function": {"name": "look"}}},
    {"tools": [], "tool_choice": "auto"},
    {"response_format": {"type": "json_object"}},
    {"response_format": {"type": "json_schema", "json_schema": {"name": "person", "schema": SCHEMA}}},
    {"response_format": TAG},
    {"stop": ["a", "}"]},
    {"n": 2},
    {"logprobs": True, "top_logprobs": 3},
    {"stream": True},
    {"stream": True, "stream_options": {"include_usage": True, "continuous_usage_stats": True}},
    {"temperature": 0, "seed": 5},
    {"max_tokens": 1},
    {"min_tokens": 5},
    {"logit_bias": {"71": 100}},
    {
        "continue_final_message": True,
        "messages": [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "a"}],
    },
    {"reasoning_effort": "low"},
    {"parallel_tool_calls": False},
]


@dataclass(frozen=True)
class Combination:
    path: str
    body: dict[str, Any]
    #: the combined fields
    fields: tuple[dict[str, Any], ...]

    def send(self, client: httpx.Client) -> httpx.Response:
        return client.post(self.path, json=self.body)

    def __str__(self) -> str:
        return f"{self.path} {self.fields}"


def every_combination() -> Iterator[Combination]:
    """All pairs of fields, and each grammar with every pair of other fields."""
    pairs = itertools.product(GRAMMARS, SAMPLING)
    triples = ((grammar, *two) for grammar in GRAMMARS for two in itertools.combinations(SAMPLING, 2))
    for fields in (*pairs, *itertools.combinations(SAMPLING, 2), *triples):
        yield _native(fields, {})
    for fields in itertools.product([*GRAMMARS, *SAMPLING], BESIDE):
        yield _native(fields[:1], fields[1])
    for fields in (*itertools.combinations(CHAT, 2), *itertools.combinations(CHAT, 3)):
        body: dict[str, Any] = {"model": "m", "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 12}
        for field in fields:
            body |= copy.deepcopy(field)
        yield Combination("/v1/chat/completions", body, fields)


def _native(fields: tuple[dict[str, Any], ...], beside: dict[str, Any]) -> Combination:
    params: dict[str, Any] = {"max_new_tokens": 12}
    for field in fields:
        params |= field
    body = {"text": "Hi", "sampling_params": params, **beside}
    return Combination(
        "/generate", {name: value for name, value in body.items() if value is not None}, (*fields, beside)
    )


def some_of(count: int, seed: int) -> list[Combination]:
    """A random sample, plus the combinations that once crashed groups."""
    ended = [_native(({"max_new_tokens": 0},), {"return_logprob": True, "top_logprobs_num": 3})]
    return [*ended, *random.Random(seed).sample(list(every_combination()), count)]
