"""What a starting rank must know of this host's earlier loads of weights. The records are files in the run directory.

Each is only a hint: one that cannot be written or read costs a load of the launch's weights, never a wrong result.
"""

from __future__ import annotations

import contextlib
import logging
import os
from pathlib import Path
from typing import TypeVar

import msgspec

from sglang_kevlar.config.files import read_json, write_atomically

logger = logging.getLogger(__name__)

_Record = TypeVar("_Record")


class LaunchWeights(msgspec.Struct, frozen=True):
    """The weights of the command line, as a group has last loaded them."""

    weights_id: str
    #: those that a complete checkpoint of this model has; empty if unknown
    tensors: frozenset[str]


class LastUpdate(msgspec.Struct, frozen=True):
    """The update from disk that a frontend would replay to a starting group."""

    #: as in the request
    rid: str
    model_path: str
    load_format: str | None
    #: of a name on the Hub
    commit: str | None
    #: whether the frontend that made the update is gone, so that the next one may not want it
    is_doubtful: bool = False


class LoadRecords:
    def __init__(self, folder: str) -> None:
        """``folder``: is created when it is needed."""
        self._folder = Path(folder)

    def launch(self, group: int) -> LaunchWeights | None:
        return self._read(f"g{group}.launch", LaunchWeights)

    def set_launch(self, group: int, weights: LaunchWeights) -> None:
        self._write(f"g{group}.launch", weights)

    def structure(self, group: int, shard: str) -> str | None:
        """A digest of the parameters' names and types, which the launch's files gave this shard of the model."""
        return self._read(f"g{group}.{shard}.structure", str)

    def set_structure(self, group: int, shard: str, digest: str) -> None:
        self._write(f"g{group}.{shard}.structure", digest)

    def last_update(self) -> LastUpdate | None:
        return self._read("update", LastUpdate)

    def set_last_update(self, update: LastUpdate | None) -> None:
        if update != self.last_update():
            self._write("update", update)

    def doubt_last_update(self) -> None:
        if (update := self.last_update()) is not None:
            self.set_last_update(msgspec.structs.replace(update, is_doubtful=True))

    def unconfirmed(self, group: int, rank: int) -> str | None:
        """The rid of the update that this rank has begun to preload, unless an update has succeeded since."""
        return self._read(f"g{group}.rank{rank}.unconfirmed", str)

    def set_unconfirmed(self, group: int, rank: int, rid: str | None) -> None:
        self._write(f"g{group}.rank{rank}.unconfirmed", rid)

    def _read(self, name: str, kind: type[_Record]) -> _Record | None:
        try:
            return read_json(str(self._folder / name), kind)
        except (OSError, msgspec.DecodeError):
            return None

    def _write(self, name: str, record: object | None) -> None:
        file = self._folder / name
        try:
            if record is not None:
                os.makedirs(self._folder, exist_ok=True)
                write_atomically(str(file), msgspec.json.encode(record))
                return
        except OSError as error:
            logger.warning("Cannot write %s, so a restart may need the launch's weights: %s", file, error)
        with contextlib.suppress(OSError):
            file.unlink()
