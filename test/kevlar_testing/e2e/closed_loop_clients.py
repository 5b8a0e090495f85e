"""Clients that send requests back to back while servers crash, and compare the responses."""

from __future__ import annotations

import dataclasses
import random
import threading
import time
import uuid
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, Self

import httpx

from kevlar_testing.e2e.cases import Answer, Case
from kevlar_testing.waiting import eventually


class Events(list[Any]):
    """The events of a response, and the longest gap between them."""

    def __init__(self) -> None:
        super().__init__()
        self.last, self.silence = time.monotonic(), 0.0

    def append(self, event: Any) -> None:
        super().append(event)
        self.note()

    def note(self) -> None:
        now = time.monotonic()
        self.silence, self.last = max(self.silence, now - self.last), now


class Repeated:
    """Clients that each repeat one request until the context exits. A subclass may change what `ask` does."""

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


class RandomRequests(Repeated):
    """Each client draws its requests from some cases. Errors and wrong responses are counted, and fail no test."""

    def __init__(
        self, url: str, exact: Sequence[Case], others: Sequence[Case] = (), count: int = 8, salted: bool = False
    ) -> None:
        """``others``: cases that are compared by length only. ``salted``: no prompt hits the prefix cache."""
        super().__init__(url, [(client, random.Random(client)) for client in range(count)])
        self._salted = salted
        self._expected = [(case, case.run(url), case in exact) for case in (*exact, *others)]
        self.results: Counter[str] = Counter()
        self.problems: list[str] = []
        self.moved = 0
        #: the streamed tokens that each client has received in its finished responses, and its current response
        self._received = [(0, Events()) for _ in range(count)]
        self.silence = 0.0

    def ask(self, client: int, chance: random.Random) -> None:
        case, expected, exact = chance.choice(self._expected)
        if self._salted:
            case = dataclasses.replace(case, body={**case.body, "cache_salt": uuid.uuid4().hex})
        events = Events()
        earlier, last = self._received[client]
        self._received[client] = earlier + len(last), events
        try:
            answer = case.run(self.url, timeout=300, events=events)
        except httpx.ConnectError:
            raise  # the server is gone, so this client ends
        except httpx.HTTPError as error:
            answer = Answer(error=repr(error))
        events.note()
        problem = expected.difference(answer) if exact else _other_length(expected, answer)
        self.results["error" if answer.error or answer.status != 200 else "wrong" if problem else "right"] += 1
        self.moved += answer.redirects
        self.silence = max(self.silence, events.silence)
        if problem:
            said = f"moved {answer.redirects} times, silent for {events.silence:.1f} s: {problem[:400]}"
            self.problems.append(f"{case.name}, {said}; finish reasons: {answer.finish}")

    def wait_for_tokens(self, count: int) -> None:
        """Wait until the clients together have received ``count`` more events, each of which has a token or more."""

        def received() -> int:
            return sum(earlier + len(events) for earlier, events in self._received)

        wanted = received() + count
        eventually(lambda: received() >= wanted, 300, lambda: f"the clients have stalled: {self.wrong + self.problems}")


def _other_length(expected: Answer, answer: Answer) -> str | None:
    lengths = [[len(ids) for ids in one.token_ids] for one in (expected, answer)]
    return answer.error or (f"{lengths}" if lengths[0] != lengths[1] or not answer.done else None)
