"""A real server on the other supported SGLang release survives group crashes under load, and so does the router.

SGLang 0.5 serves only behind the router.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest

from kevlar_testing import warm
from kevlar_testing.e2e.cases import answered, check, native
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import through_a_kill
from kevlar_testing.install.environments import (
    Environment,
    install_alone,
    install_wheel,
    share_all_packages,
)
from kevlar_testing.paths import REPOSITORY
from sglang_kevlar.config.plan import EXIT_CONFIG
from sglang_kevlar.install_engine import pins
from sglang_kevlar.upstream.releases import DEFAULT, tested_version
from try_release import OLD_WORKER_PINS

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).with_name("programs")
INSTALLED = tested_version()
(OTHER,) = set(pins.versions()) - {INSTALLED}
VERSION = PROGRAMS / "print_tested_version.py"
TEST = "test/e2e/test_failover.py::test_failover_is_exact_in_every_phase_of_a_request[in decode]"


def environment_with(packages: Iterable[str], wheel: Path, folder: Path) -> Environment:
    """Installs only our wheel and ``packages``. The rest come from the test environment."""
    environment = Environment(folder / "venv", "--without-pip")
    install_wheel(environment, wheel)
    install_alone(environment, *packages)
    share_all_packages(environment)
    return environment


@pytest.fixture(scope="module")
def environment(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Environment:
    there, other = pins.cpu_pins(INSTALLED), pins.cpu_pins(OTHER)
    differing = {*other.with_dependencies, *other.alone} - {*there.with_dependencies, *there.alone}
    environment = environment_with(differing, wheel, tmp_path_factory.mktemp("other"))
    assert environment.run("python", str(VERSION)).stdout == f"{OTHER}\n"
    return environment


@pytest.mark.feature_kill("releases")
def test_streams_resume_exactly_after_a_kill(environment: Environment, models: Path, tmp_path: Path) -> None:
    origin = warm.origin_of([str(environment.bin / "python"), str(warm.ORIGIN_PROGRAM)], {})
    cases = [native("stream", prompt=f"class Node{number}:", sampling={"max_new_tokens": 120}) for number in range(4)]
    with Server(models / "llama-f32", tmp_path / "log", origin=origin) as server:
        assert server.get("/server_info").json()["version"] != INSTALLED
        check(answered(server.url, cases), through_a_kill(server, cases))


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.usefixtures("models")
def test_responses_survive_kills(environment: Environment) -> None:
    done = environment.run("python", "-m", "pytest", "-p", "no:cacheprovider", str(REPOSITORY / TEST), timeout=900)
    assert done.returncode == 0 and " 1 passed" in done.stdout, done.stdout[-5000:]


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_relay_mode_survives_a_kill_and_changes_no_response(environment: Environment) -> None:
    check_relay_mode(environment)


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("version", OLD_WORKER_PINS)
def test_sglang_0_5_serves_only_behind_the_router(version: str, wheel: Path, tmp_path: Path) -> None:
    environment = environment_with([f"sglang=={version}", *OLD_WORKER_PINS[version]], wheel, tmp_path)
    refused = environment.run("python", "-m", "sglang_kevlar.launch_server", "--model-path", "m")
    (line,) = refused.stderr.splitlines()
    assert refused.returncode == EXIT_CONFIG and line.endswith(f"install-engine --sglang {DEFAULT}")
    check_relay_mode(environment)


def check_relay_mode(environment: Environment) -> None:
    python = environment.bin / "python"
    command = [sys.executable, REPOSITORY / "tools/try_release.py", "--python", python, "--router-mode", "relay"]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert done.returncode == 0 and re.search(r"^0 of \d+ responses", done.stdout, re.MULTILINE), done.stdout[-5000:]
