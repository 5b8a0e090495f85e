"""Relayed chats in bf16, sampled without seeds, through ``KEVLAR_DEATHS`` kills: how many finish, by where they were
hit.

An unfinished tool call or schema is generated again with the router's seed. In bf16 the other batch may round a logit
differently, and so sample another token; that stream has to end with an error.
"""

from __future__ import annotations

import functools
import json
import random
import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from tokenizers import Tokenizer

from kevlar_testing.conformance.client import Answer, Choice
from kevlar_testing.conformance.features import Feature
from kevlar_testing.e2e.worker_pool import PARSERS, Hit, WorkerPool, redirected
from kevlar_testing.plugins.tiers import short_and_soak

TEXT, TOOL_CALL, SCHEMA, HELD = "text or reasoning", "tool call", "schema", "held tool call"
#: the share of the streams that has to finish, by where they were hit
REQUIRED = {TEXT: 0.99, TOOL_CALL: 0.9, SCHEMA: 0.9, HELD: 1.0}
#: Fewer kills give too small a sample for those shares.
SAMPLE_KILLS = 100
TEXT_TOKENS, WORDS, WORD = 60, 6, "[a-z]{8}"
#: A value has a fixed size, so any character that is lost or repeated makes it invalid.
_WORDS = {"type": "array", "items": {"type": "string", "pattern": f"^{WORD}$"}, "minItems": WORDS, "maxItems": WORDS}
_VALUE = {"type": "object", "properties": {"words": _WORDS}, "required": ["words"], "additionalProperties": False}
_CALL = {
    "tools": [{"type": "function", "function": {"name": "lookup", "parameters": _VALUE, "strict": True}}],
    "tool_choice": "required",
    "parallel_tool_calls": False,
    "stop_token_ids": [6],  # </tool_call>, after which the tiny model would not stop
}
_FORMAT = {"response_format": {"type": "json_schema", "json_schema": {"name": "words", "schema": _VALUE}}}
_NO_THINKING = {"chat_template_kwargs": {"enable_thinking": False}}
#: The tiny model ends its reasoning only with a bias. It would write the other markers anywhere.
END_OF_REASONING, OTHER_MARKERS = 4, (0, 1, 2, 3, 5, 6)
TEXT_CHATS, STREAMED_CHATS = 4, 8
#: The end of the delivered text is searched for again, if it has enough different characters to be no coincidence.
TAIL_CHARACTERS, DISTINCT_CHARACTERS = 32, 14


def chats(model: Path) -> list[Feature]:
    """The requests for each kill. Those after `STREAMED_CHATS` go to a router with --hold-tool-calls."""
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    texts = tokenizer.decode_batch([[token] for token in range(tokenizer.get_vocab_size())])
    # The tiny model would fill JSON with whitespace, and spell markers with several tokens.
    banned = {token: -100 for token, text in enumerate(texts) if text.isspace() or "<" in text}
    banned |= dict.fromkeys(OTHER_MARKERS, -50)
    body = {"model": "m", "messages": [{"role": "user", "content": "Name some words."}], "max_tokens": 400}
    body |= {"temperature": 0.7, "top_p": 0.95, "stream": True, "stream_options": {"include_usage": True}}

    def chat(name: str, fields: dict[str, Any], end_of_reasoning: int) -> Feature:
        bias = {str(token): value for token, value in (banned | {END_OF_REASONING: end_of_reasoning}).items()}
        return Feature(name, "/v1/chat/completions", body | fields | {"logit_bias": bias})

    listed = [chat(TEXT, {"max_tokens": TEXT_TOKENS}, 5)] * TEXT_CHATS
    for name, fields in ((TOOL_CALL, _CALL), (SCHEMA, _FORMAT), (HELD, _CALL)):
        listed += [chat(name, fields | _NO_THINKING, 0), chat(name, fields, 7)]
    return listed


def place(feature: Feature, at_kill: Choice) -> str:
    """Where a stream was hit. The client cannot see whether a held call has begun."""
    in_value = {TOOL_CALL: "tool call 0 function" in at_kill.parts, SCHEMA: bool(at_kill.text), HELD: True}
    return feature.name if in_value.get(feature.name) else TEXT


