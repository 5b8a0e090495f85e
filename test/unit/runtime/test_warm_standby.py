"""Groups with a warm standby: a real supervisor with fake members."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kevlar_testing.fakes import member_behaviors, supervisor_behaviors
from kevlar_testing.fakes.supervised_group import Group, pid_of
from kevlar_testing.processes import alive
from kevlar_testing.waiting import eventually
from sglang_kevlar.config.plan import EXIT_CONFIG
from sglang_kevlar.core.group_messages import GroupReportMessage
from sglang_kevlar.kv.persistent.memory import disown
from sglang_kevlar.runtime.supervisor import controller

pytestmark = pytest.mark.gate


@pytest.fixture
def group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Group]:
    group = Group(tmp_path_factory.mktemp("g"), warm=True)
    group.configure(makes_next=True)
    group.behave("supervisor", supervisor_behaviors.start_standby_at_once)
    for member in ("rank0", "rank1", "detokenizer"):
        group.behave(f"{member}.load", member_behaviors.record_pid, "pids")
    yield group
    group.end()
    eventually(lambda: not any(alive(pid) for pid in group.pids))


def pids(group: Group) -> list[int]:
    """The pids of all members that were ever started."""
    return [int(line.split()[0]) for line in (group.run_dir / "pids").read_text().splitlines()]


def read_log_until(group: Group, text: bytes) -> bytes:
    """The log so far, once it has ``text``. Later reads of `group.errors` do not block."""
    os.set_blocking(group.errors.fileno(), False)
    log = bytearray()

    def has_text() -> bool:
        log.extend(group.errors.read() or b"")
        return text in log

    eventually(has_text)
    return bytes(log)


def complete(group: Group, epoch: int) -> GroupReportMessage:
    return group.report(lambda r: r.phase == "ready" and r.epoch == epoch and r.next_epoch == "ready")


@pytest.mark.parametrize("victim", ["rank1", "detokenizer"])
def test_the_standby_is_promoted_immediately(group: Group, victim: str) -> None:
    group.start()
    for epoch in (1, 2):
        before = complete(group, epoch)
        waited = [pid for pid in pids(group) if alive(pid) and pid not in {m.pid for m in before.members}]
        os.kill(pid_of(before, victim), signal.SIGKILL)
        report = group.ready(after=epoch)
        assert (report.epoch, report.formed) == (epoch + 1, "ahead")
        assert {member.pid for member in report.members} == set(waited)
        assert victim in report.cause and "SIGKILL" in report.cause
        eventually(lambda before=before: not any(alive(member.pid) for member in before.members))
    complete(group, 3)
    # The files of the next warm standby exist, too.
    eventually(lambda: {name[:4] for name in group.leftovers() if name.startswith("g0e")} == {"g0e3", "g0e4"})


def test_a_standby_crash_does_not_affect_the_serving_epoch(group: Group) -> None:
    group.start()
    before = complete(group, 1)
    waiting = [pid for pid in pids(group) if alive(pid) and pid not in {m.pid for m in before.members}]
    os.kill(waiting[0], signal.SIGKILL)
    group.report(lambda r: r.next_epoch != "ready")
    assert complete(group, 1).members == before.members
    eventually(lambda: not any(alive(pid) for pid in waiting))


@pytest.mark.parametrize("status", [1, EXIT_CONFIG])
def test_a_standby_that_cannot_start_does_not_end_the_serving_epoch(group: Group, status: int) -> None:
    """SGLang's scheduler asks its parent to end all processes when it cannot start."""
    group.behave("rank0.load", member_behaviors.fail_as_standby_until_fixed, status)
    for member in ("rank1", "detokenizer"):
        group.behave(f"{member}.load", None)
    group.start()
    first = group.ready()
    eventually(lambda: len(pids(group)) > 4)
    time.sleep(controller._QUIT_GRACE_S)
    assert group.ready().members == first.members
    (group.run_dir / "fixed").touch()
    os.kill(pid_of(first, "rank1"), signal.SIGKILL)
    group.ready(after=1)


def test_sigquit_from_the_previous_epoch_does_not_end_the_promoted_one(group: Group) -> None:
    group.behave("supervisor", supervisor_behaviors.receive_sigquit_after_promotion)
    group.start()
    os.kill(pid_of(complete(group, 1), "rank1"), signal.SIGKILL)
    assert group.ready(after=1).epoch == 2
    with pytest.raises(AssertionError, match="no such report"):
        group.report(lambda r: r.phase == "down", timeout=1.5)


def test_the_standby_exits_with_the_supervisor(group: Group) -> None:
    group.start()
    complete(group, 1)
    group.process.send_signal(signal.SIGTERM)
    assert group.wait() == 0
    assert not any(alive(pid) for pid in pids(group)) and not group.leftovers()


def test_lack_of_host_memory_is_logged_once_and_the_standby_starts_later(group: Group) -> None:
    (group.run_dir / "full").touch()
    group.behave("supervisor", supervisor_behaviors.lack_memory_while_file_exists, str(group.run_dir / "full"))
    group.start()
    group.ready()
    reason = b"it takes 2.0 GiB, of which 1.0 are free"
    log = read_log_until(group, reason)
    time.sleep(1)
    assert group.ready().next_epoch == "none" and len(pids(group)) == 3
    (group.run_dir / "full").unlink()
    complete(group, 1)
    assert (log + (group.errors.read() or b"")).count(reason) == 1


def test_sigquit_is_handled_while_the_standby_lacks_memory(group: Group) -> None:
    """A SIGQUIT is attributed to the warm standby only if a process of the standby has exited."""
    group.behave("supervisor", supervisor_behaviors.have_no_free_memory)
    group.start()
    group.ready()
    time.sleep(0.5)
    group.process.send_signal(signal.SIGQUIT)
    assert "SIGQUIT" in group.report(lambda r: r.phase == "down", timeout=10).cause


def test_lack_of_gpu_memory_is_logged_once_and_retried(group: Group) -> None:
    """Only a rank can see how much GPU memory is free."""
    (group.run_dir / "full").touch()
    group.behave("rank0.load", member_behaviors.decline_standby_while_gpu_is_full)
    for member in ("rank1", "detokenizer"):
        group.behave(f"{member}.load", None)
    group.start()
    first = group.ready()
    eventually(lambda: len(pids(group)) > 3)
    reason = b"no warm standby for now: it may take 9.0 GiB"
    log = read_log_until(group, reason)
    assert group.ready().members == first.members
    (group.run_dir / "full").unlink()
    assert complete(group, 1).members == first.members
    assert (log + (group.errors.read() or b"")).count(reason) == 1
    eventually(lambda: sum(map(alive, pids(group))) == 2)


@pytest.mark.parametrize("failed", [False, True])
def test_the_standby_is_promoted_unless_the_gpu_has_faulted(group: Group, failed: bool) -> None:
    group.configure(on_device=True, makes_next=True, keep_kv="on")
    os.mkdir(group.paths.pools)
    for rank in (0, 1):
        for path in (group.paths.pool(0, rank), group.paths.shared_weights(0, rank)):
            Path(path).write_bytes(b"signed by a rank")
    group.start()
    before = complete(group, 1)
    if failed:
        disown(group.paths.pool(0, 1))  # as rank 1 does after an error of CUDA
        group.report(lambda r: r.next_epoch == "none")
    os.kill(pid_of(before, "rank0"), signal.SIGKILL)
    assert group.ready(after=1).formed == ("warm" if failed else "ahead")
    os.set_blocking(group.errors.fileno(), False)
    assert (b"no warm standby for now: its KV pool" in group.errors.read()) is failed
