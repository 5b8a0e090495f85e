"""The plugins behind the test tiers, in real pytest runs over the sample tests in ``tier_samples``."""

from __future__ import annotations

import mmap
import os
import re
import shutil
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from kevlar_testing import shared_memory
from kevlar_testing.tiers import durations

pytestmark = pytest.mark.gate

ROOT = Path(__file__).parents[2]
SAMPLES = Path(__file__).with_name("tier_samples")
OURS = ("tiers", "async_tests", "alone", "lockstep", "shared_servers", "leftovers", "disturbances", "durations")
OURS += ("selection", "resumable_run", "totals", "unfinished")
PLUGINS = (*(f"kevlar_testing.plugins.{name}" for name in OURS), "_hypothesis_pytestplugin", "xdist.plugin")


@pytest.fixture
def run(tmp_path):
    """Runs pytest over copies of the samples, which are named ``test_*`` only there."""
    for sample in SAMPLES.glob("*.py"):
        shutil.copy(sample, tmp_path / f"test_{sample.name}")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("KEVLAR_", "PYTEST_"))}
    inherited["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"

    def run(*arguments, ignoring=(), **variables):
        return subprocess.run(
            [sys.executable, "-m", "pytest", "-q", *(f"-p{name}" for name in PLUGINS), *arguments],
            cwd=tmp_path,
            env=inherited | variables,
            preexec_fn=lambda: [signal.signal(number, signal.SIG_IGN) for number in ignoring],
            capture_output=True,
            text=True,
            timeout=120,
        )

    return run


def counts(done):
    """The counts of pytest's closing line."""
    return {outcome: int(count) for count, outcome in re.findall(r"(\d+) (\w+)", done.stdout.splitlines()[-1])}


def test_missing_tool_skips_outside_ci(run):
    done = run("test_skips.py", "test_missing_module.py")
    assert done.returncode == 0 and counts(done) == {"skipped": 4}, done.stdout


def test_missing_tool_fails_in_ci_but_an_inapplicable_test_still_skips(run):
    done = run("test_skips.py", "test_missing_module.py", "--continue-on-collection-errors", KEVLAR_REQUIRE_TOOLS="1")
    assert done.returncode == 1 and counts(done) == {"failed": 1, "errors": 2, "skipped": 1}, done.stdout
    assert "does not allow this test to skip: no haproxy" in done.stdout


def test_random_inputs_depend_on_the_seed_alone(run, tmp_path):
    def inputs(*arguments, **variables):
        done = run("-s", "test_random_inputs.py", *arguments, **variables)
        assert done.returncode == 0, done.stdout
        return re.findall(r"input: .*", done.stdout)

    first = inputs()
    # Hypothesis would use the literals of this module, and behaves differently on a CI system.
    (tmp_path / "other_commit.py").write_text(f"NUMBERS = {list(range(7000, 9000))}\n")
    assert len(first) > 100 and inputs("-pother_commit", CI="true") == first
    fresh = inputs(KEVLAR_SEED="7", CI="true")
    assert fresh[0] != first[0] and fresh[1:] != first[1:]


@pytest.mark.parametrize("workers", ["0", "1"])
def test_children_of_tests_do_not_inherit_ignored_signals(run, workers):
    done = run("test_signals.py", "--numprocesses", workers, ignoring=(signal.SIGHUP, signal.SIGINT, signal.SIGQUIT))
    assert done.returncode == 0 and counts(done) == {"passed": 3}, done.stdout


@pytest.mark.parametrize("workers", ["0", "1"])
def test_resumed_run_repeats_only_the_tests_that_did_not_pass(run, tmp_path, workers):
    full = ("--record", "passed.txt", "--numprocesses", workers, "test_fixable.py")
    assert counts(run(*full)) == {"passed": 2, "failed": 1, "error": 1}
    (tmp_path / "fixed").touch()
    resumed = run(*full, "--resume")
    assert resumed.returncode == 0 and counts(resumed)["passed"] == 2, resumed.stdout
    assert "resumed: 1 passed in an earlier run" in resumed.stdout
    nothing_left = run(*full, "--resume")
    assert nothing_left.returncode == 0 and "resumed: 3 passed" in nothing_left.stdout


def test_new_run_of_a_part_forgets_the_records_of_that_part_only(run, tmp_path):
    record = tmp_path / "passed.txt"
    record.write_text("abc test_fixable.py::test_fails_until_fixed\nabc test_fixable.py.other::test_kept\n")
    assert counts(run("--record", "passed.txt", "test_fixable.py"))["failed"] == 1
    recorded = [line.partition(" ")[2] for line in record.read_text().splitlines()]
    assert recorded == ["test_fixable.py.other::test_kept", "test_fixable.py::test_passes"]


def test_every_folder_of_tests_is_collected_and_is_a_part_of_the_full_tier():
    folders = {path.relative_to(ROOT).parts[1] for path in (ROOT / "test").rglob("test_*.py")}
    testpaths = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]["testpaths"]
    assert {Path(path).name for path in testpaths} == folders
    parts = subprocess.run([ROOT / "scripts/test", "--full", "--list"], capture_output=True, text=True, check=True)
    assert set(parts.stdout.split()) == folders - {"gpu"}