def problem(feature: Feature, hit: Hit) -> str:
    """What is wrong with a response that has no error; empty if nothing is."""
    final = hit.final
    if not final.done or final.after_end or not final.usage:
        return "it has no regular end"
    (choice,) = final.choices
    for before, whole in zip(_texts(hit.at_kill.choice(0)), _texts(choice), strict=True):
        for part in (before[:TAIL_CHARACTERS], before[-TAIL_CHARACTERS:]):
            if len(set(part.replace("</think>", ""))) >= DISTINCT_CHARACTERS and whole.count(part) > 1:
                return f"{part!r} is repeated"
    if feature.name == TEXT:
        return "" if (choice.finish, final.usage[1]) == ("length", TEXT_TOKENS) else "its length is wrong"
    if feature.name == SCHEMA:
        return "" if choice.finish == "stop" and _is_valid(choice.text) else "its JSON is invalid"
    calls = {name: text for name, text in choice.parts.items() if name != "reasoning"}
    is_valid = _is_valid(calls.pop("tool call 0 arguments", "")) and calls == {"tool call 0 function": "lookup"}
    return "" if choice.finish == "tool_calls" and is_valid else "its tool call is invalid"


def _texts(choice: Choice) -> tuple[str, str]:
    return choice.parts.get("reasoning", ""), choice.text


def _is_valid(text: str) -> bool:
    try:
        value = json.loads(text)
    except ValueError:
        return False
    return len(value.get("words", ())) == WORDS and all(re.fullmatch(WORD, word) for word in value["words"])


def _is_due(events: int, answers: Sequence[Answer]) -> bool:
    return all(answer.events for answer in answers) and all(one.events >= events for one in answers[:STREAMED_CHATS])


@pytest.mark.parametrize("kills", short_and_soak("KEVLAR_DEATHS", short=3, soak=SAMPLE_KILLS, timeout_each_s=60))
def test_sampled_chats_in_bf16_finish_through_kills(models: Path, tmp_path: Path, kills: int) -> None:
    flags = (*PARSERS, "--constrained-json-disable-any-whitespace")
    outcomes: defaultdict[str, Counter[str]] = defaultdict(Counter)
    wrong, chance = [], random.Random(1)
    with (
        WorkerPool(models / "llama-bf16", tmp_path, *flags, count=3, dtype="bfloat16", usual=()) as pool,
        pool.router("--router-mode", "relay") as router,
        pool.router("--router-mode", "relay", "--hold-tool-calls") as holding,
    ):
        requests = [
            (router if i < STREAMED_CHATS else holding, one) for i, one in enumerate(chats(models / "llama-bf16"))
        ]
        for kill in range(kills):
            victim = kill % 3
            pool.wait_ready(victim, (victim + 1) % 3)
            epochs = {one: one.group(victim)["epoch"] for one in (router, holding)}
            with pool.streams(victim, requests, functools.partial(_is_due, chance.randint(2, 30))) as hits:
                pool.kill(victim)
                pool.restart()
            migrated = sum(redirected(one, victim, epoch) for one, epoch in epochs.items())
            assert migrated >= sum(hit.was_mid_stream for hit in hits)
            for (_, feature), hit in zip(requests, hits, strict=True):
                is_refused = "cannot be resumed" in hit.final.error and not hit.final.done
                if not is_refused and (why := hit.final.error or problem(feature, hit)):
                    wrong.append(f"kill {kill}, {feature.name}: {why}: {hit}")
                elif hit.was_mid_stream:
                    outcomes[place(feature, hit.at_kill.choice(0))][_outcome(hit.final)] += 1
            print(f"{kill + 1} kills, {len(wrong)} wrong:", {name: dict(each) for name, each in outcomes.items()})
    assert not wrong, "\n".join(wrong)
    for name, share in REQUIRED.items():
        required = share * outcomes[name].total() if kills >= SAMPLE_KILLS or share == 1 else 0
        assert outcomes[name]["finished"] >= max(1, required), f"{name}: {outcomes[name]}"


def _outcome(answer: Answer) -> str:
    return answer.error.partition("cannot be resumed: ")[2].partition('"')[0] or "finished"
