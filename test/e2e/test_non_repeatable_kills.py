"""Sampled chats of SmolLM2 through real kills, on an engine that never repeats itself (`sglang_cpu.non_repeatable`).

A response has to finish, be valid, and keep what its client had. This prints how many did:

./scripts/test test/e2e/test_non_repeatable_kills.py -m soak -s
"""

from __future__ import annotations

import functools
import json
import random
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path

import httpx
import jsonschema
import pytest

from kevlar_testing.conformance.client import Answer
from kevlar_testing.conformance.features import Feature
from kevlar_testing.e2e.worker_pool import Hit, WorkerPool
from kevlar_testing.plugins.tiers import short_and_soak
from sglang_cpu import non_repeatable

TEXT, SCHEMA, TOOL_CALL = "text", "schema", "forced tool call"
#: the share of the streams that has to finish valid
REQUIRED = {TEXT: 0.99, SCHEMA: 0.95, TOOL_CALL: 0.95}
STREAMS_PER_KIND, TEXT_TOKENS = 5, 32
PERSON = {
    "type": "object",
    "properties": {
        "name": {"type": "string"},
        "age": {"type": "integer", "minimum": 10, "maximum": 120},
        "pets": {"type": "array", "items": {"enum": ["cat", "cow", "dog"]}, "minItems": 2, "maxItems": 3},
    },
    "required": ["name", "age", "pets"],
    "additionalProperties": False,
}
_TOOL = {"type": "function", "function": {"name": "add_person", "parameters": PERSON, "strict": True}}
FIELDS = {
    TEXT: {"max_tokens": TEXT_TOKENS, "min_tokens": TEXT_TOKENS},
    SCHEMA: {"response_format": {"type": "json_schema", "json_schema": {"name": "person", "schema": PERSON}}},
    TOOL_CALL: {"tools": [_TOOL], "tool_choice": "required", "parallel_tool_calls": False},
}
CHAT = {"model": "m", "messages": [{"role": "user", "content": "Invent a person."}], "max_tokens": 200}
CHAT |= {"temperature": 0.8, "stream": True, "stream_options": {"include_usage": True}}


def outcome(kind: str, hit: Hit) -> str:
    """The client's `Answer` only ever grows, so the final one begins with what the client had at the kill."""
    if hit.final.error:
        return f"error: {hit.final.error.partition('cannot be resumed: ')[2][:80] or hit.final.error}"
    (choice,) = hit.final.choices
    assert hit.final.done and not hit.final.after_end and not hit.final.retracted, hit
    if kind == TEXT:
        assert choice.finish == "length", hit
    else:
        text = choice.text if kind == SCHEMA else choice.parts.get("tool call 0 arguments", "")
        try:
            jsonschema.validate(json.loads(text), PERSON)
        except (ValueError, jsonschema.ValidationError):
            assert choice.finish == "length", hit  # so small a model sometimes never ends a string
            return "ran into max_tokens"
    return "valid"


def _is_due(events: int, answers: Sequence[Answer]) -> bool:
    return all(answer.events >= events for answer in answers)


@pytest.mark.parametrize("mode", ["relay", "token"])
@pytest.mark.parametrize("kills", short_and_soak("KEVLAR_DEATHS", short=1, soak=20, timeout_each_s=300))
def test_sampled_chats_finish_valid_through_kills(tmp_path: Path, kills: int, mode: str) -> None:
    fetch = [sys.executable, Path(__file__).parents[2] / "tools" / "make_smollm2.py"]
    model = Path(subprocess.check_output(fetch, text=True).strip())
    flags = ("--tool-call-parser", "qwen", "--constrained-json-disable-any-whitespace", "--max-total-tokens", "8192")
    outcomes: defaultdict[str, Counter[str]] = defaultdict(Counter)
    chance = random.Random(1)
    with (
        WorkerPool(model, tmp_path, *flags, usual=(), env={non_repeatable.VARIABLE: "0.1"}) as pool,
        pool.router("--router-mode", mode) as router,
    ):
        pool.wait_ready()
        seeded = CHAT | {"stream": False, "stream_options": None, "max_tokens": 12, "temperature": 2, "seed": 1}
        replies = [httpx.post(f"{router.url}/v1/chat/completions", json=seeded, timeout=120) for _ in range(2)]
        assert len({reply.json()["choices"][0]["message"]["content"] for reply in replies}) == 2
        chats = [Feature(kind, "/v1/chat/completions", CHAT | fields) for kind, fields in FIELDS.items()]
        requests = [(router, chat) for chat in chats * STREAMS_PER_KIND]
        for kill in range(kills):
            pool.wait_ready()
            with pool.streams(kill % 2, requests, functools.partial(_is_due, chance.randint(3, 12))) as hits:
                pool.kill(kill % 2)
                pool.restart()
            for (_, chat), hit in zip(requests, hits, strict=True):
                if hit.was_mid_stream:
                    outcomes[chat.name][outcome(chat.name, hit)] += 1
            print(f"{mode}, {kill + 1} kills:", {kind: dict(each) for kind, each in outcomes.items()})
    for kind, share in REQUIRED.items():
        assert outcomes[kind]["valid"] >= max(1, share * outcomes[kind].total()), outcomes
