"""Reading a group's load never waits for the group."""

from __future__ import annotations

import fcntl
import os
import tempfile
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import zmq

from kevlar_testing.fakes.frontend_fakes import plan
from kevlar_testing.fakes.lifecycles import lifecycle
from sglang_kevlar.config.plan import KevlarArgs, Paths, instance_id
from sglang_kevlar.core.group_source import Place
from sglang_kevlar.runtime.monitor.channels import EpochSockets, GroupChannel
from sglang_kevlar.runtime.monitor.loads import GroupLoadReader, LoadFile, together

# isort: split
from sglang.srt.managers.load_snapshot import LoadSnapshot, ShmLoadSnapshotWriter, shm_path_for

PLAN = plan(KevlarArgs())


@pytest.fixture
def group(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A scheduler's side of the file of group 0, epoch 1."""
    monkeypatch.setattr(
        "sglang_kevlar.runtime.monitor.loads.instance_id", lambda *key: f"{os.getpid()}{instance_id(*key)}"
    )
    path = shm_path_for(f"{os.getpid()}{instance_id(PLAN.launch_id, 0, 1)}")
    writer = ShmLoadSnapshotWriter(path, dp_size=1, dp_rank=0)
    yield writer
    writer.close()
    os.unlink(path)


def reader() -> tuple[GroupLoadReader, Any]:
    channels = {0: SimpleNamespace(load=LoadFile(PLAN, 0, 1).read)}
    return GroupLoadReader(channels), channels  # type: ignore[arg-type]


def test_the_load_is_that_of_the_serving_epoch(group: Any) -> None:
    loads, channels = reader()
    group.write(LoadSnapshot(num_waiting_reqs=3))
    assert loads.read(0).num_waiting_reqs == 3 and loads.read(1) is None
    assert [load.num_waiting_reqs for load in loads.read_all()] == [3]
    channels[0].load = LoadFile(PLAN, 0, 2).read
    assert loads.read(0) is None and loads.read_all() == []


def test_held_requests_count_as_waiting_with_and_without_a_group(group: Any) -> None:
    group.write(LoadSnapshot(num_waiting_reqs=3))
    for channels, waiting in ((reader()[1], 5), ({}, 2)):
        assert [load.num_waiting_reqs for load in GroupLoadReader(channels, lambda: 2).read_all()] == [waiting]


def test_a_scheduler_stopped_during_a_write_does_not_block_the_reader(group: Any) -> None:
    loads, _ = reader()
    fcntl.flock(group.fd, fcntl.LOCK_EX)
    assert loads.read(0) is None
    fcntl.flock(group.fd, fcntl.LOCK_UN)
    group.write(LoadSnapshot(num_waiting_reqs=3))
    assert loads.read(0).num_waiting_reqs == 3
    fcntl.flock(group.fd, fcntl.LOCK_EX)
    assert loads.read(0).num_waiting_reqs == 3


@pytest.mark.io
async def test_a_closed_channel_has_no_load(group: Any) -> None:
    """An audit keeps its channel while the group crashes, and the file's descriptor may already have been reused."""
    with tempfile.TemporaryDirectory() as directory:
        sockets = EpochSockets(zmq.Context(), Paths(directory), 0, 1)
        channel = GroupChannel(sockets, lifecycle(epoch=1), Place("0"), LoadFile(PLAN, 0, 1))
        group.write(LoadSnapshot(num_waiting_reqs=3))
        assert channel.load().num_waiting_reqs == 3
        channel.close()
        assert channel.load() is None


def test_the_load_of_a_group_combines_its_dp_ranks() -> None:
    """With data-parallel attention, each DP rank has requests of its own."""
    parts = [
        LoadSnapshot(timestamp=1.0, num_running_reqs=3, num_waiting_reqs=1, token_usage=0.5),
        LoadSnapshot(timestamp=2.0, num_running_reqs=4, num_waiting_reqs=0, token_usage=0.1, dp_rank=1),
    ]
    load = together(parts)
    assert (load.timestamp, load.num_running_reqs, load.num_waiting_reqs, load.dp_rank) == (2.0, 7, 1, 0)
    assert load.token_usage == pytest.approx(0.3)
