"""The request features that the suite tests, each as a request whose responses can be compared."""

from __future__ import annotations

import base64
import json
import random
import struct
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import httpx

from kevlar_testing.conformance.client import ask

#: Output length. A fault has to hit a request during generation, even if the fault command is slow.
TOKENS = 300
_LIMITS = ("max_new_tokens", "max_tokens", "max_output_tokens", "num_predict")
#: Shared by all prompts, so that a prefix-aware router sends concurrent requests to the same worker.
PREFIX = "".join(f"import module_{i}\n\n\ndef value_{i}(self):\n    return module_{i}.call()\n\n\n" for i in range(6))
PROMPT = PREFIX + "def parse_arguments(self, argv, namespace=None):\n    for option in"
LONG_PROMPT = PREFIX + " ".join(
    f"import module_{i % 97} as m{i % 13}; value_{i % 31} = m{i % 13}.call({i % 7})" for i in range(90)
)
CHAT = [{"role": "user", "content": PREFIX + "Write a function that sorts a list."}]


@dataclass(frozen=True)
class Feature:
    name: str
    endpoint: str
    body: dict[str, Any]
    #: True: the response must equal the baseline. False: no token may be lost, duplicated or retracted.
    exact: bool = True
    #: What the request's grammar allows: a regex for ``text``, and for each other part of a `Choice` by its name.
    form: Mapping[str, str] = field(default_factory=dict)

    @property
    def stream(self) -> bool:
        return bool(self.body.get("stream"))

    @property
    def id(self) -> str:
        return f"{self.endpoint} {'stream' if self.stream else 'whole'}: {self.name}"


@dataclass(frozen=True)
class Facts:
    """Facts about the model that the features depend on, taken from one greedy response."""

    #: a piece of text that first appears late in the output
    stop: str
    #: a long stop string that begins early: the server has to hold back the partial match until it is decided
    long_stop: str
    #: a token that first appears late, and a token that appears early
    late_id: int
    early_id: int
    eos_id: int
    lora: str | None
    model: str
    #: the image placeholder in a prompt, if the model is multimodal
    image: str | None = None
    #: the output length of most requests
    tokens: int = TOKENS


