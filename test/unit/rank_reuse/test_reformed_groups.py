"""Groups that re-form around their surviving ranks: the real supervisor with fake member processes."""

from __future__ import annotations

import os
import random
import resource
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kevlar_testing.fakes import member_behaviors
from kevlar_testing.fakes.supervised_group import Group, limit_without_pipes, pid_of
from kevlar_testing.processes import alive, state
from kevlar_testing.waiting import eventually
from sglang_kevlar.core.group_messages import GroupReportMessage
from sglang_kevlar.rank_reuse.reform_method import _SPARE_RETRY_S

pytestmark = pytest.mark.gate

RANKS = ("rank0", "rank1")


@pytest.fixture
def group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Group]:
    group = Group(tmp_path_factory.mktemp("g"), warm=True)
    group.configure(reform="on", on_device=True)
    yield group
    group.end()
    eventually(lambda: not any(alive(pid) for pid in group.pids))


def pids(report: GroupReportMessage) -> dict[str, int]:
    return {member.name: member.pid for member in report.members}


@pytest.mark.parametrize("victim", ["rank0", "rank1"])
def test_the_surviving_rank_keeps_its_process(group: Group, victim: str) -> None:
    group.start()
    report = group.ready()
    survivor = next(name for name in RANKS if name != victim)
    for _ in range(3):
        before = pids(report)
        os.kill(before[victim], signal.SIGKILL)
        down = group.report(lambda r: r.phase == "down")
        assert victim in down.cause and down.members == []
        report = group.ready(after=report.epoch)
        after = pids(report)
        assert after[survivor] == before[survivor]
        assert after[victim] != before[victim] and after["detokenizer"] != before["detokenizer"]
    assert report.epoch == 4
    # Nothing is left of the earlier epochs.
    eventually(lambda: all("g0e4" in name for name in group.leftovers()))


def test_both_ranks_outlive_the_detokenizer(group: Group) -> None:
    group.start()
    first = group.ready()
    os.kill(pid_of(first, "detokenizer"), signal.SIGKILL)
    second = group.ready(after=1)
    assert [pid_of(second, name) for name in RANKS] == [pid_of(first, name) for name in RANKS]


def test_a_rank_that_does_not_leave_its_epoch_is_replaced(group: Group) -> None:
    group.behave("rank0.serve", member_behaviors.refuse_to_leave_first_epoch)
    group.start()
    first = group.ready()
    os.kill(pid_of(first, "rank1"), signal.SIGKILL)
    second = group.ready(after=1)
    assert pid_of(second, "rank0") != pid_of(first, "rank0")


def test_a_rank_whose_loop_failed_from_a_peers_crash_survives(group: Group) -> None:
    group.behave("rank0.serve", member_behaviors.lose_peer_when_file_is_removed, "fine")
    (group.run_dir / "fine").touch()
    group.start()
    first = group.ready()
    (group.run_dir / "fine").unlink()
    os.kill(pid_of(first, "rank1"), signal.SIGKILL)
    down = group.report(lambda r: r.phase == "down")
    assert "rank1" in down.cause
    (group.run_dir / "fine").touch()
    assert pid_of(group.ready(after=1), "rank0") == pid_of(first, "rank0")


def test_a_rank_whose_loop_failed_by_itself_is_replaced(group: Group) -> None:
    group.behave("rank0.serve", member_behaviors.lose_device_in_first_epoch)
    group.start()
    first = group.ready()
    down = group.report(lambda r: r.phase == "down")
    assert down.cause == "rank0's scheduler failed: device lost"
    second = group.ready(after=1)
    assert pid_of(second, "rank0") != pid_of(first, "rank0")
    assert pid_of(second, "rank1") == pid_of(first, "rank1")


def test_an_external_signal_that_ends_a_loop_is_named_in_the_cause(group: Group) -> None:
    group.start()
    os.kill(pid_of(group.ready(), "rank0"), signal.SIGUSR2)
    down = group.report(lambda r: r.phase == "down")
    assert down.cause == "rank0's scheduler failed: it received SIGUSR2 from outside"
    group.ready(after=1)


def test_two_failed_reforms_open_the_circuit_breaker_and_all_ranks_restart(group: Group) -> None:
    group.behave("rank1.load", member_behaviors.exit_once_if_marked_bad)
    group.start()
    report = group.ready()
    for _ in range(2):
        (group.run_dir / "bad").touch()
        os.kill(pid_of(report, "rank1"), signal.SIGKILL)
        report = group.ready(after=report.epoch + 1)
    assert report.formed == "warm"  # failed re-forms do not count against warm starts
    os.kill(pid_of(report, "rank1"), signal.SIGKILL)
    last = group.ready(after=report.epoch)
    assert not set(pids(last).values()) & set(pids(report).values())
    group.process.send_signal(signal.SIGTERM)
    log = group.errors.read().decode()
    assert group.wait() == 0
    [failed, died] = [line for line in log.splitlines() if "no re-forms for" in line]
    assert "exited with status 7" in failed and "no re-forms for 300 s, because 2 in a row failed" in failed
    assert "SIGKILL" in died


@pytest.mark.parametrize("fail_fast", [False, True])
def test_ranks_that_cannot_load_before_joining_fall_back_to_loading_in_place(group: Group, fail_fast: bool) -> None:
    group.configure(reform="on", on_device=True, spare_ranks=1)
    group.behave("rank1", member_behaviors.fail_unless_loaded_in_place)
    group.start(fail_fast)
    first = group.ready()
    assert first.epoch > 1
    os.kill(pid_of(first, "rank0"), signal.SIGKILL)
    second = group.ready(after=first.epoch)
    assert not set(pids(second).values()) & set(pids(first).values())


