"""Decides which weight versions may serve a request, as RL trainers specify with ``weight_version`` in its body.

Versions are ordered by publication. A name implies no order, unless it is an integer.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from sglang_kevlar.core.weight_labels import DEFAULT_LABEL, is_derived

#: trainers count from this version, which they never publish
_FIRST_VERSION = "0"
#: older versions are forgotten
MAX_VERSIONS = 1000
#: limits for the fields of a request
_MAX_NAME_LENGTH, MAX_WAIT_S = 256, 3600.0


@dataclass(frozen=True)
class VersionConstraint:
    """The versions that a request accepts. No other version may serve it."""

    least: str | None = None
    exact: str | None = None
    #: seconds that the request waits for a matching version; 0 rejects it at once
    wait: float = 0.0

    def __str__(self) -> str:
        return f"version {self.exact}" if self.exact is not None else f"version {self.least} or a later one"


def parse_constraint(field: object) -> VersionConstraint | None:
    """Parse the ``weight_version`` field of a request body. Raises ValueError."""
    if field is None:
        return None
    form = "weight_version must be an object with min_version or exact_version, and perhaps wait"
    if not isinstance(field, dict):
        raise ValueError(f"{form}, got {str(field)[:64]!r}")
    if unknown := sorted(map(str, field.keys() - {"min_version", "exact_version", "wait"})):
        raise ValueError(f"{form}; {unknown[0][:64]!r} is not known")
    least, exact = (_name(field, key) for key in ("min_version", "exact_version"))
    wait = field.get("wait") or 0
    if isinstance(wait, bool) or not isinstance(wait, int | float) or not 0 <= wait <= MAX_WAIT_S:
        raise ValueError(f"weight_version: wait must be 0 to {MAX_WAIT_S:g} seconds, got {str(wait)[:64]!r}")
    return None if least is None and exact is None else VersionConstraint(least, exact, float(wait))


def _name(field: dict[object, object], key: str) -> str | None:
    value = field.get(key)
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, int | str) or len(str(value)) > _MAX_NAME_LENGTH:
        raise ValueError(f"weight_version: {key} must be a number or a name, got {str(value)[:64]!r}")
    return _normalized(str(value))


def _normalized(version: str) -> str:
    return _FIRST_VERSION if version == DEFAULT_LABEL else version


class PublishedVersions:
    """The versions that have served so far, oldest first; the last is the current one."""

    def __init__(self, versions: Iterable[str]) -> None:
        """``versions`` must not be empty."""
        self.order = [_normalized(version) for version in versions]

    @property
    def now(self) -> str:
        return self.order[-1]

    def publish(self, version: str) -> bool:
        """Make ``version`` the current one for new requests. Returns whether that is a change."""
        version = _normalized(version)
        if version == self.now:
            return False
        if version in self.order:
            # The later versions were rolled back, or a trainer has restarted and counts from the beginning.
            del self.order[self.order.index(version) :]
        self.order.append(version)
        del self.order[:-MAX_VERSIONS]
        return True

    def grants(self, constraint: VersionConstraint, version: str | None = None) -> bool:
        """Whether ``version`` satisfies the constraint. None stands for the current version."""
        version = self.now if version is None else _normalized(version)
        return constraint.exact in (None, version) and (
            constraint.least is None or self._follows(version, constraint.least)
        )

    def _follows(self, version: str, least: str) -> bool:
        if version == least:
            return True
        if is_derived(version):
            return False  # no trainer has published it, so it may be older or newer
        if least in self.order and version in self.order:
            return self.order.index(version) > self.order.index(least)
        # One of them was not published here: it is yet to come, was skipped, or is that of an external worker.
        return _is_number(version) and _is_number(least) and int(version) > int(least)


def _is_number(version: str) -> bool:
    return version.isascii() and version.isdigit()
