"""Which Python `scripts/setup` makes the environment with. The Pythons are mocks, so nothing is installed."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from kevlar_testing.paths import REPOSITORY

MOCK_PYTHON = REPOSITORY / "test/unit/programs/fake_python.sh"
#: what scripts/setup and the mock run, so that PATH needs no folder of this machine
COMMANDS = ("bash", "cat", "cut", "dirname", "find", "flock", "ln", "mkdir", "realpath", "rm", "sed", "sha256sum")


def run_setup(folder: Path, pythons: list[str], **variables: str) -> subprocess.CompletedProcess[str]:
    for command in COMMANDS:
        (folder / command).symlink_to(str(shutil.which(command)))
    for python in pythons:
        (folder / python).symlink_to(MOCK_PYTHON)
    variables |= {"PATH": str(folder), "KEVLAR_VENV": f"{folder}/venv", "KEVLAR_DEVICE": "cpu"}
    variables |= {"CALLS": f"{folder}/calls", "REAL_PYTHON": sys.executable}
    return subprocess.run([REPOSITORY / "scripts/setup"], env=variables, capture_output=True, text=True, timeout=60)


def calls(folder: Path, pattern: str) -> list[str]:
    return re.findall(pattern, (folder / "calls").read_text().replace(f"{folder}/", ""))


@pytest.mark.parametrize(
    ("pythons", "chosen"),
    [
        (["python3.11", "python3.12", "python3.13", "python3.15"], "python3.13"),
        (["python3.11", "python3.12", "python3.14"], "python3.12"),
        (["python3.11", "python3.15"], "python3.11"),
    ],
    ids=["3.13", "3.12", "3.11"],
)
def test_setup_takes_the_newest_python_that_runs_sglang(tmp_path: Path, pythons: list[str], chosen: str) -> None:
    done = run_setup(tmp_path, pythons)
    assert done.returncode == 0, done.stderr
    assert calls(tmp_path, r"(\S+) -m venv") == [chosen]
    assert not calls(tmp_path, "install_python")


def test_setup_passes_over_a_python_without_the_venv_module(tmp_path: Path) -> None:
    done = run_setup(tmp_path, ["python3.11", "python3.13"], WITHOUT_VENV="python3.13")
    assert done.returncode == 0, done.stderr
    assert calls(tmp_path, r"(\S+) -m venv") == ["python3.11"]


def test_with_only_a_newer_python_setup_installs_one_inside_the_environment(tmp_path: Path) -> None:
    done = run_setup(tmp_path, ["python3.15"])
    assert done.returncode == 0, done.stderr
    assert calls(tmp_path, r"install_python\.py (.*)") == ["3.13 venv/conda-python"]
    assert calls(tmp_path, r"(\S+) -m venv") == ["venv/conda-python/bin/python3"]


@pytest.mark.parametrize(
    ("pythons", "variables", "error"),
    [
        (["python3.10"], {}, "no Python 3.11 or later with the venv module found"),
        (["python3.13", "python3.15"], {"KEVLAR_PYTHON": "python3.15"}, "KEVLAR_PYTHON python3.15 is not a Python"),
        (["python3.15"], {"DOWNLOAD_FAILS": "1"}, "no Python for SGLang"),
    ],
    ids=["too old", "named, and too new", "the download fails"],
)
def test_without_a_usable_python_setup_says_why(
    tmp_path: Path, pythons: list[str], variables: dict[str, str], error: str
) -> None:
    done = run_setup(tmp_path, pythons, **variables)
    assert done.returncode == 1 and f"error: {error}" in done.stderr, done.stderr
    assert not (tmp_path / "venv/bin").exists()
