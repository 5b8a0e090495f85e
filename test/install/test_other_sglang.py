"""A real server on the other supported SGLang release survives group crashes under load."""

from __future__ import annotations

from pathlib import Path

import pytest

from install.environments import REPOSITORY, Environment, install_alone, install_wheel, lend_everything
from sglang_kevlar.install_engine import pins
from sglang_kevlar.upstream.releases import tested_version

PROGRAMS = Path(__file__).with_name("programs")
INSTALLED = tested_version()
VERSION = PROGRAMS / "print_tested_version.py"
TEST = "test/e2e/test_failover.py::test_failover_is_exact_in_every_phase_of_a_request[0.3]"


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("version", [version for version in pins.versions() if version != INSTALLED])
def test_responses_survive_kills(version: str, wheel: Path, models: Path, tmp_path: Path) -> None:
    environment = Environment(tmp_path / "venv", "--without-pip")
    there, other = pins.cpu_pins(INSTALLED), pins.cpu_pins(version)
    install_wheel(environment, wheel)
    # These few differ; the rest is that of the tests' own environment.
    install_alone(environment, *{*other.with_dependencies, *other.alone} - {*there.with_dependencies, *there.alone})
    lend_everything(environment)
    assert environment.run("python", str(VERSION)).stdout == f"{version}\n"
    done = environment.run("python", "-m", "pytest", "-p", "no:cacheprovider", str(REPOSITORY / TEST), timeout=900)
    assert done.returncode == 0 and " 1 passed" in done.stdout, done.stdout[-5000:]
