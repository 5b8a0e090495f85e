"""The adapter of the installed SGLang release line: ``from sglang_kevlar.upstream.adapter import outputs_api``.

Each line has a package with the same modules, and each module has the same names in every line. `v1_0` calls SGLang
directly and documents the interface. An older line translates, and holds workarounds for bugs that later lines have
fixed, so dropping a line deletes a folder. A module is imported on first use, because most import parts of SGLang that
only one kind of process needs.
"""

from __future__ import annotations

import importlib
from types import ModuleType
from typing import TYPE_CHECKING

from sglang_kevlar.upstream.releases import line_of, tested_version

if TYPE_CHECKING:
    from sglang_kevlar.upstream.v1_0 import (
        detokenizer_api,
        dumps_api,
        files_api,
        flags_api,
        frontend_api,
        hooks_api,
        http_api,
        kv_api,
        messages_api,
        outputs_api,
        scheduler_api,
        trainer_api,
    )

__all__ = [
    "detokenizer_api",
    "dumps_api",
    "files_api",
    "flags_api",
    "frontend_api",
    "hooks_api",
    "http_api",
    "kv_api",
    "messages_api",
    "outputs_api",
    "scheduler_api",
    "trainer_api",
]


def __getattr__(name: str) -> ModuleType:
    if name not in __all__:
        raise AttributeError(name)
    return importlib.import_module(f"sglang_kevlar.upstream.{line_of(tested_version())}.{name}")
