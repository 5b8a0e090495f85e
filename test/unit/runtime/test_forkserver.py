"""Warm starts through the fork server, and the fallback to cold starts."""

from __future__ import annotations

import importlib.util
import os
import resource
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kevlar_testing.fakes import member_behaviors, supervisor_behaviors, template_behaviors
from kevlar_testing.fakes.behaviors import Behavior
from kevlar_testing.fakes.supervised_group import Group, limit_without_pipes, pid_of
from kevlar_testing.processes import alive
from kevlar_testing.waiting import eventually
from sglang_kevlar.core.group_messages import GroupReportMessage
from sglang_kevlar.runtime.processes.process import children
from sglang_kevlar.runtime.supervisor.forkserver import why_not_forkable

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).parent.with_name("programs")


@pytest.fixture
def group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Group]:
    group = Group(tmp_path_factory.mktemp("g"), warm=True)
    yield group
    group.end()
    pids = {*group.pids, *templates(group)}
    eventually(lambda: not any(alive(pid) for pid in pids))


def templates(group: Group) -> list[int]:
    """The pids of all fork servers started so far."""
    file = group.run_dir / "templates"
    return [int(line) for line in file.read_text().split()] if file.exists() else []


def is_warm(report: GroupReportMessage) -> bool:
    """Whether all members in the report are forks. A fork has the command line of its fork server."""
    lines = [Path(f"/proc/{member.pid}/cmdline").read_bytes() for member in report.members]
    warm = [b"fake_template" in line for line in lines]
    assert len(set(warm)) == 1
    return warm[0]


def log(group: Group) -> str:
    os.set_blocking(group.errors.fileno(), False)
    return (group.errors.read() or b"").decode()


def parent(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def test_every_epoch_is_forked_from_one_fork_server_and_adopted_by_the_supervisor(group: Group) -> None:
    group.start()
    for epoch in (1, 2, 3):
        report = group.ready(after=epoch - 1)
        assert is_warm(report)
        assert {parent(member.pid) for member in report.members} == {group.process.pid}
        assert len({os.getsid(member.pid) for member in report.members}) == 3
        os.kill(pid_of(report, "rank1"), signal.SIGKILL)
    group.ready(after=3)
    assert len(templates(group)) == 1


def test_members_collect_garbage_although_the_fork_server_did_not(group: Group) -> None:
    group.behave("template", template_behaviors.disable_gc)
    group.behave("rank0.load", member_behaviors.assert_gc_enabled_and_frozen)
    group.start()
    assert is_warm(group.ready())


@pytest.mark.parametrize("told", [None, "dirty_decay_ms:0"])
def test_the_fork_server_disables_arrows_background_thread(
    group: Group, monkeypatch: pytest.MonkeyPatch, told: str | None
) -> None:
    """A value that the operator has set takes precedence."""
    monkeypatch.delenv("JE_ARROW_MALLOC_CONF", raising=False)
    if told is not None:
        monkeypatch.setenv("JE_ARROW_MALLOC_CONF", told)
    said = told or "background_thread:false"
    group.behave("template", template_behaviors.assert_variable, "JE_ARROW_MALLOC_CONF", said)
    group.start()
    assert is_warm(group.ready())


def test_fork_server_and_members_exit_with_the_supervisor(group: Group) -> None:
    group.start()
    group.ready()
    group.process.kill()
    group.process.wait()
    eventually(lambda: not any(alive(pid) for pid in {*group.pids, *templates(group)}))


def test_a_killed_fork_server_is_replaced_and_members_keep_running(group: Group) -> None:
    group.start()
    first = group.ready()
    os.kill(templates(group)[0], signal.SIGKILL)
    eventually(lambda: len(templates(group)) == 2)
    assert all(alive(member.pid) for member in first.members)
    time.sleep(1)
    os.kill(pid_of(first, "rank0"), signal.SIGKILL)
    assert is_warm(group.ready(after=1))
    assert "fork server discarded: it exited; next start in 1 s" in log(group)


def test_a_fork_server_that_cannot_start_does_not_affect_members(group: Group) -> None:
    """The machine cannot start another process, which may be why the last fork server crashed."""
    group.start()
    report = group.ready()
    pid = group.process.pid
    limit = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    os.kill(templates(group)[0], signal.SIGKILL)
    eventually(lambda: not alive(templates(group)[0]))
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (limit_without_pipes(pid), limit[1]))
    eventually(lambda: "cannot be started" in log(group))
    resource.prlimit(pid, resource.RLIMIT_NOFILE, limit)
    eventually(lambda: len(templates(group)) == 2)
    assert all(alive(member.pid) for member in report.members) and group.process.poll() is None


