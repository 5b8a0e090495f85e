"""Endless streams from several clients. Each response is compared, and its longest stall is recorded."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass, field

from kevlar_testing.e2e.cases import Case
from kevlar_testing.e2e.closed_loop_clients import Events, Repeated
from kevlar_testing.e2e.server import Server


@dataclass
class Phase:
    """Measurements of the responses that finished during one phase."""

    #: longest stall of each response, from its request to its last token, in ms
    stalls: list[float] = field(default_factory=list)
    moved: int = 0

    def line(self, name: str) -> str:
        ordered = sorted(self.stalls)
        at = {"p50": 0.5, "p99": 0.99, "max": 1.0}
        shown = " / ".join(f"{ordered[min(len(ordered) - 1, int(q * len(ordered)))]:.0f}" for q in at.values())
        return f"{name}: {len(ordered)} answers, {self.moved} moved, longest pause {' / '.join(at)} {shown} ms"


class MeasuredLoad(Repeated):
    """``expected``: cases with their possible responses, by weight version: token ids of each part (n > 1)."""

    def __init__(self, server: Server, expected: list[tuple[Case, dict[str, list[list[int]]]]]) -> None:
        super().__init__(server.url, expected)
        self._lock = threading.Lock()
        self.phase = Phase()
        #: the number of responses, by weight version
        self.versions: dict[str, int] = {}

    def take(self) -> Phase:
        """Return the measurements since the last call, and begin a new phase."""
        with self._lock:
            taken, self.phase = self.phase, Phase()
        return taken

    def more(self, answers: int, timeout: float = 120.0) -> None:
        """Wait until this many more responses have finished."""
        wanted, deadline = self.answers + answers, time.monotonic() + timeout
        while self.answers < wanted:
            self.check()
            assert time.monotonic() < deadline, f"no {answers} answers within {timeout:g} s"
            time.sleep(0.05)

    def ask(self, case: Case, answers: dict[str, list[list[int]]]) -> None:
        events = Events()
        answer = case.run(self.url, timeout=120, events=events)
        assert answer.status == 200 and not answer.error, answer.error
        #: the last event of each part
        parts = {event.get("index", 0): event for event in events}
        (version,) = {event["meta_info"]["weight_version"] for event in parts.values()}
        tokens = [event["output_ids"] for _, event in sorted(parts.items())]
        assert tokens == answers[version], f"not the answer of weights {version}"
        with self._lock:
            self.versions[version] = self.versions.get(version, 0) + 1
            self.phase.stalls.append(events.silence * 1e3)
            self.phase.moved += any("kevlar" in event["meta_info"] for event in parts.values())
