"""Checks of ``--weight-cache-mode daemon``, for CPUs (test_weight_daemons.py) and GPUs (test/gpu)."""

from __future__ import annotations

import contextlib
import ctypes
import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import psutil

from kevlar_testing.e2e.losing_ranks import CASES, MANY, World
from kevlar_testing.e2e.server import START_TIMEOUT, Server
from kevlar_testing.e2e.streams import start_on
from kevlar_testing.processes import alive, command_line
from kevlar_testing.waiting import gone

FLAGS = ["--weight-cache-mode", "daemon", *MANY]
_IN_OPEN = 0x20


def own_copy(model: Path, folder: Path) -> Path:
    """A copy whose files no other test reads."""
    return Path(shutil.copytree(model, folder / "model"))


def daemons_below(pid: int) -> list[int]:
    """The pids of the daemons that descend from a process, by rank."""
    titles = {child.pid: command_line(child.pid) for child in psutil.Process(pid).children(recursive=True)}
    return sorted((pid for pid, title in titles.items() if "sglang::weight_cache_daemon" in title), key=titles.get)


def daemons_of(server: Server, group: int = 0) -> list[int]:
    return daemons_below(server.pid(group, "supervisor"))


@contextlib.contextmanager
def weight_files_opened(model: Path, expected: bool) -> Iterator[None]:
    """Asserts whether any process opens a weight file within the block. The kernel reports that."""
    libc = ctypes.CDLL(None)
    with open(libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC), "rb", buffering=0) as events:
        watches = [
            libc.inotify_add_watch(events.fileno(), bytes(file), _IN_OPEN) for file in model.glob("*.safetensors")
        ]
        assert watches and min(watches) >= 0
        yield
        assert bool(events.read(4096)) is expected


def check_rank_kill(world: World, model: Path, rank: int = 0) -> None:
    """The daemons stay, no weight file is opened, and no response changes."""
    server = world.server
    before, daemons = server.group(0), daemons_of(server)
    assert len(daemons) == len(before["pids"]["ranks"])
    with weight_files_opened(model, expected=False):
        streams = start_on(server, 0, CASES)
        os.kill(before["pids"]["ranks"][rank], signal.SIGKILL)
        world.check_resumed(streams)
        after = world.wait_epoch(0, before["epoch"])
    assert daemons_of(server) == daemons
    assert after["last_outage"]["weights_from"] == "weight cache"
    assert after["weights_id"] == before["weights_id"]


def check_daemon_kill(world: World, rank: int = 0, ranks_survive: bool = False) -> None:
    """All daemons are replaced, and no response changes. With ``ranks_survive``, that waits for a rank's crash."""
    server = world.server
    before, daemons = server.group(0), daemons_of(server)
    streams = start_on(server, 0, CASES)
    os.kill(daemons[rank], signal.SIGKILL)
    if ranks_survive:
        world.check(streams.answers())
        assert server.group(0)["epoch"] == before["epoch"]
        streams = start_on(server, 0, CASES)
        server.kill(0)
    world.check_resumed(streams)
    world.wait_epoch(0, before["epoch"])
    check_replaced(server, daemons)


def check_replaced(server: Server, daemons: list[int]) -> None:
    assert len(daemons_of(server)) == len(daemons)
    assert not any(map(alive, daemons))


def shared_memory() -> set[str]:
    """With PyTorch's files, which other tests may leave."""
    return set(os.listdir("/dev/shm"))


def check_nothing_is_left(server: Server, shared_before: set[str]) -> None:
    """After a SIGKILL of the launcher."""
    processes = [child.pid for child in psutil.Process(server.process.pid).children(recursive=True)]
    assert set(daemons_of(server)) < set(processes)
    server.stop(signal.SIGKILL)
    gone(lambda: [pid for pid in (*processes, *server.descendants()) if alive(pid)], START_TIMEOUT)
    gone(lambda: shared_memory() - shared_before)
