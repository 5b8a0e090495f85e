"""A real server on the other supported SGLang release survives group crashes under load, and so does the router."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from packaging.version import Version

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
from sglang_kevlar.install_engine import pins
from sglang_kevlar.upstream.releases import tested_version

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).with_name("programs")
INSTALLED = tested_version()
*OLDER_OTHERS, NEWEST_OTHER = sorted(set(pins.versions()) - {INSTALLED}, key=Version)
VERSION = PROGRAMS / "print_tested_version.py"
TEST = "test/e2e/test_failover.py::test_failover_is_exact_in_every_phase_of_a_request[in decode]"
RELEASES = [
    pytest.param(NEWEST_OTHER, marks=pytest.mark.feature_kill("releases")),
    *(pytest.param(each, marks=pytest.mark.slow) for each in OLDER_OTHERS),
]


@pytest.fixture(scope="module", params=RELEASES)
def environment(request: pytest.FixtureRequest, wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Environment:
    version = request.param
    environment = Environment(tmp_path_factory.mktemp("other") / "venv", "--without-pip")
    there, other = pins.cpu_pins(INSTALLED), pins.cpu_pins(version)
    install_wheel(environment, wheel)
    # Install only the packages whose pins differ. The rest come from the test environment.
    install_alone(environment, *{*other.with_dependencies, *other.alone} - {*there.with_dependencies, *there.alone})
    share_all_packages(environment)
    assert environment.run("python", str(VERSION)).stdout == f"{version}\n"
    return environment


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
    python = environment.bin / "python"
    command = [sys.executable, REPOSITORY / "tools/try_release.py", "--python", python, "--router-mode", "relay"]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert done.returncode == 0 and re.search(r"^0 of \d+ responses", done.stdout, re.MULTILINE), done.stdout[-5000:]
