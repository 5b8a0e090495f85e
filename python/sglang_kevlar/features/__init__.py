"""Wires the features into the base. No other package knows all of them.

There is one module for each kind of process, so that the launcher, for example, imports no torch. Each builds the
features that the flags ask for, and passes them to the base as plain lists.
"""

from __future__ import annotations

from importlib.util import find_spec

#: The other features whose packages a feature imports.
NEEDS = {
    "weights": ("kv",),
    "cluster": ("kv", "weights"),
    "siblings": ("cluster", "weights"),
    "streams": ("cluster", "weights"),
    "router": ("integrity",),
    "rank_reuse": ("weights",),
    "devices": ("cluster", "kv", "weights"),
}


def missing_package(feature: str) -> str | None:
    """The package without which a feature cannot run: its own, or that of a feature that it needs."""
    if find_spec(f"sglang_kevlar.{feature}") is None:
        return feature
    return next(filter(None, map(missing_package, NEEDS.get(feature, ()))), None)


def is_installed(feature: str) -> bool:
    """Whether a feature can run. The base serves, with failover, when the packages of all of them are deleted."""
    return missing_package(feature) is None
