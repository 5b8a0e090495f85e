"""The supported SGLang releases, and which of them applies to the installed one. Nothing here imports SGLang."""

from __future__ import annotations

import re
import sys
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

#: The tested releases, oldest first. The tables of each are diffs against those of the next newer release.
SUPPORTED = ("1.0.1", "1.0.2")
#: The release that ``install-engine`` installs unless it is told another.
DEFAULT = SUPPORTED[-1]
_INSTALL_COMMAND = f"{sys.executable} -m sglang_kevlar install-engine --sglang {DEFAULT}"

#: the files in ``patches`` that each release needs; an installation that lacks one is broken
PATCHES = {
    "1.0.1": ("0001-ollama-last-text.patch", "0002-dfly-start.patch"),
    "1.0.2": ("0001-ollama-last-text.patch",),
}


class UpstreamMismatchError(Exception):
    """The installed SGLang lacks something that we rely on, or has changed it. The message names what."""


@cache
def release() -> str:
    """The installed release. Raises `UpstreamMismatchError` if SGLang is not installed."""
    try:
        return version("sglang")
    except PackageNotFoundError:
        raise UpstreamMismatchError(f"SGLang is not installed.\n{how_to_install()}") from None


def tested_version() -> str:
    """The one of `SUPPORTED` whose tables apply to the installed release.

    An untested release gets the nearest supported one, an older one if there is any. `contract.check` says whether
    those tables still hold. Raises `UpstreamMismatchError` if SGLang is not installed, or is too old.
    """
    found = release()
    if found in SUPPORTED:
        return found
    if is_too_old():
        raise UpstreamMismatchError(f"SGLang {found} is too old; upgrade it: {_INSTALL_COMMAND}")
    return next((each for each in reversed(SUPPORTED) if _numbers(each) <= _numbers(found)), SUPPORTED[0])


def is_too_old() -> bool:
    """Whether the installed release is of an earlier line than the supported ones, such as 0.5."""
    return _numbers(release())[:2] < _numbers(SUPPORTED[0])[:2]


def is_untested() -> bool:
    """Whether no test has run with the installed release."""
    return release() != tested_version()


def how_to_install() -> str:
    """The last line of every message about an unusable SGLang."""
    return f"Supported SGLang releases are {', '.join(SUPPORTED)}. To install one: {_INSTALL_COMMAND}"


def base_of(supported: str) -> str | None:
    """The release that the tables of ``supported`` are diffs against; None for the newest."""
    return next(iter(SUPPORTED[SUPPORTED.index(supported) + 1 :]), None)


def table_text(kind: str, supported: str) -> str:
    """One table of a supported release. ``kind`` is ``seams``, ``flags`` or ``state``."""
    name = f"{kind}_{supported.replace('.', '_')}.txt"
    return Path(__file__).with_name("adapter").joinpath(name).read_text(encoding="utf-8")


def _numbers(name: str) -> list[int]:
    """Parse the numeric components of a version, ignoring a suffix as in 1.0.2.dev1."""
    return [int(number) for number in re.findall(r"\d+", name)[:3]]
