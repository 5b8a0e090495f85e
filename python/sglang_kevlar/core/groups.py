"""All worker groups of this frontend, whichever `GroupSource` they belong to."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from typing import Any

from sglang_kevlar.core.adapter_holders import FleetAdapters
from sglang_kevlar.core.group_lifecycle import KnownGroup
from sglang_kevlar.core.group_source import Channel, GroupSource
from sglang_kevlar.core.membership import GroupReady


class WorkerGroups:
    """Forwards each call to the source that has the group. Use it on the event loop's thread only.

    What lists or describes groups leaves out the borrowed ones (`core.borrowing`).
    """

    def __init__(self, sources: Sequence[GroupSource]) -> None:
        self.sources = [source for source in sources if not source.is_borrowed]
        self._all_sources = sources
        self.adapters = next((source.adapters for source in sources if source.adapters is not None), FleetAdapters())

    def start(self) -> None:
        for source in self._all_sources:
            source.start()

    def close(self) -> None:
        """Stop watching the groups. The groups keep running."""
        for source in reversed(self._all_sources):
            source.close()

    def _source(self, group: int) -> GroupSource | None:
        return next((source for source in self._all_sources if group in source.table.groups), None)

    def all_known(self) -> Iterator[KnownGroup]:
        for source in self.sources:
            yield from source.table.groups.values()

    def known(self, group: int) -> KnownGroup | None:
        source = self._source(group)
        return None if source is None or source.is_borrowed else source.table.groups[group]

    @property
    def active(self) -> int:
        """How many groups should serve. When fewer do, new requests may have to wait."""
        return sum(known.role == "active" and known.worker_type != "prefill" for known in self.all_known())

    def open(self, ready: GroupReady) -> Channel:
        source = self._source(ready.group)
        assert source is not None, f"no source has group {ready.group}"
        return source.open(ready)

    def kill(self, group: int, epoch: int, cause: str, planned: bool = False) -> None:
        """See `GroupSource.kill`."""
        if (source := self._source(group)) is not None:
            source.kill(group, epoch, cause, planned)

    def skip_backoff(self) -> None:
        """See `GroupSource.skip_backoff`."""
        for source in self.sources:
            source.skip_backoff()

    def release(self, group: int) -> None:
        """See `GroupSource.release`."""
        if (source := self._source(group)) is not None:
            source.release(group)

    def on_internal_error(self, group: int, epoch: int, fingerprint: frozenset[Hashable]) -> None:
        """See `GroupSource.on_internal_error`."""
        if (source := self._source(group)) is not None:
            source.on_internal_error(group, epoch, fingerprint)

    def ids(self) -> list[int]:
        """All known groups, including those that are lost and may come back."""
        return sorted(known.id for known in self.all_known())

    def snapshot(self) -> list[dict[str, Any]]:
        """Each group's part of /kevlar/status."""
        return [group for source in self.sources for group in source.snapshot()]

    def states(self) -> list[tuple[int, str, int]]:
        """Id, state and epoch of each group, as in `snapshot`, but cheaper."""
        return sorted((known.id, known.shown, known.epoch) for known in self.all_known())
