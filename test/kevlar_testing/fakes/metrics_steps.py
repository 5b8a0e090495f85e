"""Records metrics in a process of its own, step by step, and scrapes them."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from kevlar_testing.paths import UNIT_PROGRAMS


def run(steps: list[str], directory: Path | None, front: Sequence[str] = ()) -> subprocess.CompletedProcess[str]:
    env = {key: value for key, value in os.environ.items() if key != "PROMETHEUS_MULTIPROC_DIR"}
    if directory is not None:
        env["PROMETHEUS_MULTIPROC_DIR"] = str(directory)
    command = [*front, sys.executable, UNIT_PROGRAMS / "metrics_steps.py", *steps]
    return subprocess.run(command, env=env, capture_output=True, text=True, timeout=60)


def values(steps: list[str], directory: Path) -> dict[str, float]:
    done = run([*steps, "scrape"], directory)
    assert done.returncode == 0, done.stderr
    samples = (line.rsplit(" ", 1) for line in done.stdout.splitlines() if line.startswith("sglang_kevlar"))
    return {name: float(value) for name, value in samples}
