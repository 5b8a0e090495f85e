"""CPU and memory limits from systemd, Slurm and container engines, and the thread counts and capacity derived from
them."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from sglang_cpu import cgroups, threads
from sglang_kevlar.config.group_count import HostCapacity

GIB = 1 << 30


class Limits:
    """Fake /proc and cgroup files for a process in the cgroup /slice/job."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.own = root / "cgroups" / "slice" / "job"
        self.own.mkdir(parents=True)
        self.mounted("0::/slice/job", "/", "cgroup2 cgroup2 rw,nsdelegate")

    def mounted(self, membership: str, group: str, kind: str) -> None:
        (self.root / "cgroup").write_text(f"{membership}\n")
        other = "24 23 0:22 / /proc rw,relatime - proc proc rw\n"
        (self.root / "mountinfo").write_text(f"{other}30 23 0:26 {group} {self.root}/cgroups rw - {kind}\n")

    def set(self, **files: object) -> None:
        for name, content in files.items():
            (self.own / name.replace("__", ".")).write_text(f"{content}\n")

    def set_parent(self, **files: object) -> None:
        for name, content in files.items():
            (self.own.parent / name.replace("__", ".")).write_text(f"{content}\n")


@pytest.fixture
def limits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Limits:
    monkeypatch.setattr(cgroups, "_PROCESS", tmp_path)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(16)))
    monkeypatch.setattr(cgroups, "_MEMORY", tmp_path / "meminfo")
    (tmp_path / "meminfo").write_text(f"MemTotal: {99 << 20} kB\nMemAvailable: {64 << 20} kB\n")
    return Limits(tmp_path)


def seen() -> tuple[int, int, float]:
    """Threads of the only rank, and the cores and GiB that a launch finds."""
    room = HostCapacity("cpu")
    return threads.compute_threads(1), room.cores, room.memory / GIB


def test_without_limits_all_cores_and_memory_of_the_host_are_used(limits: Limits) -> None:
    assert seen() == (15, 16, 64)
    limits.set(cpu__max="max 100000", memory__max="max", memory__high="max", memory__current=GIB)
    assert seen() == (15, 16, 64)


def test_the_tightest_limit_in_the_cgroup_hierarchy_applies(limits: Limits) -> None:
    limits.set(cpu__max="800000 100000", memory__max=32 * GIB, memory__current=GIB)
    assert seen() == (7, 8, 31)
    limits.set_parent(cpu__max="450000 100000", memory__max=20 * GIB, memory__current=6 * GIB)
    assert seen() == (3, 4, 14)
    limits.set_parent(memory__stat=f"anon {4 * GIB}\nactive_file {GIB}\ninactive_file {GIB}")
    assert seen() == (3, 4, 16), "the kernel gives away what it keeps of files"
    limits.set(memory__high=8 * GIB)
    assert seen() == (3, 4, 7)


def test_a_fractional_core_rounds_up_to_one_and_free_memory_is_never_negative(limits: Limits) -> None:
    limits.set(cpu__max="50000 100000", memory__max=GIB, memory__current=2 * GIB)
    assert seen() == (1, 1, 0)


def test_cgroup_v1_limits_are_read(limits: Limits) -> None:
    limits.set(cpu__cfs_quota_us=-1, cpu__cfs_period_us=100000, memory__limit_in_bytes=9223372036854771712)
    for controllers in ("cpu,cpuacct", "memory"):
        limits.mounted(f"4:{controllers}:/slice/job", "/", f"cgroup cgroup rw,{controllers}")
        assert seen() == (15, 16, 64)
    limits.set(cpu__cfs_quota_us=400000, memory__limit_in_bytes=8 * GIB, memory__usage_in_bytes=3 * GIB)
    limits.set(memory__stat=f"inactive_file 0\ntotal_inactive_file {GIB}")
    assert seen() == (15, 16, 6), "another controller's limits are not in this directory"
    limits.mounted("4:cpu,cpuacct:/slice/job", "/", "cgroup cgroup rw,cpu,cpuacct")
    assert seen() == (3, 4, 64)


def test_a_cgroup_v1_limit_on_a_parent_that_the_container_cannot_see_applies(limits: Limits) -> None:
    limits.mounted("4:memory:/ecs/task/container", "/ecs/task/container", "cgroup cgroup rw,memory")
    own, unlimited = limits.root / "cgroups", 9223372036854771712
    (own / "memory.limit_in_bytes").write_text(f"{unlimited}\n")
    (own / "memory.usage_in_bytes").write_text(f"{GIB}\n")
    (own / "memory.stat").write_text(f"hierarchical_memory_limit {unlimited}\n")
    assert (cgroups.memory_limit(), cgroups.available_memory()) == (None, 64 * GIB)
    (own / "memory.stat").write_text(f"hierarchical_memory_limit {2 * GIB}\ntotal_inactive_file {GIB // 2}\n")
    assert (cgroups.memory_limit(), cgroups.total_memory(), cgroups.available_memory()) == (2 * GIB, 2 * GIB, 1.5 * GIB)


@pytest.mark.parametrize(("membership", "group"), [("0::/docker/1", "/docker/1"), ("0::/../other", "/")])
def test_cpu_limit_is_read_in_a_container_that_sees_only_its_own_cgroup(
    limits: Limits, membership: str, group: str
) -> None:
    limits.mounted(membership, group, "cgroup2 cgroup rw")
    (limits.root / "cgroups" / "cpu.max").write_text("200000 100000\n")
    assert seen()[:2] == (2, 2)


def test_without_cgroups_all_cores_and_memory_of_the_host_are_used(limits: Limits) -> None:
    (limits.root / "mountinfo").unlink()
    assert seen() == (15, 16, 64)


def test_gpu_memory_that_shows_as_a_numa_node_is_not_host_memory(limits: Limits, monkeypatch) -> None:
    for name, cpus, total, free in ("node0", "0-71", 59, 30), ("node1", "", 40, 34), ("node2", "", 0, 0):
        (node := limits.root / name).mkdir()
        (node / "cpulist").write_text(f"{cpus}\n")
        (node / "meminfo").write_text(f"Node 1 MemTotal:   {total << 20} kB\nNode 1 MemFree:   {free << 20} kB\n")
    monkeypatch.setattr(cgroups, "_NODES", limits.root)
    assert cgroups.available_memory() == 30 * GIB
