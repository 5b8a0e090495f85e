"""Counts the lines of Python that a call runs, to measure how its work scales regardless of the machine's load."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from typing import Any


class Steps:
    """Counts the lines that run in its block, also in other tasks of the event loop."""

    def __init__(self) -> None:
        self.count = 0

    def __enter__(self) -> Steps:
        self._before = sys.gettrace()
        sys.settrace(self._trace)
        return self

    def __exit__(self, *_: object) -> None:
        sys.settrace(self._before)

    def _trace(self, *_: Any) -> Any:
        self.count += 1
        return self._trace


def steps(function: Callable[[], Any]) -> int:
    """How many lines ``function()`` runs. Each loop iteration counts, also in a comprehension."""
    with Steps() as counted:
        function()
    return counted.count


def exponent(work: Callable[[int], Callable[[], Any]], small: int, large: int) -> float:
    """The growth exponent of the steps of ``work(size)()``: 0 for constant, 1 for linear."""
    return growth({size: steps(work(size)) for size in (small, large)})


def growth(costs: dict[int, float]) -> float:
    """The growth exponent of the cost, between the first and the last size."""
    (small, few), *_, (large, many) = costs.items()
    return math.log(many / few) / math.log(large / small)
