"""Validates the numbers, paths and names in flags. `config.address_flags` does that for addresses.

A validator returns an error message for an invalid value, and None for a valid one.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable, Sequence
from typing import Any

from sglang_kevlar.config import address_flags


def at_least(minimum: int) -> Callable[[Any], str | None]:
    return lambda value: None if value >= minimum else f"must be at least {minimum}, got {value}"


def positive_seconds(value: float) -> str | None:
    return None if 0 < value < float("inf") else f"must be a positive number of seconds, got {value}"


def non_negative_seconds(value: float) -> str | None:
    return None if 0 <= value < float("inf") else f"must be a non-negative number of seconds, got {value}"


def non_negative_number(value: float) -> str | None:
    return None if 0 <= value < float("inf") else f"must be a non-negative number, got {value}"


def labels(values: Sequence[str]) -> str | None:
    return next((f"must be KEY=VALUE, got {each!r}" for each in values if "=" not in each), None)


def fraction(value: float) -> str | None:
    return None if 0 <= value <= 1 else f"must be between 0 and 1, got {value}"


def lease_seconds(value: float) -> str | None:
    return None if 0.5 <= value <= 600 else f"must be between 0.5 and 600 seconds, got {value}"


def request_limit(value: int) -> str | None:
    return None if value == -1 or value > 0 else f"must be at least 1, or -1 for no limit, got {value}"


def bind_address(value: str) -> str | None:
    return None if value else "must not be empty; use 0.0.0.0 to listen on all interfaces"


def not_empty(value: str) -> str | None:
    return "must not be empty" if value == "" else None


def port(value: int) -> str | None:
    return None if 0 <= value < 65536 else f"must be 0 to 65535, got {value}"


def directory(value: str) -> str | None:
    return None if os.path.isdir(value) else f"{value!r} is not a directory"


def readable(value: str) -> str | None:
    return None if os.access(value, os.R_OK) else f"cannot read {value!r}"


def all_readable(values: Sequence[str]) -> str | None:
    return next(filter(None, map(readable, values)), None)


def url(text: str) -> str:
    """An argparse type for the URL of a server."""
    try:
        return address_flags.worker_url(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
