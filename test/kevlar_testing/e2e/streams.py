"""Concurrent requests, and a kill when all of them are in the middle of their responses.

The kill is timed by received tokens, and not by the clock, because the duration of a response depends on the machine.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Protocol

import httpx

from kevlar_testing.e2e.cases import Answer, Case
from kevlar_testing.e2e.server import Server
from kevlar_testing.waiting import eventually

#: tokens that each stream has when its group is killed
BEFORE = 20
TIMEOUT_S = 120.0
#: Runs a case as `Case.run` does with ``events``.
Client = Callable[[Case, list[dict[str, Any]]], Answer]


class Endpoint(Protocol):
    url: str


class Streams:
    """Requests, each in its own thread. Non-streaming requests show no progress until they finish."""

    def __init__(self, target: Endpoint | Client, cases: Sequence[Case], silence: float = 180.0) -> None:
        """``silence``: seconds that each client of a server waits for its next token."""

        def run(case: Case, events: list[dict[str, Any]]) -> Answer:
            if callable(target):
                return target(case, events)
            with target.network() if isinstance(target, Server) else contextlib.nullcontext():
                return case.run(target.url, events=events, timeout=silence)

        pool = ThreadPoolExecutor(len(cases))
        self._streams: list[tuple[Future[Answer], list[dict[str, Any]]]] = []
        self._answers = []
        for case in cases:
            events: list[dict[str, Any]] = []
            answer = pool.submit(run, case, events)
            self._answers.append(answer)
            if case.body.get("stream"):
                self._streams.append((answer, events))
        pool.shutdown(wait=False)

    def wait(self, tokens: int = BEFORE, patience: float = TIMEOUT_S) -> None:
        """Wait until each stream has ``tokens`` tokens, or has finished."""
        deadline = time.monotonic() + patience
        while counts := [
            n for answer, events in self._streams if not answer.done() and (n := _tokens(events)) < tokens
        ]:
            assert time.monotonic() < deadline, f"streams have stalled after {counts} tokens"
            time.sleep(0.01)

    def wait_total(self, tokens: int) -> None:
        """Wait until the streams have ``tokens`` tokens together; for more requests than a server runs at once."""
        eventually(lambda: sum(self.token_counts()) >= tokens, TIMEOUT_S, self.token_counts)

    def token_counts(self) -> list[int]:
        """The number of tokens that each stream has received."""
        return [_tokens(events) for _, events in self._streams]

    def last_events(self) -> list[dict[str, Any]]:
        """The latest event of each stream that has one."""
        return [events[-1] for _, events in self._streams if events]

    def moved(self) -> int:
        """The number of streams that have received a token from a second group."""
        return sum(bool(event["meta_info"].get("kevlar")) for event in self.last_events())

    def answers(self) -> list[Answer]:
        return [answer.result() for answer in self._answers]


def start_on(server: Server, group: int, cases: Sequence[Case], tokens: int = BEFORE) -> Streams:
    """Start all cases on ``group``, and return when each stream has ``tokens`` tokens. The other groups stay idle."""
    others = [f"{server.url}/kevlar/groups/{g['id']}" for g in server.status()["groups"] if g["id"] != group]
    for other in others:
        httpx.post(f"{other}/drain", timeout=TIMEOUT_S).raise_for_status()
    streams = Streams(server, cases)
    streams.wait(1)
    for other in others:
        httpx.post(f"{other}/undrain", timeout=TIMEOUT_S).raise_for_status()
    streams.wait(tokens)
    return streams


def _tokens(events: list[dict[str, Any]]) -> int:
    """An event of an OpenAI stream, which has no token ids, counts as one token."""
    return len(events[-1].get("output_ids", events)) if events else 0


def through_a_kill(server: Server, cases: list[Case], tokens: int = BEFORE) -> list[Answer]:
    """Run all cases concurrently, and kill the busiest group when each stream has ``tokens`` tokens."""
    streams = Streams(server, cases)
    streams.wait(tokens)
    failovers = len(server.status()["failovers"])
    server.kill(server.serving_group())
    answers = streams.answers()
    assert server.migrated_since(failovers), "the kill hit no request"
    return answers
