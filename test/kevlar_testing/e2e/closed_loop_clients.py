"""Clients that send requests back to back while servers crash, and compare the responses."""

from __future__ import annotations

import dataclasses
import itertools
import random
import threading
import time
from collections import Counter
from collections.abc import Sequence
from typing import Any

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


class ClosedLoopClients:
    def __init__(
        self, url: str, exact: Sequence[Case], others: Sequence[Case] = (), count: int = 8, salted: bool = False
    ) -> None:
        """``others``: cases that are compared by length only. ``salted``: no prompt hits the prefix cache."""
        self._url, self._salted = url, salted
        self._expected = [(case, case.run(url), case in exact) for case in (*exact, *others)]
        self.results: Counter[str] = Counter()
        self.problems: list[str] = []
        self.moved = 0
        #: the streamed tokens that each client has received in its finished responses, and its current response
        self._received = [(0, Events()) for _ in range(count)]
        self.silence = 0.0
        self._over = threading.Event()
        self._threads = [threading.Thread(target=self._ask, args=(seed,)) for seed in range(count)]
        for thread in self._threads:
            thread.start()

    def _ask(self, seed: int) -> None:
        chance = random.Random(seed)
        for turn in itertools.count():
            if self._over.is_set():
                return
            case, expected, exact = chance.choice(self._expected)
            if self._salted:
                case = dataclasses.replace(case, body={**case.body, "cache_salt": f"{seed}.{turn}"})
            events = Events()
            earlier, last = self._received[seed]
            self._received[seed] = earlier + len(last), events
            try:
                answer = case.run(self._url, timeout=300, events=events)
            except httpx.ConnectError as error:  # the test may have failed, and never call `end`
                self.problems.append(f"{case.name}: {error!r}")
                return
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
        eventually(lambda: received() >= wanted, 300, lambda: f"the clients have stalled: {self.problems}")

    def end(self) -> None:
        self._over.set()
        for thread in self._threads:
            thread.join()


def _other_length(expected: Answer, answer: Answer) -> str | None:
    lengths = [[len(ids) for ids in one.token_ids] for one in (expected, answer)]
    return answer.error or (f"{lengths}" if lengths[0] != lengths[1] or not answer.done else None)