def test_starts_are_cold_until_a_killed_fork_server_is_replaced(group: Group) -> None:
    group.start()
    first = group.ready()
    for pid in (templates(group)[0], pid_of(first, "rank0")):
        os.kill(pid, signal.SIGKILL)
    assert not is_warm(group.ready(after=1))


def test_a_stopped_fork_server_times_out_and_forks_nothing_late(group: Group) -> None:
    group.behave("supervisor", supervisor_behaviors.set_fork_timeout, 2.0)
    group.start()
    first = group.ready()
    (template,) = templates(group)
    os.kill(template, signal.SIGSTOP)
    os.kill(pid_of(first, "rank0"), signal.SIGKILL)
    second = group.ready(after=1)
    assert not is_warm(second) and not alive(template)
    assert "fork server discarded: it does not fork: no reply" in log(group)
    time.sleep(0.5)
    assert all(alive(member.pid) for member in second.members)


def test_starts_are_cold_if_the_fork_server_cannot_import(group: Group) -> None:
    group.behave("template", template_behaviors.fail_to_import)
    group.start()
    assert not is_warm(group.ready())
    assert "ImportError: no module named torch" in log(group)


def test_starts_are_cold_if_the_fork_servers_imports_time_out(group: Group) -> None:
    group.configure(start_timeout=2.0)
    group.behave("template", template_behaviors.hang)
    group.start()
    assert not is_warm(group.ready())
    assert "its imports take longer than 2 s" in log(group)


@pytest.mark.parametrize(
    ("leaves", "reason"),
    [
        (template_behaviors.start_thread, "have started 1 threads"),
        (template_behaviors.start_child, "have started 1 processes"),
    ],
)
def test_an_unforkable_fork_server_is_logged_once(group: Group, leaves: Behavior, reason: str) -> None:
    group.behave("template", leaves)
    group.start()
    first = group.ready()
    assert not is_warm(first)
    os.kill(pid_of(first, "rank0"), signal.SIGKILL)
    assert not is_warm(group.ready(after=1))
    assert reason in log(group) and len(templates(group)) == 1


def test_first_start_that_fails_warm_is_repeated_cold_before_the_server_gives_up(group: Group) -> None:
    group.behave("rank0", member_behaviors.fail_if_forked)
    group.start(fail_fast=True)
    down = group.report(lambda r: r.phase == "down")
    assert "lost in the fork" in down.cause
    assert not is_warm(group.ready())


def test_two_failed_warm_starts_that_succeed_cold_open_the_circuit_breaker(group: Group) -> None:
    group.behave("rank1", member_behaviors.fail_if_forked)
    group.start()
    epochs = []
    for after in (0, 2):
        report = group.ready(after=after)
        epochs.append(report.epoch)
        assert not is_warm(report)
        os.kill(pid_of(report, "rank1"), signal.SIGKILL)
    last = group.ready(after=4)
    assert [*epochs, last.epoch] == [2, 4, 5] and not is_warm(last)
    why = "2 warm starts in a row failed, and each succeeded when retried cold"
    assert f"cold for 300 s, with all imports: {why}" in log(group)
    eventually(lambda: not any(alive(pid) for pid in templates(group)))


