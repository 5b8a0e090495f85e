"""Saves SGLang's resolved arguments (``ServerArgs``), so that every process of a launch loads the same.

``runtime.launcher.prepare`` writes them once. When SGLang resolves its arguments, it also sets environment variables
(for deterministic inference and NCCL), and may add to ``sys.path`` (for a model with code of its own). SGLang's own
child processes inherit both. Ours are started by another process, so both are saved beside the arguments.

The record is a pickle, and whoever reads a pickle runs the code in it. Only the user that wrote this one can write into
its directory. `docs/security.md` lists the places where we read pickles.
"""

from __future__ import annotations

import io
import os
import pickle
import shutil
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from multiprocessing.reduction import ForkingPickler
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs

#: This variable is set for each process anew, and must not be taken over from the process that resolved the arguments.
_NOT_INHERITED = frozenset({"PROMETHEUS_MULTIPROC_DIR"})

#: files of a model that are copied: those of at most so many bytes, but for weights
_SMALL = 64 << 20
_WEIGHTS = (".safetensors", ".bin", ".pt", ".pth", ".gguf")


class Surroundings(msgspec.Struct, frozen=True):
    """How SGLang changed the process that resolved the arguments. Other processes have to change in the same way."""

    #: environment variables that were set or changed. The value is None for one that was removed.
    environment: dict[str, str | None]
    #: entries that were added to ``sys.path``
    search_path: list[str]


def _surroundings_file(path: str) -> Path:
    return Path(f"{path}.env")


def changes_since(environment: Mapping[str, str], search_path: Sequence[str]) -> Surroundings:
    """What has changed in this process since ``environment`` and ``search_path`` were copied from it."""
    now = dict(os.environ)
    changed = {
        name: now.get(name)
        for name in sorted(now.keys() | environment.keys())
        if now.get(name) != environment.get(name) and name not in _NOT_INHERITED
    }
    return Surroundings(changed, [entry for entry in sys.path if entry not in search_path])


def save(path: str, server_args: ServerArgs, surroundings: Surroundings) -> None:
    """Write the arguments, and the changes to the process, to two files that only this user can read.

    The model's small files are copied beside them.
    """
    _copy_small_files(server_args.model_path, _model_files(path))
    buffer = io.BytesIO()
    ForkingPickler(buffer).dump(server_args)
    for file, data in ((_surroundings_file(path), msgspec.json.encode(surroundings)), (Path(path), buffer.getvalue())):
        descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        with os.fdopen(descriptor, "wb") as out:
            out.write(data)


def load(path: str) -> ServerArgs:
    """Load the arguments.

    This also sets environment variables and ``sys.path``, so call it before SGLang is imported.
    """
    surroundings = msgspec.json.decode(_surroundings_file(path).read_bytes(), type=Surroundings)
    for name, value in surroundings.environment.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    sys.path += [entry for entry in surroundings.search_path if entry not in sys.path]
    with open(path, "rb") as file:
        server_args: ServerArgs = pickle.load(file)
    copy, model = _model_files(path), server_args.model_path
    if os.path.isdir(copy) and not os.path.exists(model):
        # A group can have its weights from another one (`weights.rank.loader`).
        from sglang.srt.arg_groups.overrides import declare_resolution

        declare_resolution(server_args, "sglang_kevlar", model_path=copy)
        if server_args.tokenizer_path in (None, model):
            declare_resolution(server_args, "sglang_kevlar", tokenizer_path=copy)
    return server_args


def _model_files(path: str) -> str:
    return f"{path}.model"


def _copy_small_files(model: str, to: str) -> None:
    """Copy configuration and tokenizer, so that processes can start when the model's directory is gone."""
    if not os.path.isdir(model):
        return  # it is a model of a hub, and its files are in the hub's cache
    os.mkdir(to, 0o700)
    for file in os.scandir(model):
        if file.is_file() and file.stat().st_size <= _SMALL and not file.name.endswith(_WEIGHTS):
            with suppress(PermissionError):  # SGLang says so itself if it needs this file
                shutil.copyfile(file.path, f"{to}/{file.name}")
