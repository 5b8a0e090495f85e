"""Failure detection for the local ranks of a node that has no gateway."""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kevlar_testing.debugger import stopped_by_a_debugger
from sglang_kevlar.cluster.multinode.node_supervisor import LocalWatch
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.causes import Symptom
from sglang_kevlar.core.failure_detection import HELD_UP_EXTENSION_S, Loss
from sglang_kevlar.core.group_messages import ProcessRef
from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatWriter
from sglang_kevlar.runtime.processes.linux import identify

pytestmark = pytest.mark.gate

ARGS = KevlarArgs(hang_timeout=3.0, hang_per_ktoken=0.0, stop_grace=0.25)


class Rank:
    def __init__(self, directory: Path) -> None:
        paths = Paths(str(directory))
        self.process = subprocess.Popen(["sleep", "100"])
        self.page = HeartbeatWriter(paths.heartbeat(0, 1, "rank1"))
        identity = identify(self.process.pid)
        assert identity is not None
        self.watch = LocalWatch(ARGS, paths, 0, 1, [ProcessRef("rank1", *identity)])
        self.now = time.monotonic()

    def poll(self, seconds: float, held_up_elsewhere: bool = False) -> Loss | None:
        for _ in range(round(seconds / 0.1)):
            self.now += 0.1
            if (loss := self.watch.poll(self.now, held_up_elsewhere)) is not None:
                return loss
        return None


@pytest.fixture
def rank(tmp_path: Path) -> Iterator[Rank]:
    rank = Rank(tmp_path)
    yield rank
    rank.watch.close()
    rank.process.kill()
    rank.process.wait()


def test_a_long_step_is_reported_as_busy_and_then_as_a_hang(rank: Rank) -> None:
    rank.page.forward(7)
    assert rank.poll(0.5) is None and not rank.watch.busy
    assert rank.poll(2.0) is None and rank.watch.busy
    loss = rank.poll(1.0)
    assert loss is not None and loss.kind == "hang" and "rank1 in FORWARD" in loss.cause
    rank.page.idle()
    assert rank.poll(0.1) is None and not rank.watch.busy


def test_stopped_rank_is_reported_as_a_loss(rank: Rank) -> None:
    rank.process.send_signal(signal.SIGSTOP)
    while Path(f"/proc/{rank.process.pid}/stat").read_text().rpartition(")")[2].split()[0] != "T":
        time.sleep(0.01)
    loss = rank.poll(0.6)
    assert loss is not None and loss.kind == "stopped"


def test_rank_paused_by_a_debugger_gets_a_longer_deadline(rank: Rank) -> None:
    rank.page.forward(0)
    with stopped_by_a_debugger(rank.process.pid):
        assert rank.poll(HELD_UP_EXTENSION_S) is None and rank.watch.held_up == [Symptom.HELD_UP.of("rank1")]
        loss = rank.poll(1000)
    assert loss is not None and loss.kind == "hang"


def test_rank_may_wait_for_a_paused_rank_on_another_node(rank: Rank) -> None:
    rank.page.forward(0)
    assert rank.poll(HELD_UP_EXTENSION_S, held_up_elsewhere=True) is None and rank.watch.held_up == []
    assert rank.poll(ARGS.hang_timeout - 0.5) is None, "it has all of its own time"
    assert rank.poll(1.0) is not None


def test_an_idle_rank_on_a_follower_node_is_not_a_hang(rank: Rank) -> None:
    rank.page.idle()
    assert rank.poll(1000) is None
