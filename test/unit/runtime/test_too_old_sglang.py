"""With SGLang 0.5 installed, a server and an image's build end with one line, and the router relays."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from kevlar_testing.paths import REPOSITORY
from sglang_kevlar.config.plan import EXIT_CONFIG
from sglang_kevlar.upstream.releases import DEFAULT

KEVLAR = (sys.executable, "-m", "sglang_kevlar")
WORKER = ("--worker-urls", "http://127.0.0.1:1")


def run_on_0_5(folder: Path, *command: str | Path) -> subprocess.CompletedProcess[str]:
    """The SGLang that the command finds cannot be imported."""
    (folder / "sglang.py").write_text("raise SystemExit('SGLang was imported')")
    (folder / "sglang-0.5.23.dist-info").mkdir()
    (folder / "sglang-0.5.23.dist-info/METADATA").write_text("Name: sglang\nVersion: 0.5.23\n")
    search_path = os.pathsep.join([str(folder), str(REPOSITORY / "python")])
    environment = {**os.environ, "PYTHONPATH": search_path, "PATH": f"{Path(sys.executable).parent}:{os.defpath}"}
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize(
    "arguments",
    [("serve", "org/model"), ("worker-group", "--model-path", "m"), ("router", "--router-mode", "token", *WORKER)],
    ids=lambda arguments: arguments[0],
)
def test_a_command_that_needs_sglang_names_the_upgrade(tmp_path: Path, arguments: tuple[str, ...]) -> None:
    done = run_on_0_5(tmp_path, *KEVLAR, *arguments)
    (line,) = done.stderr.splitlines()
    assert done.returncode == EXIT_CONFIG
    assert "SGLang 0.5.23 is too old" in line and line.endswith(f"install-engine --sglang {DEFAULT}")


def test_the_router_relays(tmp_path: Path) -> None:
    done = run_on_0_5(tmp_path, *KEVLAR, "router", "--dry-run", *WORKER)
    assert done.returncode == 0 and "no supported SGLang release is installed" in done.stderr, done.stderr


def test_the_build_of_a_gpu_image_names_the_upgrade(tmp_path: Path) -> None:
    """The script gets only the module that it needs for the refusal, so that it cannot install anything."""
    package = tmp_path / "sources/python/sglang_kevlar/upstream"
    package.mkdir(parents=True)
    (package / "releases.py").symlink_to(REPOSITORY / "python/sglang_kevlar/upstream/releases.py")
    (package.parent / "__init__.py").touch()
    done = run_on_0_5(tmp_path, REPOSITORY / "docker/install.sh", tmp_path / "sources")
    (line,) = done.stderr.splitlines()
    assert done.returncode == 1 and "SGLang 0.5.23 is too old" in line and line.endswith(f"UPSTREAM={DEFAULT}")


def test_the_build_of_a_cpu_image_names_the_upgrade(tmp_path: Path) -> None:
    done = run_on_0_5(tmp_path, *KEVLAR, "install-engine", "--sglang", "0.5.23")
    assert done.returncode == 2 and f"SGLang 0.5.23 is not supported; use {DEFAULT}" in done.stderr.splitlines()[-1]
