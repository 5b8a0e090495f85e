"""``scripts/test --quick`` runs only the requested tests."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.gate

ROOT = Path(__file__).parents[2]


def quick(*words: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "KEVLAR_VENV": sys.prefix}
    command = [ROOT / "scripts" / "test", "--quick", *words]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)


def test_the_quick_tier_collects_without_sglang() -> None:
    done = quick("--collect-only")
    assert done.returncode == 0, done.stdout[-3000:]
    files = {line.partition("::")[0] for line in done.stdout.splitlines() if "::" in line}
    assert files == set((ROOT / "test/quick_tier.txt").read_text().split())


def test_a_word_selects_test_files_by_name() -> None:
    done = quick("transfer_paths", "--collect-only")
    assert done.returncode == 0 and "test_transfer_paths.py" in done.stdout, done.stderr
    files = {line.partition("::")[0] for line in done.stdout.splitlines() if "::" in line}
    assert files == {"test/unit/kv/test_transfer_paths.py"}


def test_a_word_that_matches_no_file_is_an_error() -> None:
    done = quick("no-such-word")
    assert done.returncode == 2 and "no test file has 'no-such-word' in its name" in done.stderr
