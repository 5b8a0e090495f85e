"""Wires the features into the base. No other package knows all of them.

There is one module for each kind of process, so that the launcher, for example, imports no torch. Each builds the
features that the flags ask for, and passes them to the base as plain lists.
"""

from __future__ import annotations

from importlib.util import find_spec


def is_installed(feature: str) -> bool:
    """Whether the package of a feature is there. The base serves, with failover, when all of them are deleted."""
    return find_spec(f"sglang_kevlar.{feature}") is not None