def test_a_planned_restart_enables_warm_starts_again(group: Group) -> None:
    group.behave("rank1", member_behaviors.fail_if_forked_and_marked_bad)
    (group.run_dir / "bad").touch()
    group.start()
    for after in (0, 2):
        report = group.ready(after=after)
        os.kill(pid_of(report, "rank1"), signal.SIGKILL)
    cold = group.ready(after=4)
    assert not is_warm(cold)
    (group.run_dir / "bad").unlink()
    group.kill_group(cold.epoch, planned=True)
    assert is_warm(group.ready(after=cold.epoch))
    assert "restart methods that had failed are enabled again" in log(group)


def test_a_successful_warm_start_resets_the_failure_count(group: Group) -> None:
    group.behave("rank1", member_behaviors.fail_if_forked_in_epochs, 1, 4)
    group.start()
    after = 0
    for epoch, warm in ((2, False), (3, True), (5, False), (6, True)):
        report = group.ready(after=after)
        assert (report.epoch, is_warm(report)) == (epoch, warm)
        os.kill(pid_of(report, "rank0"), signal.SIGKILL)
        after = epoch


def test_a_start_that_also_fails_cold_does_not_count_against_the_fork_server(group: Group) -> None:
    group.behave("rank0", member_behaviors.raise_error_until_epoch, 2, "no memory")
    group.start()
    assert is_warm(group.ready(after=2))


def test_a_member_killed_during_startup_does_not_count_against_the_fork_server(group: Group) -> None:
    group.behave("rank0", member_behaviors.sleep_in_first_epoch, 1000)
    group.start()
    starting = group.report(lambda r: r.phase == "starting" and len(r.members) == 3)
    os.kill(pid_of(starting, "rank0"), signal.SIGKILL)
    assert is_warm(group.ready(after=1))


def zombies_of(group: Group) -> list[str]:
    found = []
    for pid in children(group.process.pid):
        try:
            stat = Path(f"/proc/{pid}/stat").read_text()
        except (FileNotFoundError, ProcessLookupError):
            continue  # reaped just now
        if stat.rpartition(")")[2].split()[0] == "Z":
            found.append(stat)
    return found


def test_orphans_of_members_are_reaped(group: Group) -> None:
    group.behave("rank0", member_behaviors.start_child)
    group.start()
    first = group.ready()
    os.kill(pid_of(first, "rank0"), signal.SIGKILL)
    group.ready(after=1)
    eventually(lambda: not zombies_of(group))


def test_orphans_that_exit_together_with_members_are_reaped(group: Group) -> None:
    group.behave("rank0", member_behaviors.start_child)
    group.start()
    first = group.ready()
    left = int((group.run_dir / "child1").read_text())
    # The supervisor sees all these exits at once, and gets one signal for them.
    group.process.send_signal(signal.SIGSTOP)
    for name in ("rank0", "rank1", "detokenizer"):
        os.kill(pid_of(first, name), signal.SIGKILL)
    eventually(lambda: not alive(pid_of(first, "rank0")))
    os.kill(left, signal.SIGKILL)
    eventually(lambda: len(zombies_of(group)) == 4)
    group.process.send_signal(signal.SIGCONT)
    group.ready(after=1)
    eventually(lambda: not zombies_of(group))


def test_a_second_thread_is_detected() -> None:
    # The test runner may have threads of its own; one more has to be counted.
    stop = threading.Event()
    thread = threading.Thread(target=stop.wait)
    thread.start()
    try:
        assert "threads" in str(why_not_forkable())
    finally:
        stop.set()
        thread.join()


CHILDREN = PROGRAMS / "check_children_without_proc_lists.py"


def test_a_child_of_the_fork_server_is_detected_on_every_kernel() -> None:
    done = subprocess.run([sys.executable, CHILDREN], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr


THREADS = PROGRAMS / "print_threads_of_forks.py"


@pytest.mark.skipif(importlib.util.find_spec("torch") is None, reason="torch is not installed")
def test_a_fork_uses_the_configured_number_of_threads() -> None:
    command = [sys.executable, THREADS, "2", ""]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)
    assert done.stdout.splitlines() == ["2 2", f"{len(os.sched_getaffinity(0))} None"], done.stderr