def test_unknown_part_is_refused_with_the_list_of_parts():
    done = subprocess.run([ROOT / "scripts/test", "--full", "e3e"], capture_output=True, text=True)
    assert done.returncode == 2 and "there is no part 'e3e'" in done.stderr and " e2e " in done.stderr


def test_no_test_runs_beside_one_that_is_marked_alone(run, tmp_path):
    done = run("test_neighbours.py", "--numprocesses", "2")
    assert done.returncode == 0, done.stdout
    lines = (tmp_path / "log").read_text().splitlines()
    at = lines.index("begin alone")
    assert lines[at + 1] == "end alone"
    assert sum(line.startswith("begin") for line in lines[:at]) == at / 2, "an earlier test had not ended"


@pytest.mark.parametrize(
    ("name", "errors"),
    [("kevlar-0a1b2c3d-media", 1), ("sglang_loads_kevlar-0a1b2c3d-g0e1_x.shm", 1), ("sglang_loads_tmp1_ab.shm", 0)],
)
def test_a_file_left_in_shared_memory_fails_unless_upstream_left_it(run, name, errors):
    if not shared_memory.isolate():
        pytest.skip("a private /dev/shm needs root")
    done = run("test_shared_memory_files.py", LEFT=name)
    assert done.returncode == errors and counts(done).get("error", 0) == errors, done.stdout
    assert (f"['/dev/shm/{name}']" in done.stdout) == bool(errors)
    assert name not in os.listdir("/dev/shm"), "the run's /dev/shm was not private"


def test_environment_variables_are_restored_after_each_test(run):
    done = run("test_variables.py", CHANGED="old", REMOVED="old")
    assert done.returncode == 0 and counts(done) == {"passed": 2}, done.stdout


def test_without_root_only_new_and_unused_files_of_upstream_are_removed():
    older = {*os.listdir("/dev/shm"), "torch_1_older"}
    paths = [Path("/dev/shm", name) for name in ("torch_1_older", "torch_1_mapped", "torch_1_left", "of-a-user")]
    try:
        for path in paths:
            path.write_bytes(b"x")
        with paths[1].open("r+b") as file, mmap.mmap(file.fileno(), 1):
            shared_memory.remove_unused_upstream_files(older)
        assert [path.name for path in paths if not path.exists()] == ["torch_1_left"]
    finally:
        for path in paths:
            path.unlink(missing_ok=True)


def test_pauses_expire_timeouts_only_on_the_wall_clock(run):
    done = run("test_pauses.py", "--pause-every", "0.2")
    assert done.returncode == 0 and counts(done) == {"passed": 3}, done.stdout


def test_a_scheduler_slows_down_while_pytest_stalls(run):
    done = run("test_scheduler_steps.py")
    assert done.returncode == 0 and counts(done) == {"passed": 1}, done.stdout


def test_files_with_equal_flags_share_a_server_that_stops_after_the_last_of_them(run, tmp_path):
    files = ["test_1_red.py", "test_2_blue.py", "test_3_red.py"]
    for file in files:
        shutil.copy(SAMPLES / "shared_server.py", tmp_path / file)
    done = run("-s", *files)
    assert done.returncode == 0 and counts(done) == {"passed": 3}, done.stdout
    assert re.findall("event: (.*)", done.stdout) == ["start red", "flush red", "stop red", "start blue", "stop blue"]


def passed(done):
    """The node ids of the tests that passed in a run with ``-rp``."""
    assert done.returncode == 0, done.stdout + done.stderr
    return re.findall(r"^PASSED (.*)", done.stdout, re.MULTILINE)


