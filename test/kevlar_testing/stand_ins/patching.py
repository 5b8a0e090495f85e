"""Puts stand-ins in place, and fails if SGLang's function is no longer the one for which a stand-in was written.

``fingerprints.json`` has the hashes of each function's known sources, including its signature. After an upgrade of
SGLang, compare each function that an error names with its stand-in, and run the test once with the variable `RECORD`
set.
"""

from __future__ import annotations

import hashlib
import inspect
import json
import os
import sys
import textwrap
from collections.abc import Callable, Mapping
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

RECORD = "KEVLAR_TEST_RECORD_FINGERPRINTS"
FINGERPRINTS = Path(__file__).with_name("fingerprints.json")

#: by the id of a replaced function: that function, which keeps the id taken, and its stand-in
_replaced: dict[int, tuple[Any, Any]] = {}


class StaleStandInError(Exception):
    """SGLang has changed what a stand-in relies on."""


def pin(*functions: Any) -> None:
    """Raise StaleStandInError unless each function has a recorded source."""
    recorded = json.loads(FINGERPRINTS.read_text())
    for function in map(_unwrapped, functions):
        name = f"{function.__module__}.{function.__qualname__}"
        fingerprint = hashlib.sha256(inspect.getsource(function).encode()).hexdigest()[:12]
        known = recorded.get(name, "").split()
        if fingerprint in known:
            continue
        if RECORD not in os.environ:
            raise StaleStandInError(f"{name} has changed. Compare it with its stand-in, and rerun with {RECORD}=1")
        recorded[name] = " ".join([*known, fingerprint])
        FINGERPRINTS.write_text(json.dumps(recorded, indent=1, sort_keys=True) + "\n")


def replace(owner: Any, **stand_ins: Any) -> None:
    """Replace functions of one of SGLang's modules or classes."""
    pin(*(getattr(owner, name) for name in stand_ins))
    swap(owner, **stand_ins)


def swap(owner: Any, **stand_ins: Any) -> None:
    """Like `replace`, for functions of torch, Triton or `sglang_cpu`, which have no fingerprints."""
    if isinstance(owner, ModuleType):
        for name, stand_in in stand_ins.items():
            original = getattr(owner, name)
            _replaced[id(original)] = original, stand_in
    assign(owner, **stand_ins)


def assign(owner: Any, **values: Any) -> None:
    """Change attributes that must exist, in this module or class alone."""
    for name, value in values.items():
        if not hasattr(owner, name):
            raise StaleStandInError(f"{owner.__name__} has no {name} any more")
        setattr(owner, name, value)


def rewrite(function: Any, changes: Mapping[str, str]) -> None:
    """Change expressions in a function that would otherwise work on a CPU, such as its test for a CUDA device."""
    pin(function)
    function = _unwrapped(function)
    source = textwrap.dedent(inspect.getsource(function))
    for old, new in changes.items():
        if old not in source:
            raise StaleStandInError(f"{function.__qualname__} no longer contains {old!r}")
        source = source.replace(old, new)
    original = function.__code__
    # The empty lines keep the line numbers of tracebacks.
    module = compile("\n" * (original.co_firstlineno - 1) + source, original.co_filename, "exec")
    (function.__code__,) = (
        each for each in module.co_consts if isinstance(each, CodeType) and each.co_name == original.co_name
    )


def update_importers() -> None:
    """Give the stand-ins to the modules that have imported a replaced function by name."""
    for module_name, module in list(sys.modules.items()):
        if module_name.startswith("sglang"):
            names = vars(module)
            names.update({name: _replaced[id(value)][1] for name, value in names.items() if id(value) in _replaced})


def returning(value: Any) -> Callable[..., Any]:
    """A stand-in that ignores its arguments."""
    return lambda *_, **__: value


def _unwrapped(function: Any) -> Any:
    """Without decorators, and without SGLang's wrapper of a custom op."""
    return inspect.unwrap(getattr(function, "op_func", function))
