"""Saves SGLang's resolved ``ServerArgs``, so that every process of a launch loads the same values.

``runtime.launcher.prepare`` writes them once. When SGLang resolves its arguments, it also sets environment variables
(for deterministic inference and NCCL), and may extend ``sys.path`` (for a model with remote code). SGLang's own child
processes inherit both. Ours have a different parent, so both are saved next to the arguments.

The file is a pickle, and loading a pickle can run code. Only the user who wrote it can write to its directory.
`docs/guides/security.md` lists the places where we load pickles.
"""

from __future__ import annotations

import io
import os
import pickle
import sys
from collections.abc import Mapping, Sequence
from multiprocessing.reduction import ForkingPickler
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs

#: Set separately for each process, so it must not be inherited from the process that resolved the arguments.
_NOT_INHERITED = frozenset({"PROMETHEUS_MULTIPROC_DIR"})

#: The values of variables before the first `load`. A fork server may have loaded the arguments of another layout.
_replaced: dict[str, str | None] = {}
#: The variables of the launch, and those that the arguments of the last `load` set. Unlike ``os.environ``, this lacks
#: what libraries set later, which depends on how a process has started.
environment: dict[str, str] = {}


class ProcessChanges(msgspec.Struct, frozen=True):
    """The side effects of resolving the arguments, which every other process must replay."""

    #: environment variables that were set or changed. The value is None for one that was removed.
    environment: dict[str, str | None]
    #: entries that were added to ``sys.path``
    search_path: list[str]


def _changes_file(path: str) -> Path:
    return Path(f"{path}.env")


def changes_since(before: Mapping[str, str], search_path: Sequence[str]) -> ProcessChanges:
    """What has changed in this process since its variables were ``before``, and ``sys.path`` was ``search_path``."""
    now = dict(os.environ)
    changed = {
        name: now.get(name)
        for name in sorted(now.keys() | before.keys())
        if now.get(name) != before.get(name) and name not in _NOT_INHERITED
    }
    return ProcessChanges(changed, [entry for entry in sys.path if entry not in search_path])


def save(path: str, server_args: ServerArgs, changes: ProcessChanges) -> None:
    """Write the arguments, and the changes to the process, to two files that only this user can read."""
    if (model_config := vars(server_args).get("_model_config")) is not None:
        # Asking whether a model has recurrent states fills this cache, for GigaChat with a lambda, which has no pickle.
        vars(model_config).pop("linear_attn_registry_result", None)
    buffer = io.BytesIO()
    ForkingPickler(buffer).dump(server_args)
    for file, data in ((_changes_file(path), msgspec.json.encode(changes)), (Path(path), buffer.getvalue())):
        descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        with os.fdopen(descriptor, "wb") as out:
            out.write(data)


def load(path: str) -> ServerArgs:
    """Load the arguments.

    This also sets environment variables and ``sys.path``, so call it before SGLang is imported.
    """
    changes = msgspec.json.decode(_changes_file(path).read_bytes(), type=ProcessChanges)
    if not environment:
        environment.update(os.environ)
    for name, value in (_replaced | changes.environment).items():
        _replaced.setdefault(name, environment.get(name))
        for variables in (os.environ, environment):
            if value is None:
                variables.pop(name, None)
            else:
                variables[name] = value
    sys.path += [entry for entry in changes.search_path if entry not in sys.path]
    with open(path, "rb") as file:
        server_args: ServerArgs = pickle.load(file)
    return server_args


def remove(path: str) -> None:
    """Remove all that `save` has written, if anything."""
    for file in (_changes_file(path), Path(path)):
        file.unlink(missing_ok=True)
