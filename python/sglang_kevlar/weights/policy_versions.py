"""Which versions of the weights may answer a request, as trainers ask for it with ``weight_version`` in its body.

Versions follow each other as they were published. A name says nothing of that, unless it is a whole number.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

#: the version of the command line's weights, if --weight-version does not say otherwise
AT_START = "default"
#: trainers count versions from this one, which they have published nowhere
_FIRST = "0"
#: most versions that are remembered
MOST = 1000
#: the longest name of a version in a request, and the longest wait in seconds
_LONGEST_NAME, LONGEST_WAIT = 256, 3600.0


@dataclass(frozen=True)
class VersionConstraint:
    """What a request says. It gets no answer of any other version."""

    least: str | None = None
    exact: str | None = None
    #: how many seconds the request waits for such a version; 0: it is refused at once
    wait: float = 0.0

    def __str__(self) -> str:
        return f"version {self.exact}" if self.exact is not None else f"version {self.least} or a later one"


def wish_of(field: object) -> VersionConstraint | None:
    """Read ``weight_version`` of a body. Raises ValueError."""
    if field is None:
        return None
    form = "weight_version must be an object with min_version or exact_version, and perhaps wait"
    if not isinstance(field, dict):
        raise ValueError(f"{form}, got {str(field)[:64]!r}")
    if unknown := sorted(map(str, field.keys() - {"min_version", "exact_version", "wait"})):
        raise ValueError(f"{form}; {unknown[0][:64]!r} is not known")
    least, exact = (_name(field, key) for key in ("min_version", "exact_version"))
    wait = field.get("wait") or 0
    if isinstance(wait, bool) or not isinstance(wait, int | float) or not 0 <= wait <= LONGEST_WAIT:
        raise ValueError(f"weight_version: wait must be 0 to {LONGEST_WAIT:g} seconds, got {str(wait)[:64]!r}")
    return None if least is None and exact is None else VersionConstraint(least, exact, float(wait))


def _name(field: dict[object, object], key: str) -> str | None:
    value = field.get(key)
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, int | str) or len(str(value)) > _LONGEST_NAME:
        raise ValueError(f"weight_version: {key} must be a number or a name, got {str(value)[:64]!r}")
    return _same(str(value))


def _same(version: str) -> str:
    return _FIRST if version == AT_START else version


class PublishedVersions:
    """The versions that requests began with so far, the present one last."""

    def __init__(self, versions: Iterable[str]) -> None:
        """``versions``: at least one."""
        self._order = [_same(version) for version in versions]

    @property
    def order(self) -> Sequence[str]:
        return self._order

    @property
    def now(self) -> str:
        return self._order[-1]

    def publish(self, version: str) -> bool:
        """Requests begin with this version from now on. Returns whether they did not before."""
        version = _same(version)
        if version == self.now:
            return False
        if version in self._order:
            # What came after it was taken back, or a trainer has started anew and counts from the beginning.
            del self._order[self._order.index(version) :]
        self._order.append(version)
        del self._order[:-MOST]
        return True

    def grants(self, wish: VersionConstraint, version: str | None = None) -> bool:
        """Whether this version may answer; None: the present one."""
        version = self.now if version is None else _same(version)
        return wish.exact in (None, version) and (wish.least is None or self._follows(version, wish.least))

    def _follows(self, version: str, least: str) -> bool:
        if version == least:
            return True
        if least in self._order:
            return version in self._order and self._order.index(version) > self._order.index(least)
        # It was never served here: it is still to come, or it was left out for a newer one.
        return _is_number(version) and _is_number(least) and int(version) > int(least)


def _is_number(version: str) -> bool:
    return version.isascii() and version.isdigit()
