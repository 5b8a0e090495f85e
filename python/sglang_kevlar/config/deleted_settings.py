"""The settings that users may have stored, and that no longer exist. Each is dropped with a warning.

A --config file and Helm's values both reach us as flags, so `config.cli` applies the table to flags of any origin.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from functools import cache

#: Each setting as --help showed it, and what its user should know: ``--flag``, ``--flag VALUE`` for a flag that took
#: a value, or ``--disable-features name``.
DELETED = {
    "--allow-version-skew": "it had no effect",
}
_FEATURE = "--disable-features "
#: The rows for whole flags, by flag.
_FLAGS = {setting.partition(" ")[0]: setting for setting in DELETED if not setting.startswith(_FEATURE)}
#: How many values each deleted flag took, as in `config.cli.options`.
OPTIONS = {flag: len(setting.split()) - 1 for flag, setting in _FLAGS.items()}


def warn_of_flags(words: Iterable[str]) -> None:
    """``words``: deleted flags, with their values."""
    for word in words:
        flag = word.partition("=")[0]
        if flag in _FLAGS:
            _warn(flag, DELETED[_FLAGS[flag]])


def without_deleted_features(names: Iterable[str]) -> tuple[str, ...]:
    """The values of --disable-features that are not deleted. Warns of the others."""
    kept = []
    for name in names:
        setting = _FEATURE + name
        if setting in DELETED:
            _warn(setting, DELETED[setting])
        else:
            kept.append(name)
    return tuple(kept)


@cache  # a launch parses its flags several times
def _warn(setting: str, advice: str) -> None:
    print(f"sglang-kevlar: warning: {setting} no longer exists, and is ignored: {advice}", file=sys.stderr)
