"""Checks of groups that map a weight cache daemon's weights, for CPUs (test_weight_cache.py) and GPUs (test/gpu)."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import httpx

from kevlar_testing.e2e.losing_ranks import CASES, World
from kevlar_testing.e2e.server import START_TIMEOUT, Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.release_lines import IS_BEFORE_1_0_2

#: the hold timeout covers the restart of a killed daemon, and then of a group
FLAGS = ["--weight-cache-mode", "client", "--hold-timeout", "120"]
MAPPED = "Mapped the weights from the weight cache daemon"
FROM_DISK = "falling back to disk load" if IS_BEFORE_1_0_2 else "Daemon socket not found"


class Daemon:
    """SGLang's weight cache daemon, which can be stopped and restarted."""

    def __init__(self, run: Callable[[int], Any], directory: Path) -> None:
        """``run`` starts the daemon, with its output sent to the given descriptor. ``directory`` holds the daemon's
        log, and a subdirectory for its sockets."""
        self.sockets = directory / "sockets"
        self.sockets.mkdir()
        self._run, self._log = run, directory / "log"
        self._process: Any = None

    def start(self) -> None:
        for old in self.sockets.glob("*.ready"):
            old.unlink()
        with self._log.open("ab") as log:
            self._process = self._run(log.fileno())
        deadline = time.monotonic() + START_TIMEOUT
        while not list(self.sockets.glob("*.ready")):  # the daemon writes this file once it serves
            assert self._process.poll() is None, self._log.read_text(errors="replace")[-3000:]
            assert time.monotonic() < deadline, "the daemon does not get ready"
            time.sleep(0.1)

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def forget(self) -> None:
        """Remove the files of a killed daemon. The daemon removes them itself on any other exit, or on restart."""
        for left in self.sockets.iterdir():
            left.unlink()


def attach(world: World, daemon: Daemon, spares: int = 0) -> None:
    """Start the daemon, and restart the groups, which loaded their weights from disk, so that they map its weights.

    ``spares``: the number of spare ranks of each group."""
    server = world.server
    _wait_for_log(server, FROM_DISK, (1 + spares) * server.groups)
    daemon.start()
    for group in range(server.groups):
        epoch, supervisor = server.group(group)["epoch"], server.kill(group, "supervisor")
        assert world.wait_epoch(group, epoch)["pids"]["supervisor"] != supervisor
        _wait_for_log(server, MAPPED, (1 + spares) * (group + 1))


def check_who_maps(world: World, spares: int = 0) -> None:
    """Groups respond as they did with weights from disk. A spare has mapped the weights beside the serving rank."""
    server = world.server
    world.check()
    mapped = _said(server, MAPPED)
    if spares:
        world.spare_takes_over(0)
    else:
        world.lose(0, [0])
    _wait_for_log(server, MAPPED, mapped + 1)
    assert _said(server, FROM_DISK) == (1 + spares) * server.groups  # as before there was a daemon


def check_changes(world: World) -> None:
    """Calls that would change the daemon's weights are refused, and running requests are unaffected."""
    server = world.server
    streams = Streams(server, CASES)
    streams.wait(1)
    for path, body in (
        ("/update_weights_from_disk", {"model_path": "anything", "abort_all_requests": True}),
        ("/kevlar/weights", {"model_path": "anything"}),
        ("/weights_checker", {"action": "reset_tensors"}),
        ("/release_memory_occupation", {}),
    ):
        answer = httpx.post(server.url + path, json=body, timeout=30)
        assert answer.status_code == 400 and "weight cache daemons" in answer.text, (path, answer.text)
    world.check(streams.answers())


def check_daemon_crash(world: World, daemon: Daemon) -> None:
    """All ranks exit with the daemon at once. Their requests resume when it is back, however long that takes."""
    server = world.server
    from_disk = _said(server, FROM_DISK)
    before = [group["pids"]["ranks"] for group in server.status()["groups"]]
    streams = Streams(server, CASES)
    streams.wait()
    daemon.kill()
    daemon.forget()
    server.wait(lambda status: all(group["state"] != "ready" for group in status["groups"]), "no group serves", 30)
    _wait_for_log(server, "Waiting for the weight cache daemon", server.groups)
    daemon.start()
    world.check_resumed(streams)
    server.wait_ready()
    now = [group["pids"]["ranks"] for group in server.status()["groups"]]
    assert all(one != other for one, other in zip(before, now, strict=True))
    assert _said(server, "and this rank's weights with it; exiting too") >= server.groups
    assert _said(server, "exited because the weight cache daemon that held its weights crashed") >= server.groups
    assert _said(server, FROM_DISK) == from_disk


def _said(server: Server, words: str) -> int:
    return server.log.read_text(errors="replace").count(words)


def _wait_for_log(server: Server, words: str, times: int) -> None:
    """Wait for a log line of any process of the server, because the status does not show what a spare does."""
    server.wait(lambda _: _said(server, words) >= times, f"{times} times {words!r}", 120)
