"""Documented commands under `scripts/` whose programs live in `tools/` run under both paths."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def run(alias: str, *arguments: str, cwd: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(ROOT / "scripts" / alias), *arguments]
    environment = os.environ | {"PYTHONPATH": str(ROOT / "python")} | variables
    return subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, timeout=120)


@pytest.mark.parametrize(
    ("alias", "expected"),
    [
        ("cluster", "try"),
        ("differential.py", "--router"),
        ("make_models.py", "qwen3-next"),  # a model kind that is discovered in a file beside the program
        ("pack_for_gpu.py", "--piece"),
        ("record_session.py", "--output"),
        ("try_release.py", "usage"),
        ("upstream_tests.py", "--markdown"),
    ],
)
def test_alias_prints_the_help_of_its_program(alias: str, expected: str, tmp_path: Path) -> None:
    done = run(alias, "--help", cwd=tmp_path)
    assert done.returncode == 0 and expected in done.stdout, done.stderr


def test_cast_to_svg_alias_prints_its_usage_without_arguments(tmp_path: Path) -> None:
    done = run("cast_to_svg.py", cwd=tmp_path)
    assert done.returncode == 1 and done.stderr.startswith("usage: cast_to_svg.py"), done.stderr


def test_make_smollm2_alias_reports_an_error_when_offline_with_an_empty_cache(tmp_path: Path) -> None:
    done = run("make_smollm2.py", cwd=tmp_path, HF_HUB_OFFLINE="1", HF_HUB_CACHE=str(tmp_path))
    assert done.returncode == 1 and done.stderr.splitlines()[-1].startswith("error: "), done.stderr
