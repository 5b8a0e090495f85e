"""The group supervisor with lightweight fake members, as real processes with real signals."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kevlar_testing.cpu_limiter import little_cpu
from kevlar_testing.fakes import member_behaviors, supervisor_behaviors
from kevlar_testing.fakes.supervised_group import LAUNCH_ID, Group, pid_of
from kevlar_testing.processes import alive
from kevlar_testing.waiting import eventually
from sglang_kevlar.config.plan import EXIT_CONFIG, EXIT_WEIGHTS_GONE, Paths, instance_id
from sglang_kevlar.runtime.processes.linux import identify
from sglang_kevlar.runtime.processes.shutdown import SIGNAL_GRACE_S, Stage

pytestmark = pytest.mark.gate

#: for tests in which it matters how members are started
each_start = pytest.mark.parametrize("group", [False, True], ids=["cold", "warm"], indirect=True)


@pytest.fixture(params=[pytest.param(False, id="cold", marks=pytest.mark.slow), pytest.param(True, id="warm")])
def group(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Group]:
    run_dir = tmp_path_factory.mktemp("g")
    group = Group(run_dir, warm=request.param)
    yield group
    group.end()
    eventually(lambda: not any(alive(pid) for pid in group.pids))


@each_start
def test_reports_ready_with_identities_and_init_info(group: Group) -> None:
    group.start()
    report = group.ready()
    assert (report.epoch, report.cause) == (1, "")
    assert [member.name for member in report.members] == ["rank0", "rank1", "detokenizer"]
    assert all(identify(m.pid) == (m.pid, m.start_ticks) for m in report.members)
    assert report.init_info is not None and report.init_info["max_req_input_len"] == 7
    assert report.shadow_endpoints == []
    assert report.supervisor.pid == group.process.pid
    # The report is repeated unchanged, so a frontend that starts late needs nothing else.
    assert group.ready().members == report.members


@pytest.mark.parametrize("who", [["rank0", "rank1"], ["rank1"]])
def test_report_lists_the_shadow_endpoint_of_each_rank(group: Group, who: list[str]) -> None:
    for rank in who:
        group.behave(rank, member_behaviors.report_shadow_endpoint)
    group.start()
    endpoints = [f"tcp://h:{rank}" if rank in who else "" for rank in ("rank0", "rank1")]
    assert group.ready().shadow_endpoints == endpoints
    os.kill(pid_of(group.ready(), "rank0"), signal.SIGKILL)
    assert group.report(lambda r: r.phase == "down").shadow_endpoints == []


@pytest.mark.parametrize("victim", ["rank0", "rank1", "detokenizer"])
def test_crash_of_any_member_ends_the_epoch_and_starts_the_next(group: Group, victim: str) -> None:
    group.start()
    first = group.ready()
    os.kill(pid_of(first, victim), signal.SIGKILL)
    down = group.report(lambda r: r.phase == "down")
    assert down.epoch == 1 and down.members == []
    assert victim in down.cause and "SIGKILL" in down.cause
    second = group.ready(after=1)
    assert second.epoch == 2
    assert not any(alive(member.pid) for member in first.members)
    assert not {m.pid for m in first.members} & {m.pid for m in second.members}
    assert all("g0e2" in name for name in group.leftovers())


@each_start
def test_cause_quotes_the_last_error_line(group: Group) -> None:
    group.behave("rank1", member_behaviors.crash_after_first_ready)
    group.start()
    down = group.report(lambda r: r.phase == "down")
    assert "rank1" in down.cause and "exited with status 1" in down.cause
    assert "RuntimeError: device lost" in down.cause
    group.ready(after=1)
    os.set_blocking(group.errors.fileno(), False)
    assert b"step 1\nstep 2\n" in group.errors.read()  # passed through


def test_failed_starts_back_off(group: Group) -> None:
    # Of reports that come too fast, only the newest one is sent.
    group.configure(restart_backoff=0.1, restart_backoff_max=0.8)
    group.behave("rank0", member_behaviors.report_error_until_epoch, 3, "no such model")
    group.start()
    downs = [group.report(lambda r, n=n: r.phase == "down" and r.epoch == n) for n in (1, 2, 3)]
    assert downs[0].retry_in <= 0.1 < downs[2].retry_in <= 0.4
    assert {down.cause for down in downs} == {"rank0 failed to start: no such model"}
    assert group.ready(after=3).epoch == 4


def test_member_that_never_becomes_ready_is_started_again(group: Group) -> None:
    group.configure(start_timeout=1.0)
    group.behave("detokenizer", member_behaviors.sleep_in_first_epoch, 1000)
    group.start()
    down = group.report(lambda r: r.phase == "down")
    assert down.cause == "detokenizer not ready after 1 s"
    group.ready(after=1)


def test_a_download_does_not_count_against_the_start_timeout(group: Group) -> None:
    group.configure(start_timeout=6.0)
    group.behave("rank0", member_behaviors.download, 9)
    group.start()
    assert group.ready().epoch == 1


def test_member_that_is_stopped_during_startup_is_detected(group: Group) -> None:
    group.configure(stop_grace=0.5)
    group.behave("rank1", member_behaviors.sleep_in_first_epoch, 1000)
    group.start()
    starting = group.report(lambda r: r.phase == "starting" and len(r.members) == 3)
    with little_cpu(pid_of(starting, "rank1"), stopped_s=0.095, running_s=0.005):  # slow, which is no failure
        time.sleep(2.5)
    assert group.report(lambda r: True).epoch == 1
    os.kill(pid_of(starting, "rank1"), signal.SIGSTOP)
    assert "rank1 stopped (state T)" in group.report(lambda r: r.phase == "down", timeout=10).cause
    assert group.ready(after=1).epoch == 2


@each_start
def test_failed_first_start_ends_a_fail_fast_supervisor(group: Group) -> None:
    group.behave("rank0", member_behaviors.raise_error, "bad weights")
    group.start(fail_fast=True)
    assert group.wait() == 79
    *_, message = group.messages()
    assert message["status"] == "failed" and "ValueError: bad weights" in message["cause"]
    assert group.leftovers() == []


def test_the_launcher_learns_whether_each_epoch_has_served(group: Group) -> None:
    group.configure(restart_backoff_max=1000)
    group.behave("rank0", member_behaviors.report_error_until_epoch, 1, "no GPU")
    group.start()
    os.kill(pid_of(group.ready(after=1), "rank0"), signal.SIGKILL)
    group.kill_group(group.ready(after=2).epoch, kind="unfit")
    group.kill_group(group.ready(after=3).epoch, planned=True)
    group.ready(after=4)
    ends = [(each["has_served"], each["has_remedy"]) for each in group.messages() if each["status"] == "down"]
    assert ends == [(False, False), (True, False), (False, False), (True, True)]


def test_a_failure_after_readiness_does_not_stop_the_supervisor(group: Group) -> None:
    group.start(fail_fast=True)
    os.kill(pid_of(group.ready(), "rank0"), signal.SIGKILL)
    group.ready(after=1)


@each_start
def test_a_members_configuration_error_stops_the_supervisor(group: Group) -> None:
    group.behave("rank1", member_behaviors.exit_with, EXIT_CONFIG)
    group.start()
    assert group.wait() == EXIT_CONFIG


def test_sigbus_of_a_rank_is_reported_with_a_hint_about_full_shared_memory(group: Group) -> None:
    """A rank gets SIGBUS when SGLang writes into shared memory that is full."""
    group.behave("rank1", member_behaviors.crash_with_sigbus)
    group.start()
    assert group.report(lambda r: r.phase == "down").cause.endswith("SIGBUS, as when /dev/shm or a disk is full")


@each_start
def test_crash_of_the_weight_cache_daemon_is_reported_as_the_cause(group: Group) -> None:
    group.behave("rank1", member_behaviors.log_and_exit_in_first_epoch, "something else", EXIT_WEIGHTS_GONE)
    group.start()
    down = group.report(lambda r: r.phase == "down")
    assert (
        "exited because the weight cache daemon that held its weights crashed" in down.cause
        and "something else" not in down.cause
    )
    # The rank did not fail by itself, so no cold start is needed to rule out the fork server.
    assert group.ready(after=1).formed == ("warm" if group.warm else "cold")


def test_a_slow_exit_that_the_frontend_sees_first_is_reported_with_its_status(group: Group) -> None:
    group.behave("rank1.serve", member_behaviors.exit_slowly_in_first_epoch, "exit", EXIT_WEIGHTS_GONE)
    group.start()
    rank = pid_of(group.ready(), "rank1")
    (group.run_dir / "exit").touch()
    eventually(lambda: not alive(rank))
    group.kill_group(epoch=1, kind="exit")
    cause = group.report(lambda r: r.phase == "down").cause
    assert cause == f"rank1 (pid {rank}) exited because the weight cache daemon that held its weights crashed"
    group.ready(after=1)


def test_kill_from_the_frontend_applies_only_to_the_named_epoch(group: Group) -> None:
    group.start()
    first = group.ready()
    group.kill_group(epoch=7)
    group.report(lambda r: r.phase == "ready")
    group.kill_group(epoch=1, planned=True)
    down = group.report(lambda r: r.phase == "down")
    assert down.cause == "fenced by the test" and down.retry_in == 0
    second = group.ready(after=1)
    assert not any(alive(member.pid) for member in first.members)
    group.kill_group(epoch=1)
    assert group.ready().epoch == second.epoch


def test_restarted_frontend_gets_the_current_state_and_can_kill_the_epoch(group: Group) -> None:
    group.start()
    first = group.ready()
    group.router.close(linger=0)
    time.sleep(1.2)
    group.listen()
    report = group.report(lambda r: True)
    assert (report.phase, report.members) == ("ready", first.members)
    group.kill_group(epoch=1)
    group.ready(after=1)


@each_start
def test_sigterm_ends_everything(group: Group) -> None:
    group.start()
    report = group.ready()
    group.process.terminate()
    assert group.wait() == 0
    assert not any(alive(member.pid) for member in report.members)
    assert group.leftovers() == []
    assert group.report(lambda r: r.phase == "stopped").members == []


def test_sigterm_during_a_drain_waits_until_the_launcher_stops_the_groups(group: Group) -> None:
    group.start()
    report, paths = group.ready(), Paths(str(group.run_dir))
    Stage.DRAIN.begin(paths)
    group.process.terminate()
    with pytest.raises(AssertionError, match="no such report"):
        group.report(lambda r: r.phase != "ready", timeout=1.5 * SIGNAL_GRACE_S)
    assert all(alive(member.pid) for member in report.members)
    Stage.STOP.begin(paths)
    assert group.wait() == 0


def test_member_that_ignores_sigterm_is_killed(group: Group) -> None:
    group.behave("supervisor", supervisor_behaviors.set_stop_timeout, 1.0)
    group.behave("rank0", member_behaviors.ignore_sigterm)
    group.start()
    report = group.ready()
    group.process.terminate()
    assert group.wait() == 0
    assert not any(alive(member.pid) for member in report.members)


def test_a_member_whose_watchdog_sends_sigquit_ends_its_epoch(group: Group) -> None:
    group.behave("supervisor", supervisor_behaviors.set_quit_grace, 0.2)
    group.behave("rank1", member_behaviors.trip_watchdog_in_first_epoch)
    group.start()
    assert group.ready().epoch == 1
    (group.run_dir / "stuck").touch()
    cause = group.report(lambda r: r.phase == "down").cause
    assert cause.startswith("rank1's watchdog") and "self.watchdog_timeout=300" in cause
    assert group.ready(after=1).epoch == 2


def test_member_that_sends_sigquit_and_exits_is_reported_with_its_own_error(group: Group) -> None:
    group.behave("rank0", member_behaviors.send_sigquit_and_exit_in_first_epoch)
    group.start()
    cause = group.report(lambda r: r.phase == "down").cause
    assert "exited with status 1: ValueError: the reason" in cause
    group.ready(after=1)
    time.sleep(2.1)  # the signal is not held against the next epoch
    assert group.ready().epoch == 2


@each_start
def test_members_exit_with_a_killed_supervisor_and_epoch_numbers_continue(group: Group) -> None:
    group.start()
    report = group.ready()
    group.process.kill()
    group.process.wait()
    eventually(lambda: not any(alive(member.pid) for member in report.members))
    group.start()
    assert group.ready(after=1).epoch == 2
    assert all("g0e2" in name for name in group.leftovers())


def test_stopped_supervisor_catches_up(group: Group) -> None:
    """The supervisor is stopped across the start deadline and a member's crash. Timely reports count, and the crashed
    member is replaced."""
    group.configure(start_timeout=3.0)
    group.behave("rank0", member_behaviors.sleep_in_first_epoch, 1)
    group.start()
    starting = group.report(lambda r: r.phase == "starting" and len(r.members) == 3)
    group.process.send_signal(signal.SIGSTOP)
    time.sleep(4)
    group.process.send_signal(signal.SIGCONT)
    assert group.ready().members == starting.members
    group.process.send_signal(signal.SIGSTOP)
    os.kill(pid_of(starting, "rank1"), signal.SIGKILL)
    time.sleep(0.2)
    group.process.send_signal(signal.SIGCONT)
    assert "rank1" in group.report(lambda r: r.phase == "down").cause
    group.ready(after=1)


@each_start
def test_children_of_members_are_killed_with_their_epoch(group: Group) -> None:
    group.behave("rank0", member_behaviors.start_child)
    group.start()
    os.kill(pid_of(group.ready(), "rank0"), signal.SIGKILL)
    group.ready(after=1)
    helpers = [int((group.run_dir / f"child{epoch}").read_text()) for epoch in (1, 2)]
    assert not alive(helpers[0]) and alive(helpers[1])
    group.process.kill()
    group.process.wait()
    group.start()  # the new supervisor finds the orphans of its predecessor
    group.ready(after=2)
    assert not alive(helpers[1])


def test_a_member_does_not_block_on_an_unread_log(group: Group) -> None:
    """Our standard error is not read here, and 8 MB exceed all buffers together."""
    group.behave("rank0", member_behaviors.flood_stderr)
    group.start()
    group.ready()


def test_instance_id_has_the_format_that_the_cleanup_expects() -> None:
    assert instance_id(LAUNCH_ID, 0, 1) == f"kevlar-{LAUNCH_ID}-g0e1"


def test_an_urgent_order_ends_the_backoff_of_its_own_epoch_only(group: Group) -> None:
    group.configure(restart_backoff=500, restart_backoff_max=500)
    group.start()
    group.kill_group(group.ready().epoch, urgent=True)  # before the supervisor has seen a failure
    os.kill(pid_of(group.ready(after=1), "rank0"), signal.SIGKILL)
    group.report(lambda r: r.phase == "down" and r.epoch == 2)
    group.kill_group(1, urgent=True)
    for _ in range(2):
        assert group.report(lambda _: True).retry_in > 400
    group.kill_group(2, urgent=True)  # during the backoff
    assert group.ready(after=2).epoch == 3


def test_the_warm_standby_of_a_refused_epoch_is_promoted_only_after_the_backoff(group: Group) -> None:
    group.configure(makes_next=True, restart_backoff=500, restart_backoff_max=500)
    group.start()
    group.kill_group(group.report(lambda r: r.next_epoch == "ready").epoch, kind="errors")
    promoted = group.report(lambda r: r.epoch == 2 and r.next_epoch == "ready")
    assert promoted.formed == "ahead"
    group.kill_group(2, kind="unfit")
    for _ in range(2):
        waiting = group.report(lambda r: r.phase == "down" or r.epoch > 2)
        assert waiting.retry_in > 400 and waiting.next_epoch == "ready"
    group.kill_group(2, urgent=True)
    assert group.ready(after=2).formed == "ahead"


def test_the_stacks_of_an_epoch_that_hangs_are_logged_before_it_is_killed(group: Group) -> None:
    group.start()
    group.kill_group(group.ready().epoch, kind="hang")
    assert group.report(lambda r: r.phase == "down" or r.epoch > 1).cause in ("fenced by the test", "")
    group.ready(after=1)
    group.process.terminate()
    group.wait()
    before, _, _ = group.errors.read().partition(b"epoch 1 ended: fenced by the test")
    assert b"hang report: epoch 1 hangs: " in before and b"fake_member.py" in before


def test_a_library_that_ranks_need_is_preloaded(group: Group) -> None:
    """--enable-memory-saver needs such a library. libresolv is part of the C library, and Python does not load it."""
    group.configure(rank_environment={"LD_PRELOAD": "libresolv.so.2"})
    group.start()
    assert "libresolv" in Path(f"/proc/{pid_of(group.ready(), 'rank0')}/maps").read_text()
