"""The catalogue of request features, as HTTP requests whose responses can be compared.

A case runs without a failure, and again while its group crashes; `Answer.difference` says how the two differ.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any

import httpx

from kevlar_testing.conformance import client as wire
from kevlar_testing.conformance.features import features, learn
from kevlar_testing.conformance.verdict import first_difference

PROMPT = "def parse_arguments(self, argv, namespace=None):\n    for option in"
LONG_PROMPT = " ".join(
    f"import module_{i % 97} as m{i % 13}; value_{i % 31} = m{i % 13}.call({i % 7})" for i in range(90)
)
#: flags of a server that serves the whole catalogue, some of it in chunks or after queueing
FLAGS = ("--enable-deterministic-inference", "--chunked-prefill-size", "256", "--max-running-requests", "16")
FLAGS += ("--reasoning-parser", "qwen3", "--tool-call-parser", "qwen")
#: With the default, a response that is not streamed would have only its first token in the journal at a kill.
FLAGS += ("--journal-interval", "4")
#: Range for the tokens that all streams of the catalogue have together at a kill. Most requests are then unfinished.
KILL_AT_TOKENS = (1, 400)
#: most of its characters are several tokens
CHARACTERS = "你好🥹🥹🥹!今天👩‍🚀天气很好。" * 2


@dataclass
class Answer(wire.Answer):
    """What a client received, with the failover metadata of the native API."""

    redirects: int = 0
    #: why the response is approximate, if the server reports that
    approximate: str = ""
    #: prompt tokens that the last group found in its cache
    cached: int = 0

    @property
    def texts(self) -> list[str]:
        return [choice.text for choice in self.choices]

    @property
    def token_ids(self) -> list[list[int]]:
        return [choice.token_ids for choice in self.choices]

    @property
    def finish(self) -> list[Any]:
        return [choice.finish for choice in self.choices]

    def take(self, path: str, event: dict[str, Any], stream: bool) -> None:
        if "output_ids" in event:  # a server with --skip-tokenizer-init sends no text
            event = {"text": "", **event}
        wire.read_event(self, event, path, stream)
        meta = event.get("meta_info", {})
        ours = meta.get("kevlar", {})
        self.redirects = max(self.redirects, ours.get("redirects", 0))
        self.approximate = ours.get("approximate", "")
        self.cached = meta.get("cached_tokens", 0)

    def difference(self, other: Answer) -> str | None:
        """None when ``other`` is the same response, token for token; log-probs within float tolerance."""
        # The error first: its text says more than the status that comes with it.
        for name in ("error", "status", "done"):
            mine, theirs = getattr(self, name), getattr(other, name)
            if mine != theirs:
                return f"{name}: {str(mine)[:300]} != {str(theirs)[:300]}"
        return first_difference(self, other)


def check(expected: Iterable[tuple[Case, Answer]], answers: Iterable[Answer]) -> None:
    """Assert that each response equals its baseline."""
    differences = [
        f"{case.name} ({answer.redirects} redirects): {difference}"
        for (case, reference), answer in zip(expected, answers, strict=True)
        if (difference := reference.difference(answer)) is not None
    ]
    assert not differences, "\n".join(differences)


@dataclass(frozen=True)
class Case:
    name: str
    path: str
    body: dict[str, Any]
    #: responses of two failure-free runs are equal
    exact: bool = True
    #: the only correct text of the response, if the request determines it
    text: str | None = None

    def run(
        self,
        url: str,
        timeout: float = 180.0,
        client: httpx.Client | None = None,
        events: list[dict[str, Any]] | None = None,
    ) -> Answer:
        """``events``: an empty list, to which each event of a stream is added when it arrives."""
        answer = Answer()
        with (client or httpx).stream("POST", url + self.path, json=self.body, timeout=timeout) as response:
            answer.status = response.status_code
            if response.status_code != 200:
                answer.error = response.read().decode(errors="replace")
            elif self.body.get("stream"):
                events, reader = [] if events is None else events, wire.EventReader(response)
                for event in reader:
                    events.append(event)  # one by one, because another thread may watch the list
                answer.done = reader.done
                for event in events:
                    answer.take(self.path, event, True)
            else:
                response.read()
                said, answer.done = response.json(), True
                for index, event in enumerate(said if isinstance(said, list) else [said]):
                    answer.take(self.path, {"index": index, **event}, False)
        assert not answer.retracted, f"{self.name}: {answer.retracted}"
        assert self.text is None or answer.texts in ([], [self.text]), f"{self.name}: {answer.texts} is not {self.text}"
        return answer


def answered(url: str, cases: Sequence[Case]) -> list[tuple[Case, Answer]]:
    """Each case with its complete response."""
    with ThreadPoolExecutor(8) as pool:
        answers = list(pool.map(lambda case: case.run(url), cases))
    for case, answer in zip(cases, answers, strict=True):
        assert answer.status == 200 and not answer.error and answer.done, f"{case.name}: {answer}"
    return list(zip(cases, answers, strict=True))


def _score(answer: wire.Answer, event: dict[str, Any], stream: bool) -> None:
    answer.choice(0).logprobs["scores"] = event["scores"]


wire.READERS["/v1/score"] = _score


def native(name: str, stream: bool = True, prompt: str | list[str] = PROMPT, **fields: Any) -> Case:
    sampling = {"temperature": 0, "max_new_tokens": 64, "ignore_eos": True, **fields.pop("sampling", {})}
    body = {"text": prompt, "sampling_params": sampling, "stream": stream, **fields}
    return Case(name, "/generate", body)


def spelled(name: str, stream: bool, text: str) -> Case:
    """A case in which every character of the response is prescribed."""
    case = native(name, stream, "Say: ", sampling={"regex": text, "max_new_tokens": 8 * len(text), "ignore_eos": False})
    return replace(case, text=text)


def catalogue(url: str, seeded: bool, lora: str | None = None) -> list[Case]:
    """Every feature of the continuity list. Stop strings and ids are taken from the model's real output."""
    facts = learn(url, hang=180.0, eos_id=2, lora=lora, tokens=64)
    listed = [one for one in features(facts) if one.exact and (seeded or "seeded" not in one.name)]
    cases = [Case(one.id, one.endpoint, one.body) for one in listed]
    cases += [spelled(f"characters of several tokens, {stream=}", stream, CHARACTERS) for stream in (True, False)]
    score = {"model": "m", "query": PROMPT, "items": [" a", " option", " x"], "label_token_ids": [20, 30, 40]}
    return [*cases, Case("score", "/v1/score", score)]
