"""A fake of a rank's heartbeat, which records its calls."""

from __future__ import annotations

from typing import Any


class Beats:
    def __init__(self) -> None:
        self.seen: list[Any] = []

    def forward(self, tokens: int, usual_s: float = 0.0, expected_s: float = 0.0) -> None:
        self.seen.append(tokens)

    def schedule(self, tokens: int, expected_s: float) -> None:
        self.seen.append(tokens)
        self.expected_s = expected_s

    def idle(self) -> None:
        self.seen.append("idle")

    def control(self) -> None:
        self.seen.append("control")

    def wait(self) -> None:
        self.seen.append("wait")
