#!/usr/bin/env python3
"""Send the same requests to an SGLang worker and to a router in front of it, and list how the responses differ.

    python tools/differential.py --worker http://127.0.0.1:30001 --router http://127.0.0.1:30000

The router must have no other worker, and no other client may use either. Ids, times, the points at which a stream is
cut into events, and the router's documented additions do not count. The exit status is 1 if anything else differs.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
import urllib.error
import urllib.request
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple, TypeAlias

Json: TypeAlias = dict[str, Any]

TIMEOUT_S = 120
#: by how much log-probabilities and embeddings may differ, because the batch changes their rounding
TOLERANCE = 1e-3
#: fields whose presence counts, and whose value does not
_VOLATILE = re.compile(
    r"(\w+_)?id|created(_at)?|completed_at|sequence_number|\w*(latency|_ts|_time|_duration|_wait|_queue|throughput)"
)
#: durations that a worker leaves out at random, when rounding makes one of them negative
_SOMETIMES = frozenset({"before_queue", "after_prefill"})
#: fields that an event continues, where other fields replace the value of earlier events
_CONTINUED = frozenset({"content", "reasoning_content", "text", "arguments", "thinking", "partial_json", "response"})
_HEX_ID = re.compile(r"[0-9a-f]{24,32}")


class Request(NamedTuple):
    path: str
    body: Json
    headers: Mapping[str, str] = {}

    def __str__(self) -> str:
        return f"{self.path} {json.dumps(self.body)[:300]}"


# ---- the requests

_PROMPT = "def parse(self):"
_MESSAGES = [{"role": "user", "content": "hi"}]
_SCHEMA = {
    "type": "object",
    "properties": {"a": {"enum": ["x", "y"]}},
    "required": ["a"],
    "additionalProperties": False,
}
_TOOL = {"name": "f", "description": "Does f.", "parameters": _SCHEMA}
_TOOLS = [{"type": "function", "function": _TOOL}]
#: for a worker that obeys seeds
_SEEDED: list[Json] = [
    {"temperature": 1},
    {"temperature": 0.7, "top_p": 0.9},
    {"temperature": 1, "top_k": 5},
    {"temperature": 1, "n": 3},
]
_SAMPLING: list[Json] = [
    {},
    {"stop": ["e", "self"]},
    {"stop": "e", "no_stop_trim": True},
    {"stop_token_ids": [5]},
    {"ignore_eos": True},
    {"logit_bias": {"300": 100}},
    {"repetition_penalty": 1, "frequency_penalty": 0},
    {"skip_special_tokens": False},
    {"regex": "[a-c]{5}"},
    # Only the scheduler finds these errors, after a stream has begun.
    {"regex": "("},
    {"ebnf": "root ::= undefined"},
    {"json_schema": "{"},
    {"n": 2},
    {"top_p": 7},
    {"temperature": -1},
]
_GENERATE: list[Json] = [
    {"text": [_PROMPT, "x"]},
    {"text": None, "input_ids": [5, 6, 7]},
    {"text": "word " * 40_000},
    {"return_logprob": True},
    {"return_logprob": True, "top_logprobs_num": 2, "return_text_in_logprobs": True},
    {"return_logprob": True, "logprob_start_len": 0, "token_ids_logprob": [5]},
    {"return_prompt_token_ids": True},
    {"return_hidden_states": True},
    {"lora_path": "unknown"},
    {"priority": 1},
    {"cache_salt": "a"},
    {"log_metrics": False},
    {"a_field_of_no_release": 1},
]
_OPENAI: list[Json] = [
    {"max_tokens": 0},
    {"max_tokens": 10**6},
    {"min_tokens": 6},
    {"n": 0},
    {"stream_options": {"include_usage": True}},
    {"stream_options": {"include_usage": True, "continuous_usage_stats": True}},
    {"return_cached_tokens_details": True},
    {"return_token_ids": True},
    {"user": "u"},
    {"model": "m:unknown"},
]
_COMPLETIONS: list[Json] = [{"echo": True}, {"logprobs": 2}, {"prompt": [[5, 6], [7]]}, {"prompt": ""}]
_CHAT: list[Json] = [
    # A stream lacks the log-probabilities of an event without text, so each token has to have some.
    {"logprobs": True, "top_logprobs": 2, "regex": "[a-c]{40}"},
    {"messages": [{"role": "system", "content": "Be brief."}, *_MESSAGES]},
    {"messages": [{"role": "user", "content": [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]}]},
    {"messages": [*_MESSAGES, {"role": "assistant", "content": "Yes", "reasoning_content": "hm"}]},
    {"messages": [*_MESSAGES, {"role": "assistant", "content": "Yes"}], "continue_final_message": True},
    {"messages": []},
    {"messages": 5},
    {"tools": _TOOLS},
    {"tools": _TOOLS, "tool_choice": "none"},
    {"tools": _TOOLS, "tool_choice": "required", "max_tokens": 40},
    {"response_format": {"type": "json_schema", "json_schema": {"name": "s", "schema": _SCHEMA}}, "max_tokens": 20},
    {"thinking": {"type": "disabled"}},
    {"reasoning_effort": "low"},
    {"separate_reasoning": False},
    {"chat_template_kwargs": {"enable_thinking": False}},
    {"reasoning_effort": "off"},
    {"max_completion_tokens": 3},
    {"max_completion_tokens": 0},
    {"return_meta_info": True},
]
_RESPONSES: list[Json] = [
    {},
    {"instructions": "Be brief."},
    {"tools": [{"type": "function", **_TOOL}]},
    {"previous_response_id": "resp_unknown"},
]
_ANTHROPIC: list[Json] = [
    {},
    {"system": "Be brief."},
    {"stop_sequences": ["e"]},
    {"tools": [{"name": "f", "input_schema": _SCHEMA}]},
    {"thinking": {"type": "enabled"}},
    {"thinking": {"type": "adaptive", "display": "updates"}},
]
#: Some of these crash a worker before SGLang 1.0.
_EXTREME: list[Json] = [
    {"top_k": 2**40, "temperature": 1, "seed": 1},
    {"data_parallel_rank": 3},
    {"n": 129},
    {"logprobs": True, "top_logprobs": -1},
    {"logit_bias": {"300": 1e35}},
]


def catalogue(worker: str) -> Iterator[Request]:
    """Return valid and invalid requests to every route that generates or tokenizes, for the worker at this URL."""
    with urllib.request.urlopen(f"{worker}/server_info", timeout=TIMEOUT_S) as response:
        info = json.load(response)
    model = info["served_model_name"] or info["model_path"]
    is_before_1_0 = info["version"].startswith("0.")
    extreme = [] if is_before_1_0 else _EXTREME
    seeded = [] if is_before_1_0 and not info.get("enable_deterministic_inference") else _SEEDED
    greedy = {"temperature": 0, "max_new_tokens": 8}
    openai = {"model": model, "temperature": 0, "max_tokens": 8}
    sampled = [*_SAMPLING, *({**each, "seed": 1} for each in seeded), *_OPENAI]
    native = [*_SAMPLING, *({**each, "sampling_seed": 1} for each in seeded), {"json_schema": json.dumps(_SCHEMA)}]
    ollama = {"model": model, "options": {"temperature": 0, "num_predict": 8}}
    routes: dict[str, tuple[Json, list[Json]]] = {
        "/generate": (
            {"text": _PROMPT, "sampling_params": greedy},
            [*({"sampling_params": greedy | each} for each in native), *_GENERATE],
        ),
        "/v1/completions": ({**openai, "prompt": _PROMPT}, [*sampled, *_COMPLETIONS]),
        "/v1/chat/completions": ({**openai, "messages": _MESSAGES}, [*sampled, *_CHAT, *extreme]),
        "/v1/responses": ({"model": model, "input": "hi", "temperature": 0, "max_output_tokens": 16}, _RESPONSES),
        "/v1/messages": ({**openai, "messages": _MESSAGES}, _ANTHROPIC),
    }
    for path, (usual, variants) in routes.items():
        for variant in variants:
            for stream in (False, True):
                yield Request(path, {**usual, **variant, "stream": stream})
    # Ollama's streams are left out: SGLang's own lose their last piece of text.
    yield Request("/api/generate", {**ollama, "prompt": _PROMPT, "stream": False})
    yield Request("/api/chat", {**ollama, "messages": _MESSAGES, "stream": False})
    yield Request("/v1/chat/completions", {**openai, "messages": _MESSAGES}, {"X-Data-Parallel-Rank": "0"})
    yield Request("/v1/messages/count_tokens", {"model": model, "messages": _MESSAGES})
    yield Request("/v1/tokenize", {"prompt": _PROMPT})
    yield Request("/v1/tokenize", {"messages": _MESSAGES, "tools": _TOOLS})
    yield Request("/v1/detokenize", {"tokens": [5, 6, 7]})
    yield Request("/v1/score", {"model": model, "query": "a", "items": ["b", "c"], "label_token_ids": [5, 6]})
    yield Request("/v1/embeddings", {"model": model, "input": "a"})
    yield Request("/encode", {"text": "a"})


# ---- the comparison


def ask(url: str, request: Request) -> Json:
    """The response, with the events of a stream joined."""
    headers = {"Content-Type": "application/json", **request.headers}
    asked = urllib.request.Request(url + request.path, json.dumps(request.body).encode(), headers)
    try:
        response = urllib.request.urlopen(asked, timeout=TIMEOUT_S)
    except urllib.error.HTTPError as refusal:
        response = refusal
    with response:
        text, kind = response.read().decode(), response.headers.get_content_type()
    body: Any = text
    if kind == "text/event-stream":
        body = _joined((line[6:] for line in text.splitlines() if line.startswith("data: ")), request.path)
    elif kind == "application/json":
        body = json.loads(text)
        if isinstance(body, dict) and body.get("object") == "error":
            body.pop("error", None)  # which the router adds for OpenAI's clients
    return {"status": response.status, "type": kind, "body": body}


def _joined(events: Iterable[str], path: str) -> Json:
    """One value for each type of event and each choice."""
    joined: Json = {}
    for data in events:
        event = {"type": data} if data == "[DONE]" else json.loads(data)
        for choice in event.pop("choices", None) or ():
            key = f"choice {choice['index']}"
            joined[key] = _continued(joined.get(key), choice)
        key = f"{event.get('type', 'event')} {event.get('index', '')}"
        if path == "/generate" and len(event.get("output_ids", ())) == event.get("meta_info", {}).get(
            "completion_tokens"
        ):
            # The event repeats the whole response. Only the first one says when it was sent.
            joined[key] = {**event, "meta_info": {**joined.get(key, {}).get("meta_info", {}), **event["meta_info"]}}
        else:
            joined[key] = _continued(joined.get(key), event)
    return joined


def _continued(before: Any, new: Any, name: str = "") -> Any:
    if isinstance(before, dict) and isinstance(new, dict):
        return {**before, **{key: _continued(before.get(key), value, key) for key, value in new.items()}}
    if isinstance(before, list) and isinstance(new, list):
        if name == "tool_calls" and before[-1]["index"] == new[0]["index"]:
            return [*before[:-1], _continued(before[-1], new[0]), *new[1:]]
        return new if name == "weight_versions" or name.startswith(("input_", "prompt_")) else before + new
    if isinstance(before, str) and isinstance(new, str) and name in (*_CONTINUED, "delta"):
        return before + new
    return before if new is None else new


def differences(worker: Any, router: Any, path: str = "") -> Iterator[str]:
    if isinstance(worker, dict) and isinstance(router, dict):
        for name in {**worker, **router}:
            if name in _SOMETIMES:
                continue
            if (name in worker) != (name in router):
                yield f"{path}.{name}: only from the {'worker' if name in worker else 'router'}"
            elif not _VOLATILE.fullmatch(name):
                yield from differences(worker[name], router[name], f"{path}.{name}")
    elif isinstance(worker, list) and isinstance(router, list) and len(worker) == len(router):
        for index, pair in enumerate(zip(worker, router, strict=True)):
            yield from differences(*pair, f"{path}[{index}]")
    elif not _are_equal(worker, router):
        yield f"{path}: {str(worker)[:200]!r} from the worker, {str(router)[:200]!r} from the router"


def _are_equal(worker: Any, router: Any) -> bool:
    if isinstance(worker, float) and isinstance(router, float):
        return abs(worker - router) <= TOLERANCE
    if isinstance(worker, str) and isinstance(router, str):
        return _HEX_ID.sub("", worker) == _HEX_ID.sub("", router)
    return bool(worker == router)


def compare(worker: str, router: str, requests: Iterable[Request]) -> list[str]:
    """A paragraph for each request whose responses differ."""
    found = []
    for request in requests:
        ask(worker, request)  # so that both of the next two find its prompt cached
        responses = [ask(worker, request), ask(router, request)]
        if "All loaded adapters" in str(responses[0]):  # the router words this refusal itself, without that list
            responses = [{"status": each["status"], "refuses": "never been loaded" in str(each)} for each in responses]
        if lines := list(differences(*responses)):
            found.append("\n    ".join([str(request), *lines[:5]]))
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--worker", required=True, metavar="URL")
    parser.add_argument("--router", required=True, metavar="URL")
    args = parser.parse_args()
    requests = list(catalogue(args.worker))
    found = compare(args.worker.rstrip("/"), args.router.rstrip("/"), requests)
    print(*found, f"{len(found)} of {len(requests)} responses differ", sep="\n")
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
