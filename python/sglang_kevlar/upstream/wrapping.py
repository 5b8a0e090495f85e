"""Replaces functions of SGLang and its libraries that many modules import by name."""

from __future__ import annotations

import inspect
import sys


def replace_everywhere(name: str, original: object, replacement: object) -> None:
    """Replace ``original`` in every module that has imported it as ``name``."""
    for module in list(sys.modules.values()):
        if inspect.ismodule(module) and vars(module).get(name) is original:
            vars(module)[name] = replacement
