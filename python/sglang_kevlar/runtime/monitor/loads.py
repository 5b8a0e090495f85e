"""The load of each group for /v1/loads, from the snapshots that SGLang's schedulers write."""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping

import msgspec
from sglang.srt.managers.load_snapshot import LoadSnapshot, ShmLoadSnapshotReader, shm_path_for

from sglang_kevlar.config.plan import LaunchPlan, instance_id
from sglang_kevlar.core.dp_rank_choice import DpRankLoad
from sglang_kevlar.core.group_source import Channel


class GroupLoadReader:
    """Has the interface of SGLang's reader, with groups in place of DP ranks."""

    def __init__(self, channels: Mapping[int, Channel], count_held: Callable[[], int] = int) -> None:
        """``count_held``: the length of the frontend's own queue, which `read_all` adds to that of the first group."""
        self._channels = channels
        self._count_held = count_held

    def read(self, group: int) -> LoadSnapshot | None:
        channel = self._channels.get(group)
        return None if channel is None else channel.load()

    def read_all(self) -> list[LoadSnapshot]:
        loads = [load for group in sorted(self._channels) if (load := self.read(group)) is not None]
        if held := self._count_held():
            first = loads[0] if loads else LoadSnapshot(timestamp=time.time())
            loads[:1] = [msgspec.structs.replace(first, num_waiting_reqs=first.num_waiting_reqs + held)]
        return loads


class LoadFile:
    """Reads the load file of one group, without ever waiting for its lock.

    A scheduler that is stopped while it writes keeps the lock. Waiting would block this event loop, which is the one
    that has to detect the stopped scheduler.
    """

    def __init__(self, plan: LaunchPlan, group: int, epoch: int) -> None:
        #: how many DP ranks of the group write a snapshot into the file
        self._dp_size = plan.attn_dp_size
        self._path = shm_path_for(instance_id(plan.launch_id, group, epoch))
        self._fd: int | None = None
        self._upstream: ShmLoadSnapshotReader | None = None
        self._last: LoadSnapshot | None = None

    def read(self) -> LoadSnapshot | None:
        """The newest snapshot; the previous one while a write is in progress."""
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
            # The shared lock is held, so SGLang's reader gets its own without waiting.
            if self._upstream is None:
                self._upstream = ShmLoadSnapshotReader(self._path, dp_size=self._dp_size)
            loads = [load for dp_rank in range(self._dp_size) if (load := self._upstream.read(dp_rank)) is not None]
            self._last = together(loads) if loads else None
        finally:
            fcntl.flock(self._fd, fcntl.LOCK_UN)
        return self._last

    def close(self) -> None:
        if self._upstream is not None:
            self._upstream.close()
        if self._fd is not None:
            os.close(self._fd)


#: Ratios, which are averaged over the DP ranks. All other numbers are summed.
_RATIOS = ("token_usage", "cache_hit_rate", "utilization")


def together(loads: list[LoadSnapshot]) -> LoadSnapshot:
    """The load of a group, from the loads of its DP ranks. Non-numeric details are those of the first rank."""
    first = loads[0]
    if len(loads) == 1:
        return first
    changes: dict[str, float] = {}
    for name in first.__struct_fields__:
        values = [getattr(load, name) for load in loads]
        if name in ("timestamp", "dp_rank") or not all(isinstance(value, int | float) for value in values):
            continue
        changes[name] = sum(values) / len(values) if name in _RATIOS else sum(values)
    return msgspec.structs.replace(first, timestamp=max(load.timestamp for load in loads), **changes)


def of_dp_ranks(loads: Iterable[LoadSnapshot]) -> Iterator[DpRankLoad]:
    for load in loads:
        requests = load.num_running_reqs + load.num_waiting_reqs
        yield DpRankLoad(load.dp_rank, load.timestamp, requests, load.num_total_tokens)
