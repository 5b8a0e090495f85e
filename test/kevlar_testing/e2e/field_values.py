"""Requests with every field of every route at and past its bounds, generated from the server's OpenAPI schema."""

from __future__ import annotations

import copy
import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import httpx

SAMPLING = {"max_new_tokens": 2, "temperature": 0}
CHAT = {"model": "m", "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 2}

#: a valid request for each route. An unlisted route gets a body with only the field under test.
GOOD: dict[str, dict[str, Any]] = {
    "/generate": {"input_ids": [5, 6], "sampling_params": SAMPLING},
    "/encode": {"input_ids": [5, 6]},
    "/classify": {"input_ids": [5, 6]},
    "/vertex_generate": {"instances": [{"text": "Hi"}], "parameters": {"sampling_params": SAMPLING}},
    "/v1/completions": {"model": "m", "prompt": "Hi", "max_tokens": 2},
    "/v1/chat/completions": CHAT,
    "/invocations": CHAT,
    "/v1/messages": CHAT,
    "/v1/messages/count_tokens": CHAT,
    "/v1/responses": {"model": "m", "input": "Hi", "max_output_tokens": 2, "store": False},
    "/v1/score": {"model": "m", "query": "Hi", "items": ["a", "b"], "label_token_ids": [5, 6]},
    "/v1/embeddings": {"model": "m", "input": "Hi"},
    "/v1/classify": {"model": "m", "input": "Hi"},
    "/v1/rerank": {"query": "Hi", "documents": ["a", "b"]},
    "/v1/tokenize": {"model": "m", "prompt": "Hi"},
    "/v1/detokenize": {"model": "m", "tokens": [5, 6]},
    "/api/chat": {**CHAT, "stream": False, "options": {"num_predict": 2}},
    "/api/generate": {"model": "m", "prompt": "Hi", "stream": False, "options": {"num_predict": 2}},
    "/api/show": {"model": "m"},
    "/parse_function_call": {"text": "a", "tools": []},
    "/separate_reasoning": {"text": "a", "reasoning_parser": "qwen3"},
    "/slow_down": {"forward_sleep_time": None},
}

#: operator routes that affect all clients by design, so the server cannot refuse such a call as a mistake
OPERATORS = {
    "/abort_request": "ends the requests that it names, or all",
    "/pause_generation": "holds all requests up",
    "/continue_generation": "belongs to the one before",
    "/release_memory_occupation": "asks for a server without work",
    "/resume_memory_occupation": "belongs to the one before",
    "/update_weight_version": "ends all requests, unless it is told not to",
    "/slow_down": "makes every step slower",
    "/configure_logging": "may write every request into the log",
    "/kevlar/groups/{group}/drain": "moves all requests of a group",
    "/kevlar/groups/{group}/undrain": "belongs to the one before",
    "/kevlar/groups/{group}/restart": "moves all requests of a group",
    "/kevlar/weights": "exchanges the weights",
    "/load_lora_adapter_from_tensors": "takes a pickle",
    "/update_weights_from_tensor": "takes a pickle",
    "/update_weights_from_ipc": "takes a pickle",
}


@dataclass(frozen=True)
class FieldValue:
    method: str
    path: str
    body: dict[str, Any] | None
    #: the body field under test, for failure messages
    field: str = ""

    def send(self, client: httpx.Client) -> int:
        return client.request(self.method, self.path, json=self.body).status_code

    def __str__(self) -> str:
        value = "" if self.body is None else repr(_at(self.body, self.field))[:80]
        return f"{self.method.upper()} {self.path} {self.field}={value}"


def values(vocabulary: int, context: int) -> list[Any]:
    """Values at and past every bound that a field of any type may have."""
    numbers = [-(2**63), -100, -1, 0, 1, vocabulary - 1, vocabulary, context, 2**31, 2**63, 0.5, 1e308]
    lists = [[], [[]], [[5], []], [5, -100], [vocabulary], [vocabulary - 1], [2**63], ["a"], [None], [{}]]
    return [None, True, *numbers, "", "a", "\x00", *lists, {}, {"a": 1}, {"-1": 1.0}, {str(vocabulary): 1.0}]


def every_field(api: dict[str, Any], sampling: list[str], vocabulary: int, context: int) -> Iterator[FieldValue]:
    """``api``: the server's openapi.json. ``sampling``: the fields of SGLang's sampling parameters."""
    for path, operations in api["paths"].items():
        if path in OPERATORS or "{" in path:
            continue
        # The other HTTP methods of a route share its handler.
        method = "post" if "post" in operations else next(iter(operations))
        good = GOOD.get(path, {})
        yield FieldValue(method, path, good or None)
        fields = _fields(api, operations[method])
        nested = [f"sampling_params.{name}" for name in sampling] if "sampling_params" in good else []
        for field in [*fields, *nested]:
            for value in values(vocabulary, context):
                body = copy.deepcopy(good)
                _at(body, field, value)
                yield FieldValue(method, path, body, field)


def sample(requests: list[FieldValue], share: float, seed: int) -> list[FieldValue]:
    """A random sample of the requests, in random order; another seed selects another sample."""
    return random.Random(seed).sample(requests, round(len(requests) * share))


def _fields(api: dict[str, Any], operation: dict[str, Any]) -> list[str]:
    content = operation.get("requestBody", {}).get("content", {}).get("application/json", {}).get("schema", {})
    schemas = [content, *content.get("anyOf", [])]
    names = [schema["$ref"].rpartition("/")[2] for schema in schemas if "$ref" in schema]
    return [field for name in names for field in api["components"]["schemas"][name].get("properties", {})]


def _at(body: dict[str, Any], field: str, *value: Any) -> Any:
    """Return the value of ``body`` at the path ``field`` (``a.b``). If ``value`` is given, set it first."""
    *outer, name = field.split(".")
    for part in outer:
        body = body[part]
    if value:
        body[name] = value[0]
    return body.get(name)
