"""What the benchmark asks of each interface. Both sides of a round get the same calls, which no earlier round had."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from kevlar_testing.e2e.images import IMAGE, png, url_of
from sglang_kevlar.verify.load.streams import random_prompt

VOCABULARY = 2048
WORDS = ("the", "of", "and", "to", "in", "is", "that", "it", "for", "as", "with", "was", "on", "be", "by", "at")
SCHEMA = {"type": "object", "properties": {"name": {"enum": WORDS}, "ok": {"type": "boolean"}}, "required": ["name"]}

#: a path and a body
Call = tuple[str, dict[str, Any]]


@dataclass(frozen=True)
class Case:
    name: str
    #: the calls of a round, which run at the same time
    calls: Callable[[random.Random], list[Call]]
    #: one of `pairs.PAIRS`
    pair: str = "server"
    #: how often a round repeats, so that it lasts long enough to be timed
    repeats: int = 1
    #: whether it takes so long that it runs once, without a warm-up
    runs_once: bool = False


def ids(chance: random.Random, tokens: int) -> list[int]:
    return random_prompt(chance, tokens, VOCABULARY)


def text(chance: random.Random, words: int) -> str:
    return " ".join(chance.choices(WORDS, k=words))


def generate(new_tokens: int, sampling: dict[str, Any] | None = None, **fields: Any) -> Call:
    parameters = {"max_new_tokens": new_tokens, "ignore_eos": True, **(sampling or {})}
    return "/generate", {"sampling_params": parameters, **fields}


def chat(contents: list[str], new_tokens: int, **fields: Any) -> Call:
    messages = [{"role": ("user", "assistant")[turn % 2], "content": each} for turn, each in enumerate(contents)]
    return "/v1/chat/completions", {"model": "model", "messages": messages, "max_tokens": new_tokens, **fields}


def batch_of_texts(prompts: int) -> Callable[[random.Random], list[Call]]:
    return lambda chance: [generate(4, text=[text(chance, 20) for _ in range(prompts)])]


def streams(count: int, new_tokens: int) -> Callable[[random.Random], list[Call]]:
    return lambda chance: [chat([text(chance, 20)], new_tokens, stream=True, ignore_eos=True) for _ in range(count)]


def agent_turn(cached_tokens: int) -> Callable[[random.Random], list[Call]]:
    history = ids(random.Random(0), cached_tokens)
    return lambda chance: [generate(1, input_ids=history + ids(chance, 20))]


def agent_turn_as_text(words: int) -> Callable[[random.Random], list[Call]]:
    history = text(random.Random(0), words)
    return lambda chance: [generate(1, text=f"{history} {text(chance, 20)}")]


def long_chat(messages: int) -> Callable[[random.Random], list[Call]]:
    history = [text(random.Random(number), 10) for number in range(messages)]
    return lambda chance: [chat([*history, text(chance, 10)], 4)]


def relayed(kilobytes: int) -> Callable[[random.Random], list[Call]]:
    return lambda chance: [chat([text(chance, 280 * kilobytes)], 4, stream=True) for _ in range(20)]


def image(side: int) -> Callable[[random.Random], list[Call]]:
    return lambda chance: [
        generate(4, text=f"{IMAGE}What?", image_data=url_of(png(side, side, chance.getrandbits(32))))
    ]


def response(chance: random.Random) -> list[Call]:
    options = {"model": "model", "max_output_tokens": 200, "stream": True, "store": False}
    return [("/v1/responses", {"input": text(chance, 20), **options})]


def with_schema(chance: random.Random) -> list[Call]:
    form = {"type": "json_schema", "json_schema": {"name": "answer", "schema": SCHEMA}}
    return [chat([text(chance, 20)], 30, response_format=form) for _ in range(8)]


CASES = (
    Case("one short request", lambda chance: [generate(4, text=text(chance, 20))], repeats=20),
    Case("one stream of 200 tokens", streams(1, 200)),
    Case("8 streams of 100 tokens", streams(8, 100)),
    Case("500 streams of 8 tokens", streams(500, 8)),
    Case("a streamed Response of 200 tokens", response),
    Case("2,000 tokens, not streamed", lambda chance: [generate(2000, input_ids=ids(chance, 20))]),
    Case("64 rollouts of 200 tokens", lambda chance: [generate(200, input_ids=ids(chance, 20)) for _ in range(64)]),
    Case("a batch of 100 texts", batch_of_texts(100), repeats=3),
    Case("a batch of 100 lists of ids", lambda c: [generate(4, input_ids=[ids(c, 20) for _ in range(100)])], repeats=3),
    Case("a batch of 2,000 texts", batch_of_texts(2000)),
    Case("`n` = 64", lambda chance: [generate(8, {"n": 64}, text=text(chance, 20))], repeats=3),
    Case("8 chats with a schema", with_schema),
    Case("stop strings", lambda chance: [generate(200, {"stop": ["END", "\n\n\n"]}, text=text(chance, 20))]),
    Case(
        "top-20 log-probabilities",
        lambda c: [generate(200, text=text(c, 20), return_logprob=True, top_logprobs_num=20)],
    ),
    Case("a chat of 500 messages", long_chat(500), repeats=3),
    Case("a turn after 10,000 cached tokens, as ids", agent_turn(10_000), repeats=10),
    Case("a turn after 100,000 cached tokens, as ids", agent_turn(100_000), repeats=3),
    Case("a turn after 20,000 cached words, as text", agent_turn_as_text(20_000), repeats=3),
    Case("a cold prompt of 100,000 tokens", lambda c: [generate(1, input_ids=ids(c, 100_000))], runs_once=True),
    Case("`/tokenize`", lambda chance: [("/tokenize", {"prompt": text(chance, 10_000)})], repeats=5),
    Case("a flush", lambda _: [("/flush_cache", {})], repeats=10),
    Case("an idle second", lambda _: []),
    Case("one embedding", lambda chance: [("/encode", {"text": text(chance, 20)})], "embedding", repeats=20),
    Case("100 embeddings", lambda c: [("/encode", {"text": [text(c, 20) for _ in range(100)]})], "embedding", 3),
    Case("an image of 64 x 64", image(64), "vision", repeats=5),
    Case("an image of 1,024 x 1,024", image(1024), "vision"),
    Case("one prompt in the `Engine`", lambda chance: [generate(4, prompt=text(chance, 20))], "engine", repeats=20),
    Case("200 prompts in the `Engine`", lambda c: [generate(4, prompt=[text(c, 20) for _ in range(200)])], "engine", 2),
    Case("the relay beside smg, bodies of 1 kB", relayed(1), "router", repeats=3),
    Case("the relay beside smg, bodies of 40 kB", relayed(40), "router", repeats=3),
    Case("the relay beside smg, bodies of 400 kB", relayed(400), "router"),
)
