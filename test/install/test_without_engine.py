"""The wheel with its declared dependencies but without SGLang: which commands work, and the errors of the others."""

from __future__ import annotations

import zipfile
from pathlib import Path

import pytest

from kevlar_testing.install.environments import Environment, install_wheel, link_declared_dependencies
from sglang_kevlar import __version__

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).with_name("programs")
INSTALL = "-m sglang_kevlar install-engine"


@pytest.fixture(scope="module")
def bare(tmp_path_factory: pytest.TempPathFactory, wheel: Path) -> Environment:
    environment = Environment(tmp_path_factory.mktemp("bare") / "venv", "--without-pip")
    install_wheel(environment, wheel)
    link_declared_dependencies(environment)
    assert environment.run("python", "-c", "import torch").returncode != 0
    return environment


@pytest.mark.parametrize(
    "command",
    [
        "sglang-kevlar serve some/model --worker-groups 2",
        "sglang-kevlar serve --help",
        "sglang-kevlar worker-group --join 127.0.0.1:31000",
        "python -m sglang_kevlar.launch_server --model-path some/model",
        "python -m sglang_kevlar.launch_server --help",
        "python -m sglang_kevlar.launch_server --stock --model-path some/model",
        "python -m sglang_kevlar.launch_router --router-mode token --worker-u http://127.0.0.1:1",
        "python -m sglang_kevlar.launch_worker_group --join 127.0.0.1:31000",
    ],
)
def test_commands_that_need_sglang_print_one_line_on_how_to_install_it(bare: Environment, command: str) -> None:
    done = bare.run(*command.split())
    assert done.returncode == 78 and done.stdout == ""
    (line,) = done.stderr.splitlines()
    assert "SGLang is not installed" in line and line.endswith(INSTALL)


@pytest.mark.parametrize("program", ["call_launch_server.py", "import_engine.py"])
def test_the_python_api_raises_import_error_with_the_install_command(bare: Environment, program: str) -> None:
    last = bare.run("python", str(PROGRAMS / program)).stderr.splitlines()[-1]
    assert last.startswith("ImportError: SGLang is not installed") and last.endswith(INSTALL)


@pytest.mark.parametrize(
    ("command", "shown"),
    [
        ("sglang-kevlar --version", "(sglang not installed)"),
        ("sglang-kevlar --help", "install-engine"),
        ("sglang-kevlar install-engine --help", "--device"),
        ("sglang-kevlar worker-group --help", "--join"),
        ("sglang-kevlar worker-group --help-all", "--hang-timeout"),
        ("sglang-kevlar ctl --help", "drain"),
        ("sglang-kevlar ctl sizing --help", "--model-path"),
        ("sglang-kevlar chaos --list", "mixed"),
        ("python -m sglang_kevlar --version", "(sglang not installed)"),
        ("python -m sglang_kevlar.ctl --help", "drain"),
        ("python -m sglang_kevlar.launch_router --check --worker-urls http://a --policy random", "obeyed"),
        ("python -m sglang_kevlar.chaos --help", "SCENARIO"),
        ("sglang-kevlar router --help", "--worker-urls"),
        ("sglang-kevlar router --help-all", "--relay-memory"),
        ("sglang-kevlar router --version", "(sglang not installed)"),
        ("sglang-kevlar router --check --worker-u http://a --model m", "no effect in relay mode: --model"),
    ],
)
def test_other_commands_work_without_sglang(bare: Environment, command: str, shown: str) -> None:
    done = bare.run(*command.split())
    assert done.returncode == 0, done.stderr
    assert shown in done.stdout


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--worker-urls http://a --polcy random", "unknown flag --polcy; did you mean --policy?"),
        ("--worker-urls http://a --tp-size 2", "unknown flag --tp-size. A router in relay mode"),
        ("--health-ch 3", "ambiguous option"),
    ],
)
def test_the_router_names_a_wrong_flag_without_sglang(bare: Environment, flags: str, message: str) -> None:
    done = bare.run("sglang-kevlar", "router", *flags.split())
    (line,) = done.stderr.splitlines()
    assert done.returncode == 2 and message in line


def test_the_wheel_has_the_version_of_the_source_and_type_markers(wheel: Path) -> None:
    assert wheel.name.startswith(f"sglang_kevlar-{__version__}-")
    with zipfile.ZipFile(wheel) as archive:
        assert {"sglang_kevlar/py.typed", "sglang_cpu/py.typed"} <= set(archive.namelist())


def test_the_wheel_names_its_license_and_has_the_text(wheel: Path) -> None:
    metadata = zipfile.Path(wheel, f"sglang_kevlar-{__version__}.dist-info/")
    assert "License-Expression: Apache-2.0\n" in (metadata / "METADATA").read_text()
    assert (metadata / "licenses/LICENSE").exists()


def test_a_missing_pip_is_reported(bare: Environment) -> None:
    done = bare.run("sglang-kevlar", "install-engine", "--device", "cpu")
    assert done.returncode == 1 and "has no pip" in done.stderr and "ensurepip" in done.stderr
