"""Types of command-line options."""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable
from typing import Any


def bounded(kind: type[int | float], at_least: float) -> Callable[[str], Any]:
    def number(text: str) -> float:
        value = kind(text)
        if not (math.isfinite(value) and value >= at_least):
            raise argparse.ArgumentTypeError(f"must be at least {at_least:g}, got {text}")
        return value

    return number
