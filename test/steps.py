"""Counts the lines of Python that a call runs: how its work grows, whatever else the machine does."""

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
    """The power of the size with which the steps of ``work(size)()`` grow: 0 if they do not, 1 if in proportion."""
    return growth({size: steps(work(size)) for size in (small, large)})


def growth(costs: dict[int, float]) -> float:
    """The power of the size with which the cost grows, from the first size to the last one."""
    (small, few), *_, (large, many) = costs.items()
    return math.log(many / few) / math.log(large / small)
