"""The load of each group for /v1/loads, from the snapshots that upstream's schedulers write."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterable, Iterator, Mapping

import msgspec
from sglang.srt.managers.load_snapshot import LoadSnapshot, ShmLoadSnapshotReader, shm_path_for

from sglang_kevlar.config.plan import LaunchPlan, instance_id
from sglang_kevlar.core.dp_rank_choice import DpRankLoad
from sglang_kevlar.core.group_source import Channel


class GroupLoadReader:
    """Has the interface of upstream's reader, with groups in the place of data-parallel ranks."""

    def __init__(self, channels: Mapping[int, Channel]) -> None:
        self._channels = channels

    def read(self, group: int) -> LoadSnapshot | None:
        channel = self._channels.get(group)
        return None if channel is None else channel.load()

    def read_all(self) -> list[LoadSnapshot]:
        loads = (self.read(group) for group in sorted(self._channels))
        return [load for load in loads if load is not None]


class LoadFile:
    """Reads the file of one group, but never waits for its lock. If a scheduler is stopped while it writes, it keeps
    the lock. Waiting would stop this event loop, too, and then no one would notice that the scheduler is stopped."""

    def __init__(self, plan: LaunchPlan, group: int, epoch: int) -> None:
        #: how many schedulers of the group write there, each of requests of its own
        self._parts = plan.attention_parts
        self._path = shm_path_for(instance_id(plan.launch_id, group, epoch))
        self._fd: int | None = None
        self._upstream: ShmLoadSnapshotReader | None = None
        self._last: LoadSnapshot | None = None

    def read(self) -> LoadSnapshot | None:
        """The newest snapshot. While a new one is being written this is the one before."""
        if self._fd is None:
            try:
                self._fd = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
            except FileNotFoundError:
                return None
        try:
            fcntl.flock(self._fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return self._last
        try:
            # We have a shared lock, so upstream's reader gets its own at once.
            if self._upstream is None:
                self._upstream = ShmLoadSnapshotReader(self._path, dp_size=self._parts)
            loads = [load for part in range(self._parts) if (load := self._upstream.read(part)) is not None]
            self._last = together(loads) if loads else None
        finally:
            fcntl.flock(self._fd, fcntl.LOCK_UN)
        return self._last

    def close(self) -> None:
        if self._upstream is not None:
            self._upstream.close()
        if self._fd is not None:
            os.close(self._fd)


#: These say how much of something is used. Of all others that are numbers, the parts have their sum.
_SHARES = ("token_usage", "cache_hit_rate", "utilization")


def together(loads: list[LoadSnapshot]) -> LoadSnapshot:
    """The load of a group, of those of its parts. What is told in more detail is that of the first one."""
    first = loads[0]
    if len(loads) == 1:
        return first
    changes: dict[str, float] = {}
    for name in first.__struct_fields__:
        values = [getattr(load, name) for load in loads]
        if name in ("timestamp", "dp_rank") or not all(isinstance(value, int | float) for value in values):
            continue
        changes[name] = sum(values) / len(values) if name in _SHARES else sum(values)
    return msgspec.structs.replace(first, timestamp=max(load.timestamp for load in loads), **changes)


def of_parts(loads: Iterable[LoadSnapshot]) -> Iterator[DpRankLoad]:
    for load in loads:
        requests = load.num_running_reqs + load.num_waiting_reqs
        yield DpRankLoad(load.dp_rank, load.timestamp, requests, load.num_total_tokens)
