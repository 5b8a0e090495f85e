"""Load that runs until it is stopped. Every token is compared with a failure-free run."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Self

import httpx

from kevlar_testing.conformance.client import EventReader
from kevlar_testing.e2e.cases import Answer, Case, answered, catalogue, native
from kevlar_testing.e2e.closed_loop_clients import Repeated
from kevlar_testing.e2e.server import Server

#: baseline tokens of each stream. A stream requests far more (ENDLESS), so that no group finishes it by itself.
KNOWN = 400
ENDLESS = 20_000
STREAMS = 4
#: clients in addition to the streams; each sends the catalogue's requests one after another
CLIENTS = 3
#: timeout in seconds for conditions that must eventually hold
TIMEOUT_S = 90.0


@dataclass
class Expected:
    """The requests, with their baseline responses."""

    streams: list[tuple[Case, list[int]]]
    cases: list[tuple[Case, Answer]]


def baseline(server: Server) -> Expected:
    prompts = [f"class Node{i}:\n    def __init__(self, value={i * 37}):" for i in range(STREAMS)]
    endless = [native(f"stream {i}", prompt=p, sampling={"max_new_tokens": ENDLESS}) for i, p in enumerate(prompts)]
    known = [native("whole", stream=False, prompt=p, sampling={"max_new_tokens": KNOWN}) for p in prompts]
    with server.network():
        cases = catalogue(server.url, seeded=True)
        tokens = [answer.token_ids[0] for _, answer in answered(server.url, known)]
        return Expected(list(zip(endless, tokens, strict=True)), answered(server.url, cases))


class SteadyLoad(Repeated):
    """Entering the context waits until every group runs part of the load."""

    def __init__(self, server: Server, expected: Expected, seed: int) -> None:
        work = [*((self._stream, number) for number in range(STREAMS)), *((self._client, n) for n in range(CLIENTS))]
        super().__init__(server.url, work)
        self._server = server
        self._expected = expected
        self._seed = seed
        #: tokens received, by stream
        self._tokens = [0] * STREAMS
        #: complete responses
        self.answered = 0

    def __enter__(self) -> Self:
        super().__enter__()
        try:
            self._server.wait(lambda s: all(g["running"] for g in s["groups"]), "requests on every group", TIMEOUT_S)
        except BaseException as error:
            self.__exit__(type(error))
            raise
        return self

    def wait_for_progress(self, tokens: int = 20) -> None:
        """Wait until every stream has received ``tokens`` more tokens."""
        wanted = [count + tokens for count in self._tokens]
        deadline = time.monotonic() + TIMEOUT_S
        while any(count < enough for count, enough in zip(self._tokens, wanted, strict=True)):
            self.check()
            assert time.monotonic() < deadline, f"streams stand still: {self._tokens}, not {wanted}"
            time.sleep(0.05)

    # ---- threads

    def ask(self, work: Callable[[int], None], number: int) -> None:
        with self._server.network():
            work(number)

    def _stream(self, number: int) -> None:
        """Read one stream up to the last baseline token, or until the load ends; then disconnect."""
        case, known = self._expected.streams[number]
        with httpx.stream("POST", self._server.url + case.path, json=case.body, timeout=TIMEOUT_S) as response:
            seen = 0
            for event in EventReader(response):
                assert "error" not in event, event
                tokens = event["output_ids"][:KNOWN]
                assert len(tokens) >= seen, f"{len(tokens)} tokens after {seen}"
                assert tokens == known[: len(tokens)], f"{tokens[seen:]} is not what comes after {seen} tokens"
                self._tokens[number] += len(tokens) - seen
                seen = len(tokens)
                if seen == KNOWN or self.ending.is_set():
                    return
        raise AssertionError(f"ended after {seen} tokens")

    def _client(self, number: int) -> None:
        chance = random.Random(f"{self._seed} {number}")
        for case, reference in chance.sample(self._expected.cases, len(self._expected.cases)):
            if self.ending.is_set():
                return
            difference = reference.difference(case.run(self._server.url))
            assert difference is None, f"{case.name}: {difference}"
            self.answered += 1
