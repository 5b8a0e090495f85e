"""Keeps the drains of a launch in its run directory, so that they outlive a frontend."""

from __future__ import annotations

import logging

import msgspec

from sglang_kevlar.config.files import read_json_if_exists, write_atomically
from sglang_kevlar.config.plan import Paths
from sglang_kevlar.core.group_lifecycle import DrainOwner, KnownGroup
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.groups import WorkerGroups
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.membership import GroupReady

logger = logging.getLogger(__name__)

#: `KnownGroup.drains` by `KnownGroup.key`. Monotonic times hold for all processes of a host. JSON has null for inf.
_Drains = dict[str, dict[DrainOwner, float | None]]


class SavedDrains(RequestHooks):
    """Only the first frontend of a launch writes the file."""

    def __init__(self, paths: Paths, groups: WorkerGroups) -> None:
        self._path, self._writes, self._groups = paths.drains, paths.frontend == 0, groups
        #: the saved drains of remote groups and external workers that this frontend has not heard of yet
        self._unclaimed: _Drains = {}
        self._saved: _Drains = {}

    def restore(self) -> None:
        """Replace all drains by the saved ones."""
        self._saved = read_json_if_exists(self._path, _Drains) or {}
        self._unclaimed = dict(self._saved)
        for known in self._groups.all_known():
            known.drains.clear()
            self._claim(known)

    def save(self) -> None:
        drains = self._unclaimed | {known.key: dict(known.drains) for known in self._groups.all_known() if known.drains}
        if self._writes and drains != self._saved:
            self._saved = drains  # type: ignore[assignment]
            try:
                write_atomically(self._path, msgspec.json.encode(drains))
            except OSError as error:
                logger.warning("Drains will end with this frontend, because they cannot be saved: %s", error)

    def on_group_connected(self, channel: Channel, ready: GroupReady) -> None:
        self._claim(ready.lifecycle.known)

    async def poll(self) -> None:
        if self._saved:  # a drained group may have left for good, and another may get its name
            self.save()

    def _claim(self, known: KnownGroup) -> None:
        for owner, migrates_at in self._unclaimed.pop(known.key, {}).items():
            known.drains.setdefault(owner, float("inf") if migrates_at is None else migrates_at)
