"""Concurrent requests, and a kill when all of them are in the middle of their responses.

The kill is timed by received tokens, and not by the clock, because the duration of a response depends on the machine.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Self

from kevlar_testing.e2e.cases import Answer, Case
from kevlar_testing.e2e.server import Server

#: tokens that each stream has when its group is killed
BEFORE = 20
TIMEOUT_S = 120.0


class Repeated:
    """Clients that each repeat one request until the context exits, and compare the responses with a baseline."""

    def __init__(self, url: str, expected: Iterable[tuple[Any, Any]]) -> None:
        """``expected``: for each client a case and its response."""
        self.url = url
        self.ending = threading.Event()
        #: the number of responses, and the problems found in them
        self.answers = 0
        self.wrong: list[str] = []
        self._threads = [threading.Thread(target=self._run, args=pair) for pair in expected]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.ending.set()
        for thread in self._threads:
            thread.join()
        if kind is None:
            self.check()

    def check(self) -> None:
        assert not self.wrong, "\n".join(self.wrong)

    def _run(self, case: Any, expected: Any) -> None:
        while not self.ending.is_set():
            try:
                difference = self.ask(case, expected)
            except Exception as error:
                self.wrong.append(f"{getattr(case, 'name', case)}: {error!r}")
                return
            self.answers += 1
            if difference is not None:
                self.wrong.append(f"{getattr(case, 'name', case)}: {difference}")

    def ask(self, case: Any, expected: Any) -> str | None:
        """Send one request. Returns what is wrong with the response."""
        difference: str | None = expected.difference(case.run(self.url))
        return difference


class Streams:
    """Native requests, each in its own thread. Non-streaming requests show no progress until they finish."""

    def __init__(self, server: Server, cases: list[Case], silence: float = 180.0) -> None:
        """``silence``: seconds that each client waits for its next token."""
        pool = ThreadPoolExecutor(len(cases))
        self._streams: list[tuple[Future[Answer], list[dict[str, Any]]]] = []
        self._answers = []
        for case in cases:
            events: list[dict[str, Any]] = []
            answer = pool.submit(case.run, server.url, events=events, timeout=silence)
            self._answers.append(answer)
            if case.body["stream"]:
                self._streams.append((answer, events))
        pool.shutdown(wait=False)

    def wait(self, tokens: int = BEFORE, patience: float = TIMEOUT_S) -> None:
        """Wait until each stream has ``tokens`` tokens, or has finished."""
        deadline = time.monotonic() + patience
        while counts := [
            n for answer, events in self._streams if not answer.done() and (n := _tokens(events)) < tokens
        ]:
            assert time.monotonic() < deadline, f"streams stand still behind {counts} tokens"
            time.sleep(0.01)

    def token_counts(self) -> list[int]:
        """The number of tokens that each stream has received."""
        return [_tokens(events) for _, events in self._streams]

    def moved(self) -> int:
        """The number of streams that have received a token from a second group."""
        return sum(bool(events and events[-1]["meta_info"].get("kevlar")) for _, events in self._streams)

    def answers(self) -> list[Answer]:
        return [answer.result() for answer in self._answers]


def _tokens(events: list[dict[str, Any]]) -> int:
    """An event of an OpenAI stream, which has no token ids, counts as one token."""
    return len(events[-1].get("output_ids", events)) if events else 0


def through_a_kill(server: Server, cases: list[Case], tokens: int = BEFORE) -> list[Answer]:
    """Run all cases concurrently, and kill the busiest group when each stream has ``tokens`` tokens."""
    streams = Streams(server, cases)
    streams.wait(tokens)
    server.kill(server.serving_group())
    return streams.answers()