def test_shards_cover_each_file_once_and_each_run_adds_its_durations(run, tmp_path):
    (tmp_path / "test").mkdir()
    for name in ("long", "medium", "short", "new"):
        (tmp_path / f"test/test_{name}.py").write_text("def test_it(): ...")
    recorded = {"long": 10, "medium": 6, "short": 1, "deleted": 99}
    durations.save(tmp_path / durations.COMMITTED, {f"test/test_{k}.py::test_it": v for k, v in recorded.items()})
    shards = [passed(run("test", "-rp", "--rootdir", ".", "--shard", shard)) for shard in ("1/2", "2/2")]
    names = [[re.search(r"test_(\w+)\.py", node_id)[1] for node_id in shard] for shard in shards]
    assert names == [["long", "short"], ["medium", "new"]], "the new test counts with the mean of its folder"
    assert set(durations.load(tmp_path / durations.MEASURED)) == {*shards[0], *shards[1]}


def test_a_run_reports_its_time_beside_the_recorded_time_and_passes_all_the_same(run, tmp_path):
    (tmp_path / "test").mkdir()
    (tmp_path / "test/test_a.py").write_text("import time\ndef test_slowed(): time.sleep(2.5)\ndef test_fast(): ...")
    durations.save(tmp_path / durations.COMMITTED, {"test/test_a.py::test_slowed": 0, "test/test_a.py::test_fast": 9})
    done = run("test", "--rootdir", ".")
    assert done.returncode == 0 and counts(done) == {"passed": 2}, done.stdout
    assert re.search(r"2 tests took \d+ s, and are recorded with 9 s.\nMore than twice .*::test_slowed\n", done.stdout)


@pytest.mark.parametrize(
    ("tier", "expected"),
    [("default", ["test_kill[cheap]"]), ("gate", ["test_other"]), ("slow", ["test_kill[long]", "test_variant"])],
)
def test_each_test_is_in_the_one_tier_that_its_markers_name(run, tier, expected):
    node_ids = passed(run("test_markers.py", "-rp", "--tier", tier))
    assert [node_id.partition("::")[2] for node_id in node_ids] == expected


def test_changed_adds_the_gate_tests_of_a_modified_package_but_no_slow_ones(run, tmp_path):
    for folder in ("test/unit/kv", "test/unit/router", "python/sglang_kevlar/kv"):
        (tmp_path / folder).mkdir(parents=True)
    shutil.copy(SAMPLES / "markers.py", tmp_path / "test/unit/kv/test_kv.py")
    shutil.copy(SAMPLES / "markers.py", tmp_path / "test/unit/router/test_router.py")
    shutil.copy(ROOT / "test/README.md", tmp_path / "test")
    (source := tmp_path / "python/sglang_kevlar/kv/store.py").touch()
    git = ["git", "-C", tmp_path, "-c", "user.name=test", "-c", "user.email=test@example.com"]
    for command in (["init"], ["add", "."], ["commit", "-m", "Base"]):
        subprocess.run([*git, *command], check=True, capture_output=True)

    def added(*base):
        node_ids = passed(run("test", "-rp", "--rootdir", ".", "--tier", "default", "--changed", *base))
        return [node_id for node_id in node_ids if not node_id.endswith("::test_kill[cheap]")]

    assert added() == []
    source.write_text("changed = True")
    assert added() == ["test/unit/kv/test_kv.py::test_other"]
    subprocess.run([*git, "commit", "-m", "Change", source], check=True, capture_output=True)
    assert added("HEAD~1") == ["test/unit/kv/test_kv.py::test_other"]
    done = run("test", "--changed", "no-such-branch")
    assert done.returncode == pytest.ExitCode.USAGE_ERROR and "no-such-branch" in done.stderr


@pytest.mark.parametrize("workers", ["0", "1"])
def test_the_closing_line_of_a_second_run_counts_both_runs(run, workers):
    options = ("--totals", "totals.json", "--numprocesses", workers)
    assert counts(run("test_fixable.py", *options)) == {"passed": 2, "failed": 1, "error": 1}
    done = run("test_markers.py", "--tier", "slow", *options)
    assert re.fullmatch(r"=+ 1 failed, 4 passed, 1 error in [\d.]+s =+", done.stdout.splitlines()[-1]), done.stdout


def test_an_interrupted_run_names_the_test_that_was_running(run, tmp_path):
    shutil.copy(SAMPLES / "interrupted" / "hangs.py", tmp_path / "test_hangs.py")
    unfinished = re.findall(r"Unfinished after \d+ s: (.*)", run("test_hangs.py").stdout)
    assert unfinished == ["test_hangs.py::test_is_interrupted"]


@pytest.mark.parametrize("shard", ["0/2", "3/2", "2"])
def test_a_shard_that_does_not_exist_is_an_error(run, shard):
    done = run("--shard", shard)
    assert done.returncode == pytest.ExitCode.USAGE_ERROR and "expected I/N" in done.stderr
