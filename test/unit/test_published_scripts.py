"""Programs that the README or a user guide has ever named keep running from that path."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.gate

ROOT = Path(__file__).parents[2]
#: The published path of a program -> a word that identifies the program in its help.
PUBLISHED = {
    "benchmark/failover.py": "--faults",
    "benchmark/recovery.py": "--rounds",
    "benchmark/shadow_cost.py": "--pairs",
    "benchmark/shadow_link.py": "--delays",
    "benchmark/shadow_rounding.py": "bf16",
    "benchmark/stall.py": "--contexts",
    "scripts/pack_for_gpu.py": "--piece",
    "scripts/record_session.py": "--output",
    "scripts/upstream_tests.py": "--markdown",
    # Second paths of programs above.
    "benchmark/extra/recovery.py": "--rounds",
    "benchmark/extra/shadow_rounding.py": "bf16",
    "benchmark/shadow_resume.py": "--contexts",
    "tools/pack_for_gpu.py": "--piece",
}


@pytest.mark.parametrize("path", PUBLISHED)
def test_a_published_program_is_a_real_file_that_prints_its_help(path: str, tmp_path: Path) -> None:
    assert not (ROOT / path).is_symlink()
    environment = os.environ | {"PYTHONPATH": str(ROOT / "python")}
    command = [sys.executable, str(ROOT / path), "--help"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0 and PUBLISHED[path] in done.stdout, done.stderr


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="needs a Git checkout to tell sources from generated files")
def test_the_only_symbolic_link_is_patches() -> None:
    tracked = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True).split("\0")
    assert [path for path in tracked if path and (ROOT / path).is_symlink()] == ["patches"]
