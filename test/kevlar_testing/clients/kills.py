"""Runs client programs without a failure, and again while a rank of the group that serves them is killed."""

from __future__ import annotations

import os
import random
import signal
import threading
import time
from collections.abc import Callable
from typing import Any

import httpx

from kevlar_testing.plugins import lockstep

#: How many kills may miss the program's requests before the test gives up.
TRIES = 6
#: The same for a trainer, which pauses or aborts most of its requests.
MAX_MISSES = 50
RETURN_TIMEOUT_S = 120.0
LOGPROB_TOLERANCE = 1e-3


class Watched:
    """A server or an Engine whose status can be polled and whose groups can be killed."""

    def __init__(self, status: Callable[[], dict[str, Any]]) -> None:
        self.status = status

    @classmethod
    def at(cls, url: str) -> Watched:
        client = httpx.Client(base_url=url, timeout=10)
        return cls(lambda: client.get("/kevlar/status").json())

    def redirected(self) -> int:
        return sum(failover["redirected"] for failover in self.status()["failovers"])

    def busiest(self) -> dict[str, Any]:
        return max(self.status()["groups"], key=lambda group: group["running"])

    def kill(self, group: dict[str, Any]) -> bool:
        """SIGKILL rank 0 of ``group``, an entry of the status. Return whether the group had a rank."""
        if ranks := group["pids"]["ranks"]:
            os.kill(ranks[0], signal.SIGKILL)
        return bool(ranks)

    def whole(self) -> bool:
        return all(group["state"] == "ready" for group in self.status()["groups"])

    def wait_all_ready(self, timeout: float = RETURN_TIMEOUT_S) -> None:
        deadline = time.monotonic() + timeout
        while not self.whole():
            assert time.monotonic() < deadline, f"a group is not back: {self.status()['groups']}"
            time.sleep(0.05)

    def wait_idle(self, timeout: float = 30.0) -> None:
        deadline = time.monotonic() + timeout
        while any(group["running"] for group in self.status()["groups"]):
            assert time.monotonic() < deadline, f"requests are left: {self.status()['groups']}"
            time.sleep(0.05)


class Killer(threading.Thread):
    """SIGKILLs a rank of the busiest group after ``steps`` forward passes, as soon as that group runs a request."""

    def __init__(self, watched: Watched, steps: int) -> None:
        super().__init__(daemon=True)
        self._watched, self._due = watched, lockstep.steps() + steps
        self._end = threading.Event()

    def run(self) -> None:
        while not self._end.wait(0.002):
            if lockstep.steps() >= self._due:
                group = self._watched.busiest()
                if group["running"] and self._watched.kill(group):
                    return

    def stop(self) -> None:
        self._end.set()
        self.join()


class Kills(threading.Thread):
    """Faults in the background of a long run: kills the busiest group while that group runs a request and all groups
    are ready. Two kills are at least 0.5 to 1.5 times ``pause`` seconds apart."""

    def __init__(self, watched: Watched, pause: float, seed: int) -> None:
        super().__init__(daemon=True)
        self._watched, self._pause, self._random = watched, pause, random.Random(seed)
        self._end = threading.Event()
        self.count = 0
        self._killed_at = time.monotonic()

    def run(self) -> None:
        while not self._end.wait(self._pause * self._random.uniform(0.5, 1.5)):
            # A trainer may spend most of its time on weight updates, during which no request runs.
            while not self._kill_busiest() and not self._end.wait(0.05):
                pass

    def _kill_busiest(self) -> bool:
        group = self._watched.busiest()
        has_killed = bool(group["running"]) and self._watched.whole() and self._watched.kill(group)
        if has_killed:
            self.count += 1
            self._killed_at = time.monotonic()
        return has_killed

    def has_migrated_a_request(self) -> bool:
        """Fails if the faults have ceased, because the caller would wait forever."""
        if self._watched.redirected() > 0:
            return True
        assert self.count <= MAX_MISSES, f"none of {self.count} kills has migrated a request"
        is_overdue = time.monotonic() > self._killed_at + RETURN_TIMEOUT_S
        assert not is_overdue or self._watched.whole(), f"a group is not back: {self._watched.status()['groups']}"
        return False

    def __enter__(self) -> Kills:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._end.set()
        self.join()


def assert_same_output_after_kill(watched: Watched, program: Callable[[], Any], seed: int) -> None:
    """Run ``program`` without a failure, then with kills until a request has migrated. The outcomes must be equal."""
    chance = random.Random(seed)
    first_step = lockstep.steps()
    expected = program()
    steps = lockstep.steps() - first_step
    for _ in range(TRIES):
        watched.wait_all_ready()
        before = watched.redirected()
        killer = Killer(watched, int(steps * chance.uniform(0.05, 0.8)))
        killer.start()
        try:
            outcome = program()
        finally:
            killer.stop()
        assert same(outcome, expected), difference(expected, outcome)
        watched.wait_all_ready()
        watched.wait_idle()
        if watched.redirected() > before:
            return
    raise AssertionError(f"none of {TRIES} kills came while the program had a request running")


def same(one: Any, other: Any) -> bool:
    """Compare with a tolerance for log-probabilities, whose last digits depend on the order of summation."""
    if isinstance(one, float) and isinstance(other, float):
        return abs(one - other) <= LOGPROB_TOLERANCE
    if isinstance(one, list | tuple) and isinstance(other, list | tuple):
        return len(one) == len(other) and all(same(a, b) for a, b in zip(one, other, strict=True))
    return bool(one == other)


def difference(expected: Any, outcome: Any) -> str:
    """Show only the first difference, because both values are long."""
    one, other = repr(expected), repr(outcome)
    at = next((i for i, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), min(len(one), len(other)))
    return f"at {at} of {len(one)}: {one[max(0, at - 60) : at + 120]!r} != {other[max(0, at - 60) : at + 120]!r}"
