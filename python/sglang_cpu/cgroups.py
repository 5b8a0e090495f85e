"""The CPU time and memory that are available to this process under its cgroup limits.

systemd, Slurm and container engines set such limits. A process is also under those of all parent groups.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
from pathlib import Path

_PROCESS = Path("/proc/self")
_MEMORY = Path("/proc/meminfo")
_NODES = Path("/sys/devices/system/node")
_VMSTAT = Path("/proc/vmstat")
_OOM_KILLS = re.compile(r"^oom_kill (\d+)$", re.MULTILINE)
_COUNTER = re.compile(r"^(\w+) (\d+)$", re.MULTILINE)
_SIZE = re.compile(r"(\S+): +(\d+) kB")
#: more than any machine has
_UNLIMITED = 1 << 62


def cores() -> int:
    """How many cores this process can keep busy: those on which it may run, or fewer if its CPU time is limited."""
    count = len(os.sched_getaffinity(0))
    for group in _groups("cpu"):
        limit = _numbers(group / "cpu.max") or [
            *_numbers(group / "cpu.cfs_quota_us"),
            *_numbers(group / "cpu.cfs_period_us"),
        ]
        if len(limit) == 2 and min(limit) > 0:  # a quota of -1 means unlimited
            count = min(count, limit[0] // limit[1])
    return max(1, count)


def free_memory() -> int:
    """How many more bytes this process can allocate before a cgroup reaches its limit. Huge if there is no limit."""
    free = _UNLIMITED
    for group in _groups("memory"):
        if limits := _memory_limits(group):
            used = _numbers(group / "memory.current") or _numbers(group / "memory.usage_in_bytes")
            free = min(free, min(limits) - sum(used) + _cached_files(group))
    return max(0, free)


def available_memory() -> int:
    """How many bytes new processes can use, given this process's cgroups and the host's available memory."""
    on_host = _memory_sizes(_MEMORY).get("MemAvailable", _UNLIMITED)
    on_host -= _on_device_nodes("MemFree", "Active(file)", "Inactive(file)")
    return max(0, min(free_memory(), on_host))


def total_memory() -> int:
    """The bytes of the host's memory, or the lowest limit of this process's cgroups."""
    return memory_limit() or _host_memory()


def memory_limit() -> int | None:
    """The lowest limit of this process's cgroups. None unless that is less than the host's memory."""
    lowest = min((limit for group in _groups("memory") for limit in _memory_limits(group)), default=_UNLIMITED)
    return lowest if lowest < _host_memory() else None


def _host_memory() -> int:
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") - _on_device_nodes("MemTotal")


def _on_device_nodes(*names: str) -> int:
    """The sum of these sizes over the NUMA nodes without CPUs. On a GH200 or GB200, those are the GPUs' memory."""
    nodes = [_memory_sizes(file) for file in _find_device_nodes(_NODES)]
    return sum(sizes.get(name, 0) for sizes in nodes for name in names)


@functools.cache
def _find_device_nodes(nodes: Path) -> list[Path]:
    """The ``meminfo`` file of each such node."""
    try:
        without_cpus = [file for file in nodes.glob("node*/cpulist") if not file.read_bytes().strip()]
        files = [file.with_name("meminfo") for file in without_cpus]
        # In a container, /proc/meminfo may show only the container's share, which does not include these nodes.
        on_all_nodes = sum(_memory_sizes(file)["MemTotal"] for file in nodes.glob("node*/meminfo"))
        if not files or _memory_sizes(_MEMORY)["MemTotal"] < on_all_nodes:
            return []
        return [file for file in files if _memory_sizes(file)["MemTotal"]]
    except (OSError, KeyError):
        return []


def _memory_sizes(meminfo: Path) -> dict[str, int]:
    """In bytes."""
    return {name: int(kib) << 10 for name, kib in _SIZE.findall(meminfo.read_text(encoding="utf-8"))}


def is_killed_together() -> bool:
    """Whether the OOM killer kills all processes of this cgroup along with its victim, as Kubernetes asks it to."""
    return any(_numbers(group / "memory.oom.group") == [1] for group in _groups("memory"))


def count_oom_kills() -> int | None:
    """How many processes of this cgroup the OOM killer has killed, or else of the host. None if neither is known."""
    own = [group / name for group in _groups("memory") for name in ("memory.events", "memory.oom_control")]
    for file in (*own, _VMSTAT):
        with contextlib.suppress(OSError):
            if found := _OOM_KILLS.search(file.read_text(encoding="utf-8")):
                return int(found[1])
    return None


def _memory_limits(group: Path) -> list[int]:
    names = ("memory.max", "memory.high", "memory.limit_in_bytes")
    limits = [number for name in names for number in _numbers(group / name)]
    # cgroup v1 also reports the lowest limit of all parents, which a container cannot see. ECS sets its limit there.
    limits.append(_memory_stat(group).get("hierarchical_memory_limit", _UNLIMITED))
    return [limit for limit in limits if limit < _UNLIMITED]


def _cached_files(group: Path) -> int:
    """Bytes of page cache, which count as used but which the kernel reclaims when a process needs memory."""
    counted = _memory_stat(group)
    # In cgroup v1, only the "total_" counters include child groups.
    return sum(counted.get(f"total_{name}", counted.get(name, 0)) for name in ("active_file", "inactive_file"))


def _memory_stat(group: Path) -> dict[str, int]:
    try:
        text = (group / "memory.stat").read_text(encoding="utf-8")
    except OSError:
        return {}
    return {name: int(number) for name, number in _COUNTER.findall(text)}


def _groups(controller: str) -> list[Path]:
    """The directories of the cgroups whose limits apply to this process, in both cgroup v1 and v2."""
    try:
        return _find_groups(_PROCESS, (_PROCESS / "cgroup").read_text(encoding="utf-8"), controller)
    except OSError:
        return []


@functools.lru_cache(maxsize=8)
def _find_groups(process: Path, memberships: str, controller: str) -> list[Path]:
    """Cached, because some callers ask several times a second, and a container may have hundreds of mounts."""
    groups: list[Path] = []
    #: by version: the group of this process
    own: dict[str, str] = {}
    for line in memberships.splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers:
            own["cgroup2"] = path
        elif controller in controllers.split(","):
            own["cgroup"] = path
    for line in (process / "mountinfo").read_text(encoding="utf-8").splitlines():
        place, _, kind = line.partition(" - ")
        version, _, options = kind.split(" ", 2)
        if version not in own or (version == "cgroup" and controller not in options.split(" ")[-1].split(",")):
            continue
        root, mounted = place.split()[3:5]
        below = os.path.relpath(own[version], root)
        # A container may see only its own group, under another name than the host gives it.
        group = Path(mounted) if below.startswith("..") else Path(mounted, below)
        groups += [group, *(parent for parent in group.parents if parent.is_relative_to(mounted))]
    return groups


def _numbers(file: Path) -> list[int]:
    """Empty if there is no such file, or no limit ("max")."""
    try:
        return [int(word) for word in file.read_text(encoding="utf-8").split()]
    except (OSError, ValueError):
        return []