def test_a_lost_epoch_without_a_crashed_or_stopped_rank_replaces_all_ranks(group: Group) -> None:
    group.start()
    first = group.ready()
    group.kill_group(1)
    second = group.ready(after=1)
    assert not set(pids(second).values()) & set(pids(first).values())


def test_a_stopped_rank_is_replaced_and_the_other_survives(group: Group) -> None:
    group.start()
    first = group.ready()
    os.kill(pid_of(first, "rank1"), signal.SIGSTOP)
    group.kill_group(1)
    second = group.ready(after=1)
    assert pid_of(second, "rank0") == pid_of(first, "rank0")
    assert pid_of(second, "rank1") != pid_of(first, "rank1")


def test_a_spare_replaces_the_crashed_rank(group: Group) -> None:
    group.configure(reform="on", on_device=True, spare_ranks=2)
    for name in RANKS:
        group.behave(f"{name}.load", member_behaviors.record_pid, "loaded")
    group.start()
    report = group.ready()
    loaded = group.run_dir / "loaded"

    def spares() -> dict[str, int]:
        lines = [line.split() for line in loaded.read_text().splitlines()]
        serving = set(pids(report).values())
        return {name: int(pid) for pid, name in lines if alive(int(pid)) and int(pid) not in serving}

    for victim in ("rank1", "rank0", "rank1"):
        eventually(lambda: set(spares()) == set(RANKS))
        time.sleep(0.05)  # a spare reports that it is ready right after loading
        spare = spares()[victim]
        os.kill(pid_of(report, victim), signal.SIGKILL)
        report = group.ready(after=report.epoch)
        assert pid_of(report, victim) == spare
    # The crash of a spare does not affect the epoch.
    eventually(lambda: set(spares()) == set(RANKS))
    # Neither does a spare that cannot be replaced because the machine is out of resources.
    limit = resource.prlimit(group.process.pid, resource.RLIMIT_NOFILE)
    resource.prlimit(group.process.pid, resource.RLIMIT_NOFILE, (limit_without_pipes(group.process.pid), limit[1]))
    os.kill(spares()["rank0"], signal.SIGKILL)
    time.sleep(_SPARE_RETRY_S + 0.5)
    assert group.report(lambda r: True).phase == "ready" and group.process.poll() is None
    resource.prlimit(group.process.pid, resource.RLIMIT_NOFILE, limit)
    eventually(lambda: set(spares()) == set(RANKS))
    group.pids |= set(spares().values())


def test_spares_begin_an_epoch_without_restart_backoff(group: Group) -> None:
    """No rank survives, as when a group's only rank crashes. The backoff before new processes would outlast the
    test."""
    group.configure(reform="on", on_device=True, spare_ranks=2, restart_backoff=1000.0, restart_backoff_max=1000.0)
    for name in RANKS:
        group.behave(f"{name}.load", member_behaviors.record_pid, "loaded")
    group.start()
    first = group.ready()
    assert first.formed in ("warm", "cold") and first.formed_s > 0
    loaded = group.run_dir / "loaded"
    eventually(lambda: len(loaded.read_text().splitlines()) == 4)
    spares = {int(line.split()[0]) for line in loaded.read_text().splitlines()} - set(pids(first).values())
    group.pids |= spares
    for name in RANKS:
        os.kill(pid_of(first, name), signal.SIGSTOP)
    group.kill_group(1)
    second = group.ready(after=1)
    assert {pid_of(second, name) for name in RANKS} == spares
    assert second.formed == "reformed"


def test_sigterm_also_stops_waiting_ranks(group: Group) -> None:
    group.configure(reform="on", on_device=True, spare_ranks=1, restart_backoff_max=30.0, restart_backoff=30.0)
    group.start()
    group.ready()
    group.process.send_signal(signal.SIGTERM)
    assert group.wait() == 0
    assert group.leftovers() == []


@pytest.mark.timeout(300)
def test_the_group_serves_again_after_any_crash(group: Group) -> None:
    """Processes crash or are stopped at random moments, also during a re-form and several at once."""
    chance = random.Random(7)
    group.configure(reform="on", on_device=True, spare_ranks=1, start_timeout=20.0)
    group.start()
    report = group.ready()
    for _ in range(12):
        for _ in range(chance.choice((1, 1, 2, 3))):
            records = sorted(Path(group.paths.processes).glob("g0.*"))
            if not records:
                continue  # between two epochs of new processes
            record = chance.choice(records)
            try:
                pid = int(record.read_text().split()[0])
                os.kill(pid, chance.choice((signal.SIGKILL, signal.SIGKILL, signal.SIGSTOP)))
            except (FileNotFoundError, ProcessLookupError):
                continue
            if pid in pids(report).values():
                group.kill_group(report.epoch)  # as a frontend does when a member is stopped
            time.sleep(chance.choice((0.0, 0.02, 0.3)))
        # Detecting a stopped rank of a serving epoch is the frontend's job.
        deadline = time.monotonic() + 60
        while True:
            assert time.monotonic() < deadline
            report = group.report(lambda r: r.phase == "ready")
            if len({pid for pid in pids(report).values() if state(pid) not in "TZX"}) == 3:
                break
            group.kill_group(report.epoch)
    assert len(set(pids(report).values())) == 3