def learn(
    url: str, hang: float, eos_id: int, lora: str | None, image: str | None = None, tokens: int = TOKENS
) -> Facts:
    """Raises RuntimeError when the server completes no text, HTTPError when it does not serve ``/v1/models``."""
    model = httpx.get(f"{url}/v1/models", timeout=hang).raise_for_status().json()["data"][0]["id"]
    answer = ask(url, "/generate", _limited(_native("probe", stream=False).body, tokens), hang)
    if not answer.done:
        body = _limited(_completions("probe", stream=False, model=model).body, tokens)
        answer = ask(url, "/v1/completions", body, hang)
    if not answer.done:
        raise RuntimeError(f"no answer of {url} to learn from: {answer.error or answer.broken}")
    # Only /generate gives the ids, and only its requests need them.
    text, ids = answer.choices[0].text, answer.choices[0].token_ids or [eos_id] * 6
    late = range(len(ids) * 6 // 10, len(ids))
    return Facts(
        stop=_first_seen(text, len(text) * 6 // 10, 6),
        long_stop=_first_seen(text, len(text) * 15 // 100, len(text) * 4 // 10),
        late_id=next((ids[i] for i in late if ids[i] not in ids[:i]), ids[-1]),
        early_id=ids[5],
        eos_id=eos_id,
        lora=lora,
        model=model,
        image=image,
        tokens=tokens,
    )


def _first_seen(text: str, start: int, length: int) -> str:
    """Return a substring of ``text`` whose first occurrence is at or after ``start``."""
    return next((p for i in range(start, len(text)) if text.find(p := text[i : i + length]) == i), text[-length:])


def _native(name: str, stream: bool = True, exact: bool = True, prompt: Any = PROMPT, **fields: Any) -> Feature:
    sampling = {"temperature": 0, "max_new_tokens": TOKENS, "ignore_eos": True, **fields.pop("sampling", {})}
    body = {"text": prompt, "sampling_params": sampling, "stream": stream, **fields}
    return Feature(name, "/generate", body, exact)


def _openai(name: str, endpoint: str, stream: bool = True, **fields: Any) -> Feature:
    body = {"temperature": 0, "max_tokens": TOKENS, "ignore_eos": True, "stream": stream, **fields}
    if stream:
        body["stream_options"] = {"include_usage": True}
    return Feature(name, endpoint, body)


def _completions(name: str, stream: bool = True, **fields: Any) -> Feature:
    return _openai(name, "/v1/completions", stream, **{"prompt": PROMPT, **fields})


def _chat(name: str, stream: bool = True, **fields: Any) -> Feature:
    # A grammar would otherwise apply only after the reasoning section of a reasoning model.
    return _openai(
        name,
        "/v1/chat/completions",
        stream,
        **{"messages": CHAT, "chat_template_kwargs": {"enable_thinking": False}, **fields},
    )


def features(facts: Facts) -> list[Feature]:
    """Return all features: streaming requests first, then non-streaming requests."""
    seeded = {"temperature": 0.8, "top_p": 0.9, "top_k": 40, "sampling_seed": 11}
    thought = r"<think>[a-z ]{600,600}</think>[a-z ]{500,500}"
    called = (
        r'<tool_call>\n\{"name": "lookup", "arguments": \{"words": \[("[a-z]{3,8}", ){40,40}"end"\]\}\}\n</tool_call>'
    )
    schema = {"type": "json_schema", "json_schema": {"name": "list", "schema": SCHEMA}}
    listed = [
        _native("greedy"),
        _native("greedy, long prompt", prompt=LONG_PROMPT),
        _native("seeded: temperature, top-p, top-k", sampling=seeded),
        _native("seeded: min-p", sampling={"temperature": 1.0, "min_p": 0.02, "sampling_seed": 12}),
        _native("sampled without a seed", exact=False, sampling={"temperature": 1.0}),
        _native("frequency penalty", sampling={"frequency_penalty": 0.7}),
        _native("presence penalty", sampling={"presence_penalty": 0.7}),
        _native("repetition penalty", sampling={"repetition_penalty": 1.3}),
        _native(
            "min new tokens", sampling={"min_new_tokens": facts.tokens * 2 // 3, "stop_token_ids": [facts.early_id]}
        ),
        _native("max tokens", sampling={"max_new_tokens": facts.tokens - 37}),
        _native("logit bias, ignore_eos", sampling={"logit_bias": {str(facts.eos_id): 9.0}}),
        _native("stop string", sampling={"stop": [facts.stop]}),
        _native("stop string, half of it said at the fault", sampling={"stop": [facts.long_stop]}),
        _native("stop token id", sampling={"stop_token_ids": [facts.late_id]}),
        _native("output log-probs", return_logprob=True),
        _native("top log-probs", return_logprob=True, top_logprobs_num=3),
        _native("prompt log-probs", return_logprob=True, logprob_start_len=0, top_logprobs_num=2),
        _native("regex", sampling={"regex": _REGEX}),
        _native("JSON schema", sampling={"json_schema": json.dumps(SCHEMA)}),
        _native("EBNF", sampling={"ebnf": 'root ::= ("red" | "green" | "blue" | " ")+'}),
        _native("n = 2", sampling={"n": 2}),
        _native("batch of 3", prompt=[PROMPT, PREFIX + "class Node:", PREFIX + "import os\n"]),
        _completions("greedy, usage"),
        _completions("log-probs", logprobs=2),
        _completions("stop string", stop=[facts.stop]),
        _completions("n = 2", n=2),
        _completions("batch of 2", prompt=[PROMPT, PREFIX + "class Node:"]),
        _chat("greedy, usage"),
        _chat("log-probs", logprobs=True, top_logprobs=2),
        _chat("JSON schema", response_format=schema),
        _chat("n = 2", n=2),
        _chat("tool call, required", **REQUIRED_CALL),
        _chat("tool call, parsed from text", tools=_TOOLS, regex=called),
        _chat("reasoning, parsed from text", regex=thought),
        Feature("greedy, usage", "/v1/messages", _MESSAGES | {"stream": True}),
        Feature("greedy, usage", "/v1/responses", _RESPONSES | {"stream": True}),
        Feature("greedy, usage", "/api/generate", _OLLAMA | {"stream": True}),
        _native("greedy", stream=False),
        _native("frequency penalty, prompt log-probs", False, sampling={"frequency_penalty": 0.7}, **_PROMPT_LOGPROBS),
        _native("seeded: temperature, top-p, top-k", stream=False, sampling=seeded),
        _native("JSON schema", stream=False, sampling={"json_schema": json.dumps(SCHEMA)}),
        _native("n = 2", stream=False, sampling={"n": 2}),
        _completions("greedy, usage", stream=False),
        _chat("tool call, required", stream=False, **REQUIRED_CALL),
        _chat("reasoning, parsed from text", stream=False, regex=thought),
        Feature("greedy, usage", "/v1/messages", _MESSAGES | {"stream": False}),
        Feature("greedy, usage", "/v1/responses", _RESPONSES | {"stream": False}),
        Feature("greedy, usage", "/api/generate", _OLLAMA | {"stream": False}),
    ]
    if facts.lora is not None:
        listed.insert(22, _native("LoRA adapter", lora_path=facts.lora))
    if facts.image is not None:
        listed += _about_images(facts.image)
    # The model name and the token limit are set here, because most features do not depend on them.
    named = {True: {}, False: {"model": facts.model}}
    return [
        replace(f, body=_limited(f.body, facts.tokens) | named[f.endpoint == "/generate"], form=_FORMS.get(f.name, {}))
        for f in listed
    ]


def _limited(body: dict[str, Any], tokens: int) -> dict[str, Any]:
    """Return ``body`` with the token limit ``tokens`` in place of `TOKENS`."""

    def changed(name: str, value: Any) -> Any:
        if isinstance(value, dict):
            return _limited(value, tokens)
        return tokens if name in _LIMITS and value == TOKENS else value

    return {name: changed(name, value) for name, value in body.items()}


def _about_images(placeholder: str) -> list[Feature]:
    """One image request for each API that accepts images, and one request with two images."""
    urls = [f"data:image/png;base64,{base64.b64encode(png(112, 56 + 28 * seed, seed)).decode()}" for seed in (0, 1)]
    prompt, question = PREFIX + placeholder, {"type": "text", "text": PREFIX + "What is it?"}
    chat = [{"role": "user", "content": [question, {"type": "image_url", "image_url": {"url": urls[0]}}]}]
    source = {"type": "base64", "media_type": "image/png", "data": urls[0].partition(",")[2]}
    messages = [{"role": "user", "content": [question, {"type": "image", "source": source}]}]
    parts = [{"type": "input_text", "text": question["text"]}, {"type": "input_image", "image_url": urls[0]}]
    seeded = {"temperature": 0.8, "sampling_seed": 3}
    return [
        _native("image", prompt=prompt, image_data=urls[:1]),
        _native("two images, seeded", prompt=prompt + placeholder, image_data=urls, sampling=seeded),
        _chat("image", messages=chat),
        Feature("image", "/v1/messages", _MESSAGES | {"messages": messages, "stream": True}),
        Feature("image", "/v1/responses", _RESPONSES | {"input": [{"role": "user", "content": parts}], "stream": True}),
        _native("image", False, prompt=prompt, image_data=urls[:1]),
        _chat("image", stream=False, messages=chat),
    ]


def png(width: int, height: int, seed: int) -> bytes:
    """Return a PNG image of random noise."""
    chance = random.Random(seed)
    rows = b"".join(b"\0" + chance.randbytes(3 * width) for _ in range(height))

    def chunk(kind: bytes, data: bytes) -> bytes:
        return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))

    header = struct.pack(">IIBBBBB", width, height, 8, 2, 0, 0, 0)
    parts = chunk(b"IHDR", header) + chunk(b"IDAT", zlib.compress(rows)) + chunk(b"IEND", b"")
    return b"\x89PNG\r\n\x1a\n" + parts


def selected(listed: list[Feature], patterns: list[str]) -> list[Feature]:
    """Return the features whose ``id`` contains one of the patterns, or all features if there is no pattern."""
    return [one for one in listed if not patterns or any(pattern in one.id for pattern in patterns)]


#: An array of fixed length: a model with random weights would otherwise choose any length.
_WORDS = {"type": "array", "items": {"type": "string", "minLength": 3, "maxLength": 8}, "minItems": 25, "maxItems": 25}
SCHEMA = {
    "type": "object",
    "properties": {"size": {"type": "integer", "minimum": 0, "maximum": 999}, "words": _WORDS},
    "required": ["size", "words"],
    "additionalProperties": False,
}
_TOOLS = [
    {
        "type": "function",
        "function": {
            "name": "lookup",
            "description": "Look words up.",
            "parameters": {
                "type": "object",
                "properties": {"words": _WORDS},
                "required": ["words"],
                "additionalProperties": False,
            },
        },
    }
]
_FIXED_ARGUMENTS = {"type": "object", "const": {"words": [f"word{number}" for number in range(TOKENS // 3)]}}
#: A tool call that outlasts the token limit. Its arguments are fixed, because a model with random weights would write
#: whitespace or a number beyond the range of floats. How much of such a number SGLang streams depends on timing.
REQUIRED_CALL = {
    "tools": [{"type": "function", "function": {"name": "lookup", "parameters": _FIXED_ARGUMENTS, "strict": True}}],
    "tool_choice": "required",
}
_REGEX = r"([a-z]{1,8} ){200}"
_STRING = r'"([^"\\]|\\.)*"'
#: At the token limit SGLang closes the open word, the array and the object of a call's arguments.
_CLOSED = r'(, "w?o?r?d?\d?")?\]\}$'
_FIRST_WORDS = "".join(f'(, "{word}"|(?={_CLOSED}))' for word in _FIXED_ARGUMENTS["const"]["words"][1:])
_CALL_NAME, _CALL_ARGUMENTS = "tool call 0 function", "tool call 0 arguments"
#: `Feature.form`, by the feature's name
_FORMS = {
    "regex": {"text": _REGEX},
    "EBNF": {"text": "(red|green|blue| )+"},
    "JSON schema": {"text": rf'\{{"size": ?\d{{1,3}}, ?"words": ?\[({_STRING}, ?){{24}}{_STRING}\]\}}'},
    "tool call, required": {_CALL_NAME: "lookup", _CALL_ARGUMENTS: rf'\{{"words": \["word0"{_FIRST_WORDS}{_CLOSED}'},
    "tool call, parsed from text": {
        _CALL_NAME: "lookup",
        _CALL_ARGUMENTS: r'\{"words": \[("[a-z]{3,8}", ){40}"end"\]\}',
    },
    "reasoning, parsed from text": {"reasoning": "[a-z ]{,600}", "text": "[a-z ]{,500}"},
}
_MESSAGES = {"messages": CHAT, "temperature": 0, "max_tokens": TOKENS}
_RESPONSES = {"input": "Sort a list.", "temperature": 0, "max_output_tokens": TOKENS}
_OLLAMA = {"prompt": PROMPT, "options": {"temperature": 0, "num_predict": TOKENS}}
_PROMPT_LOGPROBS = {"return_logprob": True, "logprob_start_len": 0}
