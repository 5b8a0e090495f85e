"""Every program in benchmark/ completes a `--quick` run and reports results."""

from __future__ import annotations

import asyncio
import fcntl
import importlib
import importlib.util
import multiprocessing
import os
import re
import subprocess
import sys
import tempfile
import types
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing import warm
from sglang_kevlar.kv import transport

ROOT = Path(__file__).parents[2]
BENCHMARKS = ROOT / "benchmark"
ROUTER_PYTHON = Path(os.environ.get("KEVLAR_ROUTERS", ROOT / ".venv/routers")) / "bin/python"
#: Programs that benchmarks start, and that measure nothing themselves.
HELPERS = {"plain_stand_in.py", "stand_in.py"}
#: Files that only start another benchmark.
SECOND_PATHS = {"shadow_resume.py", "extra/recovery.py", "extra/shadow_rounding.py"}
PROGRAMS = sorted(
    name
    for file in BENCHMARKS.rglob("*.py")
    if '__name__ == "__main__"' in file.read_text()
    and (name := str(file.relative_to(BENCHMARKS))) not in HELPERS | SECOND_PATHS
)
#: The expected output of each benchmark. Unlisted benchmarks must print a Markdown table with at least one row.
RESULT_PATTERNS = {
    # SGLang-Kevlar (the last column) fails no request, both systems complete all and recover, and there is a plot.
    "compare.py": r"(?s)had to retry\) \| [^|]+ \| 0 \(.*never completed \| 0 \S+ \| 0 \("
    r".*ready again, s \| [\d.]+ \| [\d.]+ .*timeline.png",
    "extra/lone_group.py": r"\d+ responses, all exact",
    # The restarted replica gets at least 12 of the 48 turns.
    "placement/restart.py": r"\| our placement \| (1[2-9]|[2-4]\d) \|",
}
TABLE_ROW_PATTERN = r"\| --- \|\n\| .*\d"
RUN_TIMEOUT_S = 900
#: Benchmarks listen on this port and some above it. Other tests choose their ports from 18,000 upwards.
FIRST_PORT = 17_000

# `func_only`: the wait for another worker's benchmark does not count.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(RUN_TIMEOUT_S + 300, func_only=True)]


@pytest.fixture(autouse=True)
def one_benchmark_at_a_time() -> Iterator[None]:
    """Benchmarks listen on fixed ports, which workers of pytest-xdist would compete for."""
    with open(Path(tempfile.gettempdir(), f"kevlar-benchmarks-{os.getuid()}.lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def missing_requirement(program: str) -> str | None:
    with_routers = "compare.py", "extra/fleet.py", "frontend_cost.py", "placement/real_smg.py", "two_routers.py"
    if program in with_routers and not ROUTER_PYTHON.exists():
        return f"no sglang-router in {ROUTER_PYTHON.parents[1]}: install it there, or set KEVLAR_ROUTERS"
    if program in ("compare.py", "experiment/run.py") and importlib.util.find_spec("matplotlib") is None:
        return "no matplotlib: pip install matplotlib"
    if program == "extra/roles.py":
        try:
            transport.require("mooncake")
        except transport.TransportError as error:
            return str(error)
    return None


def start_server(command: Sequence[str], **options: Any) -> Any:
    """Fork launchers from the process that has SGLang imported. That SGLang is patched, so `--stock` starts cold."""
    is_ours = command[1] == "-m" and command[2].startswith("sglang_kevlar.") and "--stock" not in command
    return (warm.popen if is_ours else subprocess.Popen)(command, **options)


def run_as_main(program: Path, arguments: Sequence[str], output: Path) -> None:
    """Runs in a fork of pytest, which inherits the connection to `warm`'s process: all benchmarks share one import."""
    with (output / "stdout").open("w") as stdout, (output / "stderr").open("w") as stderr:
        os.dup2(stdout.fileno(), 1)
        os.dup2(stderr.fileno(), 2)
    sys.stdout, sys.stderr = os.fdopen(1, "w", buffering=1), os.fdopen(2, "w", buffering=1)
    os.environ["KEVLAR_BENCHMARK_RESULTS"] = str(output / "results")
    asyncio.set_event_loop_policy(None)  # importing SGLang has installed uvloop, which a benchmark does not run on
    sys.path[:0] = [str(program.parent), str(BENCHMARKS)]
    importlib.import_module("servers").start_process = start_server
    sys.argv = [str(program), *arguments]
    # Not `runpy`: objects from processes that the program spawns are unpickled in `__mp_main__`, which is pytest's.
    main = sys.modules["__main__"] = sys.modules["__mp_main__"] = types.ModuleType("__main__")
    main.__file__ = str(program)
    exec(compile(program.read_text(), program, "exec"), vars(main))


def check_quick_run(program: str, arguments: Sequence[str], output: Path) -> None:
    if reason := missing_requirement(program):
        pytest.skip(reason)
    if '"--port"' in (BENCHMARKS / program).read_text():
        arguments = [*arguments, "--port", str(FIRST_PORT)]
    # Start `warm`'s process here, so that it outlives the fork.
    with (output / "warm-up").open("w") as log:
        assert warm.popen([sys.executable, "-m", "sglang_kevlar.version"], stdout=log, env=os.environ).wait() == 0
    run = multiprocessing.get_context("fork").Process(
        target=run_as_main, args=(BENCHMARKS / program, ["--quick", *arguments], output)
    )
    run.start()
    try:
        run.join(RUN_TIMEOUT_S)
    finally:
        run.terminate()  # on SIGTERM a benchmark stops its servers
        run.join(120)
        run.kill()
        printed = (output / "stdout").read_text()
        print(printed, (output / "stderr").read_text(), sep="\n")

    assert run.exitcode == 0
    assert re.search(RESULT_PATTERNS.get(program, TABLE_ROW_PATTERN), printed)


@pytest.mark.parametrize("program", PROGRAMS)
def test_a_quick_run_prints_results(program: str, tmp_path: Path) -> None:
    check_quick_run(program, [], tmp_path)


def test_a_quick_run_with_stand_in_engines_prints_results(tmp_path: Path) -> None:
    """This mode shares no measuring code with the default one."""
    check_quick_run("frontend_cost.py", ["--stand-ins", "--router", str(ROUTER_PYTHON)], tmp_path)
