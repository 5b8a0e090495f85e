"""Servers started as users start them: by the command, from the wheel, and from a Python program."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kevlar_testing import warm
from kevlar_testing.install.environments import Environment, install_wheel, share_all_packages
from kevlar_testing.install.served import answer_of, generate_from_process
from kevlar_testing.paths import REPOSITORY

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).with_name("programs")
FLAGS = ["--dtype", "float32", "--worker-groups", "1", "--port", "PORT"]
PROGRAM = PROGRAMS / "serve_from_python.py"


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory, wheel: Path) -> Environment:
    environment = Environment(tmp_path_factory.mktemp("installed") / "venv", "--without-pip")
    install_wheel(environment, wheel)
    share_all_packages(environment)
    # Add the .pth file that install-engine writes.
    line = environment.run("python", str(PROGRAMS / "print_torchvision_hook.py")).stdout
    (environment.packages / "sglang_kevlar_torchvision.pth").write_text(line)
    place = environment.run("python", str(PROGRAMS / "print_package_path.py")).stdout
    assert place.startswith(str(environment.packages))
    return environment


def test_the_command_serves_the_built_in_model_without_a_network(installed: Environment, tmp_path: Path) -> None:
    installed.variables |= {"HF_HUB_OFFLINE": "1", "HF_HOME": str(tmp_path)}
    assert answer_of(installed, ["sglang-kevlar", "serve", "--demo", *FLAGS], tmp_path / "log")
    first, second, third = (tmp_path / "log").read_text().splitlines()[:3]
    assert "asking" in first and "offline mode is enabled" in second and "Serving the tiny built-in model" in third


@pytest.mark.slow
def test_a_python_program_starts_a_server(models: Path, tmp_path: Path) -> None:
    env = {**os.environ, "OMP_NUM_THREADS": "1"}
    assert generate_from_process(
        lambda port, output: warm.start_python(
            PROGRAM,
            str(models / "llama-f32"),
            port,
            env=env,
            stdout=output.fileno(),
            stderr=output.fileno(),
            imported=warm.Imported.ALL,
        ),
        tmp_path / "log",
        awaited="called back\n",
    )
    written = (tmp_path / "log").read_text()
    assert "called back\n" in written and written.endswith("ended\n")


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("source", ["wheel", "git"])
def test_a_fresh_installation_serves(source: str, wheel: Path, models: Path, tmp_path: Path) -> None:
    """The commands of docs/getting-started/install.md, which download whatever pip has not cached."""
    environment = Environment(tmp_path / "venv")
    wanted = str(wheel) if source == "wheel" else f"git+file://{REPOSITORY}"
    done = environment.run("pip", "install", wanted, timeout=900)
    assert done.returncode == 0, done.stderr
    done = environment.run("sglang-kevlar", "install-engine", "--device", "cpu", timeout=2400)
    assert done.returncode == 0, done.stderr
    assert len(done.stderr.splitlines()) < 60, "a few lines, and one a minute"
    assert answer_of(environment, ["sglang-kevlar", "serve", str(models / "llama-f32"), *FLAGS], tmp_path / "log")
