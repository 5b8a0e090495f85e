"""Run directories and recorded processes."""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import stat
import subprocess
import sys
import time
from pathlib import Path

import pytest

from kevlar_testing.processes import alive
from sglang_kevlar.config.plan import Paths
from sglang_kevlar.runtime.processes import run_dir as rundir
from sglang_kevlar.runtime.processes.linux import ProcessId, identify, send_signal
from sglang_kevlar.runtime.processes.process import kill_recorded, record, spawn
from sglang_kevlar.runtime.processes.run_dir import RunDirError

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).parent.with_name("programs")


@pytest.fixture(autouse=True)
def base(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Path:
    base = tmp_path_factory.mktemp("t")
    monkeypatch.setattr("tempfile.tempdir", str(base))
    return base


def crashed_launch(path: str | None = None) -> rundir.RunDir:
    """A run directory whose launcher is gone."""
    run_dir = rundir.create(path, 2)
    os.close(run_dir._lock)
    return run_dir


def test_directory_is_private_and_removed(base: Path) -> None:
    run_dir = rundir.create(None, 2)
    assert Path(run_dir.path).parent == base
    assert stat.S_IMODE(os.stat(run_dir.path).st_mode) == 0o700
    run_dir.remove()
    assert list(base.iterdir()) == []


@pytest.mark.skipif(shutil.which("systemd-tmpfiles") is None, reason="no systemd-tmpfiles")
def test_systemd_tmpfiles_keeps_the_files_of_a_running_launch(base: Path) -> None:
    """Many systems remove temporary files that were unused for 10 days, and a group that starts reads the plan
    again."""
    run_dir = rundir.create(None, 2)
    Path(Paths(run_dir.path).plan).touch()
    other = base / "other"
    other.touch()
    directory = os.open(run_dir.path, os.O_RDONLY)
    with pytest.raises(BlockingIOError):
        fcntl.flock(directory, fcntl.LOCK_SH | fcntl.LOCK_NB)  # as the cleaner does
    os.close(directory)
    rule = base.parent / "rule.conf"
    rule.write_text(f"e {base} - - - 0\n")
    subprocess.run(["systemd-tmpfiles", "--clean", rule], check=True)
    assert not other.exists()
    assert Path(Paths(run_dir.path).plan).exists()
    run_dir.remove()
    assert not os.path.exists(run_dir.path)


def test_sweep_removes_directories_of_crashed_launches_and_keeps_those_of_running_ones(base: Path) -> None:
    living = rundir.create(None, 2)
    dead = crashed_launch()
    shared = Path(f"/dev/shm/sglang_loads_kevlar-{dead.launch_id}-g0e1_ab.shm")
    shared.touch()
    Path(dead.path, "g0e1.rank0.hb").symlink_to("/dev/shm/nothing")
    (base / "kevlar-0-notours").mkdir()
    new = rundir.create(None, 2)
    assert not Path(dead.path).exists() and not shared.exists()
    assert Path(living.path).exists() and (base / "kevlar-0-notours").exists()
    new.remove()
    living.remove()


def test_sweep_kills_the_orphans_of_a_crashed_launch() -> None:
    dead = crashed_launch()
    orphan = subprocess.Popen(["sleep", "1000"], start_new_session=True)
    identity = identify(orphan.pid)
    assert identity is not None
    record(Paths(dead.path).processes, "g0.rank0", identity)
    rundir.create(None, 2).remove()
    assert orphan.wait(10) == -signal.SIGKILL


def test_a_foreign_symbolic_link_is_left_alone(base: Path) -> None:
    target = base / "precious"
    target.mkdir()
    (target / "file").touch()
    (base / f"kevlar-{os.getuid()}-01234567").symlink_to(target)
    rundir.create(None, 2).remove()
    assert (target / "file").exists()


def test_given_directory_is_reused_after_a_crash(base: Path) -> None:
    dead = crashed_launch(str(base / "mine"))
    Path(dead.path, "plan.json").touch()
    again = rundir.create(dead.path, 2)
    assert sorted(os.listdir(again.path)) == ["lock"] and again.launch_id != dead.launch_id
    again.remove()
    assert not Path(dead.path).exists()


def test_create_retries_if_another_launch_sweeps_the_new_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    """The other launch finds the directory before this launch has locked it."""
    is_free = iter([False, True, True])
    monkeypatch.setattr(
        rundir, "_take_lock", lambda path, take=rundir._take_lock: take(path) if next(is_free) else None
    )
    run_dir = rundir.create(None, 2)
    run_dir.remove()
    assert not os.path.exists(run_dir.path)


def test_given_directory_in_use_is_refused(base: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rundir, "_HANDOVER_TIMEOUT_S", 0.3)
    first = rundir.create(str(base / "mine"), 2)
    with pytest.raises(RunDirError, match="in use by another launch"):
        rundir.create(str(base / "mine"), 2)
    first.remove()


def test_given_directory_with_foreign_files_is_refused(base: Path) -> None:
    (base / "home").mkdir()
    (base / "home" / "thesis").touch()
    with pytest.raises(RunDirError, match="not ours"):
        rundir.create(str(base / "home"), 2)
    assert (base / "home" / "thesis").exists()


def test_path_too_long_for_sockets_is_refused_by_name(base: Path) -> None:
    with pytest.raises(RunDirError, match=r"too long.*107"):
        rundir.create(str(base / ("x" * 100)), 2)


def test_directory_that_cannot_be_made_is_refused(base: Path) -> None:
    with pytest.raises(RunDirError, match="cannot create"):
        rundir.create(str(base / "a" / "b"), 2)


def test_janitor_of_an_old_launch_does_not_touch_a_new_one(base: Path) -> None:
    old = crashed_launch(str(base / "mine"))
    new = rundir.create(str(base / "mine"), 2)
    os.close(new._lock)
    assert not rundir.remove_dead(new.path, old.launch_id)
    assert Path(new.path).exists()


def test_a_launch_can_begin_while_a_janitor_removes_its_directory(base: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = str(base / "mine")
    dead = crashed_launch(path)
    for name in ("a", "journal", "lock.old", "z"):
        Path(path, name).touch()
    unlink = os.unlink
    looks: list[list[str]] = []

    def watched(name: str, **options: int) -> None:
        unlink(name, **options)
        looks.append(os.listdir(path))

    with monkeypatch.context() as patched:
        patched.setattr(os, "unlink", watched)
        assert rundir.remove_dead(path, dead.launch_id)
    assert len(looks) == 5 and not Path(path).exists()
    # A launch refuses a directory with files but no lock file, because the files belong to another program.
    assert all("lock" in left for left in looks if left), looks


def test_janitor_leaves_nothing_in_a_directory_that_its_launch_is_just_removing(base: Path) -> None:
    run_dir = crashed_launch()
    os.unlink(Paths(run_dir.path).lock)
    before = os.listdir(run_dir.path)
    assert not rundir.remove_dead(run_dir.path, run_dir.launch_id)
    assert os.listdir(run_dir.path) == before


def test_recorded_pid_of_another_process_is_not_killed(tmp_path: Path) -> None:
    bystander = subprocess.Popen(["sleep", "1000"])
    identity = identify(bystander.pid)
    assert identity is not None
    impostor = ProcessId(identity.pid, identity.start_ticks - 1)
    assert not send_signal(impostor, 0)
    record(str(tmp_path), "g0.rank0", impostor)
    assert kill_recorded(str(tmp_path))
    assert bystander.poll() is None
    bystander.kill()
    bystander.wait()


def test_kill_recorded_kills_the_orphans_of_an_exited_session_leader(tmp_path: Path) -> None:
    code = "import subprocess; print(subprocess.Popen(['sleep', '1000'], stdout=subprocess.DEVNULL).pid, flush=True)"
    leader = subprocess.Popen([sys.executable, "-c", code], start_new_session=True, stdout=subprocess.PIPE)
    identity = identify(leader.pid)
    assert identity is not None and leader.stdout is not None
    record(str(tmp_path), "g1.rank0", identity)
    helper = int(leader.stdout.read())
    leader.wait()
    assert kill_recorded(str(tmp_path), "g0.") and identify(helper) is not None
    assert kill_recorded(str(tmp_path), "g1.")
    deadline = time.monotonic() + 10
    while identify(helper) is not None and time.monotonic() < deadline:
        time.sleep(0.02)  # until init has reaped it
    assert not alive(helper)


def test_a_child_exits_if_its_parent_is_already_dead(tmp_path: Path) -> None:
    """Between fork and prctl the parent-death signal is not set yet."""
    command = [sys.executable, PROGRAMS / "orphan_a_child.py", "parent", tmp_path / "survived"]
    result = subprocess.run(command, stdout=subprocess.PIPE, check=True)
    pid = int(result.stdout)
    deadline = time.monotonic() + 20
    while alive(pid) and time.monotonic() < deadline:
        time.sleep(0.05)
    assert not (tmp_path / "survived").exists() and time.monotonic() < deadline


def test_killing_or_reaping_a_child_twice_is_harmless() -> None:
    child = spawn("x", ["sleep", "1000"])
    assert child.reap() is None
    child.kill()
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    assert child.reap() == -signal.SIGKILL and child.reap() == -signal.SIGKILL
    child.signal(signal.SIGTERM)
    child.kill()


SEMAPHORE = PROGRAMS / "leak_semaphore.py"


def test_semaphores_of_a_process_that_was_killed_with_its_resource_tracker_are_removed() -> None:
    before = set(os.listdir("/dev/shm"))
    command = [sys.executable, SEMAPHORE, "kevlar-0a1b2c3d-g0e1"]
    assert subprocess.run(command, timeout=60).returncode == -signal.SIGKILL
    (left,) = {name for name in set(os.listdir("/dev/shm")) - before if "0a1b2c3d" in name}
    assert left.startswith("sem.kevlar-0a1b2c3d-g0e1-")
    rundir.remove_shared_memory("0a1b2c3d", "-g1e")
    assert left in os.listdir("/dev/shm")
    rundir.remove_shared_memory("0a1b2c3d", "-g0e")
    assert left not in os.listdir("/dev/shm")


def test_a_resource_tracker_that_outlives_its_rank_cleans_up_without_a_warning() -> None:
    program = Path(SEMAPHORE).with_name("leave_shared_memory.py")
    done = subprocess.run([sys.executable, program, "kevlar-0a1b2c3d-g0e2"], capture_output=True, text=True, timeout=60)
    assert done.stdout.strip() and done.stdout.strip() not in os.listdir("/dev/shm")
    assert done.stderr == ""


@pytest.mark.parametrize("tmpdir", ["x" * 69, "missing"])
def test_the_default_avoids_a_tmpdir_that_would_not_work_and_is_still_swept(base: Path, monkeypatch, tmpdir) -> None:
    (base / ("x" * 69)).mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(base / tmpdir))
    monkeypatch.setattr(rundir, "_FALLBACK_BASES", ("/proc", str(base)))
    assert Path(crashed_launch().path).parent == base
    rundir.create(None, 2).remove()
    assert not list(base.glob("kevlar-*"))
