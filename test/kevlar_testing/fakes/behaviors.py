"""Lets a test choose a function that a fake process calls at a named point. The choice is a file in a directory."""

import importlib
import json
from collections.abc import Callable
from pathlib import Path

Behavior = Callable[..., None]


def assign(directory: Path, point: str, behavior: Behavior | None, *arguments: object) -> None:
    """``behavior`` is a module-level function, or None for nothing. The arguments must be JSON values."""
    file = directory / f"{point}.behavior"
    if behavior is None:
        file.unlink(missing_ok=True)
        return
    # Renamed into place, because a process may read it at any time.
    staged = file.with_suffix(".staged")
    staged.write_text(json.dumps([behavior.__module__, behavior.__name__, arguments]))
    staged.replace(file)


def run(directory: str | Path, point: str, *context: object) -> None:
    """Call the behavior of this point, if it has one, with ``context`` before the test's arguments."""
    try:
        module, name, arguments = json.loads(Path(directory, f"{point}.behavior").read_text())
    except FileNotFoundError:
        return
    getattr(importlib.import_module(module), name)(*context, *arguments)
