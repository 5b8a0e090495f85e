"""The settings that users may have stored, and that no longer exist. Each is dropped with a warning.

A --config file and Helm's values both reach us as flags, so `config.cli` applies the table to flags of any origin.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from functools import cache

_ALWAYS_ON = "the feature is on wherever the installed SGLang supports it"
#: Each setting as --help showed it, and what its user should know: ``--flag``, ``--flag VALUE`` for a flag that took
#: a value, or ``--flag value`` for one value of a flag that still exists.
DELETED = {
    "--allow-version-skew": "it had no effect",
    "--on-corruption discard": "the default also discards KV, and takes a replica that keeps failing out of service",
    "--outdated-workers": "an outdated worker gets only what the others cannot start soon; `ctl undrain` readmits it",
    "--disable-features hub-pins": "a restart keeps the commit; to load a newer one, update the weights or relaunch",
    "--disable-features file-pins": "a restart keeps the tokenizer and templates; to apply an edit, relaunch",
    "--disable-features update-preload": "a restart loads the launch's weights only if the last update needs them",
    "--disable-features siblings": "for a server without siblings, remove --siblings and SGLANG_KEVLAR_SIBLINGS",
    "--disable-features crash-dumps": "for a server without dumps, remove --crash-dump-folder",
    "--disable-features cookbook": "the cookbook is used only for a model without any flag",
    "--disable-features adapter-copies": _ALWAYS_ON,
    "--disable-features endpoint-threads": _ALWAYS_ON,
    "--disable-features large-batches": _ALWAYS_ON,
    "--disable-features path-labels": _ALWAYS_ON,
    "--disable-features pipeline-check": _ALWAYS_ON,
    "--disable-features pool-choice": _ALWAYS_ON,
    "--disable-features probe-metrics": _ALWAYS_ON,
    "--disable-features schema-cache": _ALWAYS_ON,
    "--disable-features settings-reload": _ALWAYS_ON,
    "--disable-features stream-fast-path": _ALWAYS_ON,
    "--disable-features tool-call-text": _ALWAYS_ON,
}
_FEATURE = "--disable-features "
#: The rows for one value of a flag.
_VALUES = {setting for setting in DELETED if setting.partition(" ")[2].islower()}
#: The rows for whole flags, by flag.
_FLAGS = {setting.partition(" ")[0]: setting for setting in DELETED if setting not in _VALUES}
#: How many values each deleted flag took, as in `config.cli.options`.
OPTIONS = {flag: len(setting.split()) - 1 for flag, setting in _FLAGS.items()}


def warn_of_flags(words: Iterable[str]) -> None:
    """``words``: deleted flags, with their values."""
    for word in words:
        flag = word.partition("=")[0]
        if flag in _FLAGS:
            _warn(flag, DELETED[_FLAGS[flag]])


def without_deleted_values(words: Iterable[str]) -> list[str]:
    """Our flags, without those whose only value is deleted. Warns of those."""
    kept: list[str] = []
    for word in words:
        is_joined = word.startswith("--")
        setting = word.replace("=", " ", 1) if is_joined else " ".join([*kept[-1:], word])
        if setting not in _VALUES or setting.startswith(_FEATURE):
            kept.append(word)
            continue
        _warn(setting, DELETED[setting])
        if not is_joined:
            kept.pop()
    return kept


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
