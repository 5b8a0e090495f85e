"""The launcher with lightweight fake children, as real processes with real signals. Nothing may be left behind."""

from __future__ import annotations

import os
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import psutil
import pytest

from kevlar_testing.fakes import child_behaviors
from kevlar_testing.fakes.launched_server import Server, plan_json
from kevlar_testing.fakes.supervised_group import first_free_file
from kevlar_testing.paths import UNIT_PROGRAMS
from kevlar_testing.ports import free_port
from kevlar_testing.processes import alive, command_line
from kevlar_testing.small_disk import with_small_disk
from kevlar_testing.waiting import eventually
from sglang_kevlar.config.plan import EXIT_CONFIG, KevlarArgs
from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.runtime.processes.shutdown import REPEATED_INTERRUPT_S

pytestmark = pytest.mark.gate


@pytest.fixture
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    server = Server(tmp_path_factory.mktemp("scripts"), tmp_path_factory.mktemp("t"))
    yield server
    if server.process is not None and server.process.poll() is None:
        server.process.kill()
        server.process.wait()
    server.assert_nothing_left()


@pytest.fixture
def other(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A second launcher. It exits before the first one is inspected, also when the test fails."""
    other = Server(tmp_path_factory.mktemp("scripts"), tmp_path_factory.mktemp("t"))
    yield other
    if other.process is not None and other.process.poll() is None:
        other.process.kill()
        other.process.wait()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_stops_all_processes(server: Server, number: int) -> None:
    server.start()
    server.up()
    server.process.send_signal(number)
    assert server.wait() == 0
    # All processes are gone when the launcher exits, not some time later.
    assert not any(alive(pid) for pid in server.everyone())
    assert list(server.base.glob("kevlar-*")) == []


def test_reload_signals_are_ignored(server: Server) -> None:
    server.start()
    server.up()
    children = psutil.Process(server.process.pid).children(recursive=True)
    for number in (signal.SIGHUP, signal.SIGUSR1):
        for each in (server.process, *children):  # as "systemctl kill -s HUP" does
            each.send_signal(number)
    server.process.send_signal(signal.SIGUSR2)
    eventually(lambda: all(f"{name} is ignored" in server.stderr() for name in ("SIGHUP", "SIGUSR1", "SIGUSR2")))
    assert len(children) == 6 and all(alive(child.pid) for child in children)
    assert "shutting down" not in server.stderr()


def test_a_frontend_never_blocks_on_its_log(server: Server) -> None:
    server.behave("frontend", child_behaviors.flood_log)

    def written() -> int:
        path = server.scripts / "written"
        return int(path.read_text() or 0) if path.exists() else 0

    reader, writer = os.pipe()
    with open(reader, "rb") as log:
        server.start(stderr=writer)
        os.close(writer)
        eventually(lambda: written() > 10_000)  # ten times what the pipes and the buffer hold
        read = b""
        while b"lines of this log were lost" not in read[-10_000:]:
            read += os.read(log.fileno(), 1 << 16)
        server.process.terminate()
        while os.read(log.fileno(), 1 << 16):
            pass
    assert server.wait() == 0


def test_a_slow_startup_logs_its_progress(server: Server) -> None:
    server.behave("prepare", child_behaviors.write_plan_after_go, plan_json(groups=1))
    server.behave("supervisor", child_behaviors.hang)
    server.start()
    eventually(lambda: "importing SGLang to check the flags" in server.stderr())
    eventually(lambda: "s: the check of the flags and the model's configuration" in server.stderr())
    assert "starting the server's processes" not in server.stderr()
    (server.scripts / "go").touch()
    eventually(lambda: "starting the server's processes" in server.stderr())
    eventually(lambda: "s: worker group 0\n" in server.stderr())


def test_a_complete_startup_logs_no_progress(server: Server) -> None:
    def silent() -> bool:
        said = server.stderr()
        time.sleep(0.8)
        return server.stderr() == said

    server.start()
    server.up()
    eventually(silent)


def test_groups_serve_while_the_frontend_drains(server: Server) -> None:
    server.behave("frontend", child_behaviors.drain_on_sigterm)
    server.start()
    server.up()
    server.process.terminate()
    assert server.wait() == 3  # the frontend's own status
    assert (server.scripts / "alive").read_text() == "True"


def test_only_a_second_ctrl_c_ends_a_drain_during_which_a_crashed_group_is_restarted(server: Server) -> None:
    server.behave("frontend", child_behaviors.drain_until_cut)
    server.start()
    server.up()
    eventually(lambda: server.started("drains"))
    server.process.terminate()
    eventually(lambda: "shutting down when" in server.stderr())
    for number in (signal.SIGTERM, signal.SIGQUIT, signal.SIGINT):
        server.process.send_signal(number)
        eventually(lambda number=number: f"{number.name}: shutting down already" in server.stderr())
    os.kill(server.started("supervisor0")[0], signal.SIGKILL)
    server.wait_started("supervisor0", 2)
    time.sleep(REPEATED_INTERRUPT_S)
    assert alive(server.started("frontend")[0])
    server.process.send_signal(signal.SIGINT)
    assert server.wait() == 3  # the frontend has exited by itself


def test_a_third_ctrl_c_kills_a_frontend_that_hangs(server: Server) -> None:
    server.behave("frontend", child_behaviors.hang_and_ignore_sigterm)
    server.start()
    server.up()
    for logged in ("shutting down when", "ending the remaining requests"):
        server.process.send_signal(signal.SIGINT)
        eventually(lambda logged=logged: logged in server.stderr() or server.process.poll() is not None)
        time.sleep(REPEATED_INTERRUPT_S)
    server.process.send_signal(signal.SIGINT)
    server.wait()
    assert not any(alive(pid) for pid in server.everyone())


def test_sigkill_of_the_launcher_leaves_nothing(server: Server) -> None:
    server.start()
    server.up()
    server.process.kill()
    server.process.wait()
    server.assert_nothing_left()


def test_sigkill_during_preparation_leaves_nothing(server: Server) -> None:
    server.behave("prepare", child_behaviors.hang)
    server.start()
    server.wait_started("prepare")
    server.process.kill()
    server.process.wait()
    server.assert_nothing_left()


def test_signal_during_preparation_exits_without_starting_a_frontend(server: Server) -> None:
    server.behave("prepare", child_behaviors.hang)
    server.start()
    server.wait_started("prepare")
    time.sleep(0.2)
    server.process.send_signal(signal.SIGINT)
    assert server.wait() == 0
    assert server.started("frontend") == []


@pytest.mark.parametrize("groups", [1, 3])
def test_the_preparation_decides_how_many_groups_there_are(server: Server, groups: int) -> None:
    server.behave("prepare", child_behaviors.write_plan, plan_json(groups=groups))
    server.behave("supervisor", child_behaviors.record_group_count_and_supervise)
    server.start()
    server.wait_started(f"supervisor{groups - 1}")
    eventually(lambda: len(server.started("helper")) == groups)
    assert server.started(f"supervisor{groups}") == []
    assert (server.scripts / "groups").read_text() == str(groups)
    server.process.terminate()
    assert server.wait() == 0


@pytest.mark.parametrize("status", [2, EXIT_CONFIG])
def test_refused_launch_starts_nothing(server: Server, status: int) -> None:
    server.behave("prepare", child_behaviors.exit_with, status)
    server.start()
    assert server.wait() == status
    assert server.started("supervisor0") == []


def test_the_port_is_reserved_until_shutdown_begins(server: Server, other: Server) -> None:
    port = free_port()
    for each in (server, other):
        each.behave("prepare", child_behaviors.write_plan, plan_json(1, "127.0.0.1", port))
    server.behave("frontend", child_behaviors.serve_and_ignore_sigterm)
    server.start()
    server.wait_started("frontend")
    other.start()
    assert other.wait() == EXIT_CONFIG and other.started("frontend") == other.started("supervisor0") == []
    assert f"--port {port}: cannot listen on 127.0.0.1: another server" in other.stderr()
    other.start(groups_only=True)  # without a frontend, it listens on no port
    other.wait_started("supervisor0")
    other.process.terminate()
    assert other.wait() == 0
    server.process.terminate()  # its frontend still finishes requests
    eventually(lambda: "shutting down" in server.stderr())
    other.start()
    other.wait_started("frontend")
    other.process.terminate()
    assert other.wait() == 0 and server.process.poll() is None


def test_the_launcher_sleeps_during_preparation(server: Server) -> None:
    server.behave("prepare", child_behaviors.hang)
    server.start()
    server.wait_started("prepare")
    launcher = psutil.Process(server.process.pid)
    before = sum(launcher.cpu_times()[:2])
    time.sleep(1)
    assert sum(launcher.cpu_times()[:2]) - before < 0.2
    server.process.terminate()
    server.wait()


@pytest.mark.parametrize("role", ["frontend", "supervisor1"])
def test_crashed_child_is_replaced_and_the_others_keep_running(server: Server, role: str) -> None:
    server.start()
    server.up()
    others = [server.started(other)[0] for other in ("frontend", "supervisor0", "supervisor1") if other != role]
    for times in (1, 2):
        os.kill(server.started(role)[-1], signal.SIGKILL)
        server.wait_started(role, times + 1)
    assert all(alive(pid) for pid in others)
    eventually(lambda: server.stderr().count("killed by SIGKILL") == 2)


def test_the_standby_frontend_is_promoted_immediately(server: Server) -> None:
    server.settings["restart_backoff"] = server.settings["restart_backoff_max"] = 1000
    server.next_after = 0.1
    server.behave("frontend", child_behaviors.serve_after_promotion)
    server.start()
    server.up()
    for times in (1, 2):
        waiting = server.wait_started("frontend", times + 1)
        assert len(server.started("turn")) == times - 1
        os.kill(server.started("frontend")[-2], signal.SIGKILL)
        assert server.wait_started("turn", times) == waiting
    last = server.wait_started("frontend", 4)
    os.kill(last, signal.SIGKILL)  # losing the standby frontend has no effect
    eventually(lambda: not alive(last))
    server.process.terminate()
    assert server.wait() == 0


def test_several_frontends_have_no_standby(server: Server) -> None:
    server.next_after = 0.0
    server.behave("prepare", child_behaviors.write_plan, plan_json(groups=2, frontends=2))
    server.behave("frontend1", child_behaviors.serve)
    server.start()
    server.up()
    assert len(server.started("frontend")) == 1


def test_hung_frontend_is_replaced_and_the_others_keep_running(server: Server) -> None:
    server.settings["hang_timeout"] = 2.0
    server.behave("prepare", child_behaviors.write_plan, plan_json(groups=2, frontends=2))
    for name in ("frontend", "frontend1"):
        server.behave(name, child_behaviors.serve_with_heartbeats)
    server.start()
    server.up()
    stopped, other = server.wait_started("frontend1"), server.started("frontend")
    time.sleep(3)
    assert server.started("frontend1") == [stopped]
    os.kill(stopped, signal.SIGSTOP)
    server.wait_started("frontend1", 2)
    assert not alive(stopped) and "frontend1" in server.stderr() and "hangs" in server.stderr()
    assert server.started("frontend") == other and len(server.started("supervisor0")) == 1
    server.process.terminate()
    assert server.wait() == 0


def test_a_hanging_supervisor_on_a_follower_node_is_replaced(server: Server) -> None:
    server.behave("prepare", child_behaviors.write_plan, plan_json(groups=1))
    server.behave("supervisor", child_behaviors.serve_with_heartbeats)
    server.start(groups_only=True, follows=True)
    stopped = server.wait_started("supervisor0")
    time.sleep(3)
    assert server.started("supervisor0") == [stopped]
    os.kill(stopped, signal.SIGSTOP)
    server.wait_started("supervisor0", 2)
    assert not alive(stopped)
    server.process.terminate()
    assert server.wait() == 0


@pytest.mark.parametrize("full", ["disk", "files"])
def test_restart_that_fails_for_lack_of_resources_does_not_stop_the_server(server: Server, full: str) -> None:
    """The log and the run directory are full, or no process can be started. Both conditions are temporary."""
    server.start()
    server.up()
    pid = server.process.pid
    what, left = (resource.RLIMIT_FSIZE, 0) if full == "disk" else (resource.RLIMIT_NOFILE, first_free_file(pid))
    limit = resource.prlimit(pid, what)
    resource.prlimit(pid, what, (left, limit[1]))
    os.kill(server.started("supervisor1")[0], signal.SIGKILL)
    time.sleep(1)
    assert server.process.poll() is None
    assert alive(server.started("frontend")[0]) and alive(server.started("supervisor0")[0])
    resource.prlimit(pid, what, limit)
    server.wait_started("supervisor1", 2)
    server.process.terminate()
    assert server.wait() == 0


def test_a_full_disk_is_logged_before_a_process_crashes(server: Server) -> None:
    """The warning is logged once, and does not name the run directory, which has space."""
    server.start(command=with_small_disk("/dev/shm", 64))
    server.up()
    eventually(lambda: "/dev/shm is full: crashed processes may not restart" in server.stderr())
    time.sleep(2)
    assert server.stderr().count(" is full") == 1


@pytest.mark.parametrize("role", ["supervisor0", "frontend", "janitor"])
def test_shutdown_also_ends_a_stopped_child(server: Server, role: str) -> None:
    server.start()
    server.up()
    children = psutil.Process(server.process.pid).children()
    (janitor,) = [
        child.pid for child in children if "sglang_kevlar.runtime.launcher.janitor" in command_line(child.pid)
    ]
    os.kill(janitor if role == "janitor" else server.started(role)[0], signal.SIGSTOP)
    server.process.terminate()
    assert server.wait() == 0


def test_first_start_that_fails_ends_the_server_with_its_cause(server: Server) -> None:
    server.behave("supervisor", child_behaviors.fail_to_start_group)
    server.start()
    assert server.wait() == 1
    assert "failed to start: no weights for group" in server.stderr()
    assert all(len(server.started(role)) <= 1 for role in ("supervisor0", "supervisor1"))


def test_failed_start_is_retried_if_another_group_is_ready(server: Server) -> None:
    server.behave("supervisor", child_behaviors.fail_late_in_group, 1)
    server.start()
    server.wait_started("supervisor1", times=2)
    assert server.process.poll() is None


def start_outage(server: Server) -> None:
    server.wait_started("ready", times=2)
    (server.scripts / "go").touch()


def test_a_launch_that_gives_up_cuts_the_drain_and_exits_with_status_1(server: Server) -> None:
    server.settings |= {"give_up_after": 0.01, "drain_timeout": 1000}
    server.behave("supervisor", child_behaviors.serve_then_fail_starts)
    server.behave("frontend", child_behaviors.drain_until_cut)
    server.start()
    server.wait_started("drains")
    start_outage(server)
    assert server.wait() == 1
    assert "(--give-up-after)" in server.stderr() and "cannot start: no GPU" in server.stderr()


def test_in_a_fleet_the_launch_ends_without_waiting_for_give_up_after(server: Server) -> None:
    server.settings["fleet"] = "on"
    server.behave("supervisor", child_behaviors.serve_then_fail_starts)
    server.start()
    start_outage(server)
    assert server.wait() == 1 and "2 starts have failed (--fleet)" in server.stderr()


def test_a_follower_node_gives_up_too(server: Server) -> None:
    server.settings["give_up_after"] = 0.01
    server.behave("supervisor", child_behaviors.serve_then_fail_starts)
    server.start(front="gateway", groups_only=True, follows=True)
    start_outage(server)
    assert server.wait() == 1 and "(--give-up-after)" in server.stderr()


def test_a_supervisor_that_crashes_at_each_start_counts_as_a_failed_start(server: Server) -> None:
    server.settings["give_up_after"] = 0.01
    server.behave("supervisor", child_behaviors.serve_then_crash_at_each_start)
    server.start()
    start_outage(server)
    assert server.wait() == 1
    assert "cannot start: its supervisor exited with status 1" in server.stderr()


@pytest.mark.parametrize(
    ("behavior", "internal"),
    [((True, None), {}), ((False, 1), {}), ((False, None), {"groups_only": True})],
    ids=["a layout is left", "another group serves", "offline engine"],
)
def test_an_exempt_launch_keeps_restarting(server: Server, behavior: tuple, internal: dict) -> None:
    server.settings["give_up_after"] = 0.01
    server.behave("supervisor", child_behaviors.serve_then_fail_starts, *behavior)
    server.start(**internal)
    start_outage(server)
    server.wait_started("failed0", times=5)
    server.process.terminate()
    assert server.wait() == 0


def test_a_frontend_that_cannot_start_ends_the_server_with_its_cause(server: Server) -> None:
    server.behave("frontend", child_behaviors.fail_to_start_frontend, "OSError: no template")
    server.start()
    assert server.wait() == 1
    assert "frontend exited with status 1 before it was ready" in server.stderr()
    assert server.stderr().rstrip().endswith("OSError: no template")
    assert len(server.started("frontend")) == 1


def test_a_frontend_that_has_served_is_always_restarted(server: Server) -> None:
    server.start()
    server.up()
    server.behave("frontend", child_behaviors.exit_with, 1)
    os.kill(server.started("frontend")[0], signal.SIGKILL)
    server.wait_started("frontend", 4)
    delays = [line.split("next start in ")[1] for line in server.stderr().splitlines() if "next start" in line]
    assert delays[:3] == ["0.05 s", "0.1 s", "0.2 s"]


def test_configuration_error_of_a_child_ends_the_server(server: Server) -> None:
    server.behave("frontend", child_behaviors.exit_with, EXIT_CONFIG, 1)
    server.start()
    assert server.wait() == EXIT_CONFIG
    assert "frontend cannot work with this configuration" in server.stderr()


def test_groups_only_launch_reports_to_its_engine_and_exits_with_it(server: Server) -> None:
    """The engine is the frontend: it receives the progress reports, and the groups exit with it."""
    reader, writer = os.pipe()
    engine = subprocess.Popen(["sleep", "1000"])
    server.start(pass_fds=(writer,), groups_only=True, owner_pid=engine.pid, status_fd=writer)
    os.close(writer)
    with os.fdopen(reader) as messages:
        prepared = msgspec.json.decode(messages.readline())
        assert prepared["status"] == "prepared"
        assert (Path(prepared["run_dir"]).parent, prepared["run_dir"][-8:]) == (server.base, prepared["launch_id"])
        assert msgspec.json.decode(messages.readline()) == {"status": "ready"}
        eventually(lambda: len(server.started("helper")) == 2)
        assert server.started("frontend") == []
        engine.kill()
        engine.wait()
        server.wait()
    assert "importing SGLang" not in server.stderr() and "imports SGLang" not in server.stderr(), (
        "an offline engine says nothing of its own"
    )


def test_given_run_directory_is_reused_after_sigkill_and_removed_on_exit(server: Server) -> None:
    server.settings["run_dir"] = str(server.base / "mine")
    server.start()
    server.up()
    second = Server(server.scripts, server.base)
    assert (server.base / "mine" / "lock").exists()
    server.process.kill()
    second.settings["run_dir"] = str(server.base / "mine")
    second.start()  # while the janitor cleans up
    second.wait_started("frontend", times=2)
    second.process.terminate()
    assert second.wait() == 0
    assert not (server.base / "mine").exists()


def test_version_shows_kevlars_and_sglangs_versions() -> None:
    result = subprocess.run(
        [sys.executable, "-m", "sglang_kevlar.launch_server", "--version"],
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    assert result.stdout.startswith("sglang-kevlar ") and "(sglang " in result.stdout


def test_launcher_and_supervisor_import_no_heavy_modules() -> None:
    command = [
        sys.executable,
        UNIT_PROGRAMS / "print_imported_modules.py",
        "sglang_kevlar.entrypoints.launcher",
        "sglang_kevlar.entrypoints.supervisor",
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=50)
    assert not {"torch", "sglang", "transformers"} & set(done.stdout.split())


def test_default_settings_are_valid_for_the_backoff() -> None:
    kevlar = KevlarArgs()
    Backoff(kevlar.restart_backoff, kevlar.restart_backoff_max)


def test_backoff_doubles_up_to_the_cap_and_resets_after_health() -> None:
    backoff = Backoff(0.5, 3.0, healthy_after=10.0)
    assert [backoff.failed(healthy_for) for healthy_for in (0, 1, 9, 0, 0)] == [0.5, 1.0, 2.0, 3.0, 3.0]
    assert [backoff.failed(healthy_for) for healthy_for in (10, 0)] == [0.5, 1.0]


def test_zero_backoff_stays_zero_and_a_cap_below_the_first_delay_is_rejected() -> None:
    backoff = Backoff(0.0, 0.0)
    assert [backoff.failed(0) for _ in range(3)] == [0, 0, 0]
    with pytest.raises(ValueError):
        Backoff(2.0, 1.0)


def test_log_dir_is_written_when_the_output_is_not_read(tmp_path: Path) -> None:
    program = UNIT_PROGRAMS / "copy_log_lines.py"
    reader, writer = os.pipe()
    os.close(reader)
    subprocess.run([sys.executable, program, tmp_path / "logs"], stdout=writer, check=True, timeout=60)
    os.close(writer)
    (file,) = (tmp_path / "logs").iterdir()
    assert file.read_text() == "line\n" * 3
