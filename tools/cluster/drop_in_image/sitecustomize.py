"""Runs at each Python start in the image that stands for the build target ``drop-in``.

It has the hook of docker/install.sh. It also lets a scenario decide when a rank may load the weights, which stands for
the minutes that a large model takes. The first load passes, and one more each time that `LOADED` is removed.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.machinery
import os
import sys
import time
from typing import Any

from sglang_kevlar.upstream import command

LOADED = "/tmp/loaded"
#: While this file exists, every load fails.
BROKEN = "/tmp/broken"
_MODEL_RUNNER = "sglang.srt.model_executor.model_runner"


def _wait_for_permission() -> None:
    while not os.path.exists(BROKEN):
        with contextlib.suppress(FileExistsError), open(LOADED, "xb"):
            return
        time.sleep(0.5)
    raise OSError("the scenario has broken the model's storage")


def _delay_loads(runner: Any) -> None:
    load_model = runner.load_model

    @functools.wraps(load_model)
    def load_when_permitted(*args: Any, **kwargs: Any) -> Any:
        _wait_for_permission()
        return load_model(*args, **kwargs)

    runner.load_model = load_when_permitted


class _Loader(importlib.machinery.SourceFileLoader):
    def exec_module(self, module: Any) -> None:
        super().exec_module(module)
        _delay_loads(module.ModelRunner)


class _Finder:
    """Calls `_delay_loads` in the processes that import SGLang's model runner."""

    def find_spec(self, name: str, path: Any, target: Any = None) -> importlib.machinery.ModuleSpec | None:
        spec = importlib.machinery.PathFinder.find_spec(name, path) if name == _MODEL_RUNNER else None
        if spec is not None and spec.origin is not None:
            spec.loader = _Loader(name, spec.origin)
        return spec


command.replace()
sys.meta_path.insert(0, _Finder())
