"""The CPU image, run for real: it serves, survives a kill inside its container, and drains.

The tests build the image from the working tree. docker/README.md has the settings of that build.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

import sglang_kevlar
from kevlar_testing.e2e.cases import native
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.image import image_container
from kevlar_testing.image.image_container import Container
from kevlar_testing.ports import free_port
from kevlar_testing.processes import command_line

DOCKERFILE = Path(__file__).parents[2] / "docker/Dockerfile.cpu"
#: The SGLang version in the image.
PINNED = re.findall(r"^ARG UPSTREAM=(\S+)$", DOCKERFILE.read_text(), re.MULTILINE)[0]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2700)]  # the first test waits for the build
SERVE, LAUNCH_SERVER = ["sglang", "serve"], ["python3", "-m", "sglang.launch_server", "--model-path"]
CASE = native("greedy", sampling={"max_new_tokens": 400})


@pytest.fixture(scope="module", autouse=True)
def image() -> None:
    if reason := image_container.provide():
        pytest.skip(reason)


class Served:
    """A server in a container, started with a command that users pass to SGLang's image."""

    def __init__(self, container: Container, log: Path, start: list[str], *flags: str, **environment: str) -> None:
        self.container, self.log, port = container, log, free_port()
        self.url = f"http://127.0.0.1:{port}"
        command = [*start, "/models/llama-f32", "--dtype", "float32", "--random-seed", "7", "--port", str(port), *flags]
        self.process = container.start(log, *command, OMP_NUM_THREADS="1", **environment)

    def wait(self, path: str, condition: Any, timeout: float = 300) -> httpx.Response:
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline and self.process.poll() is None:
            with contextlib.suppress(httpx.HTTPError, ValueError):
                if condition(answer := httpx.get(self.url + path, timeout=30)):
                    return answer
            time.sleep(0.2)
        raise AssertionError(f"{path} did not become as wanted:\n{self.log.read_text(errors='replace')[-5000:]}")

    def groups(self) -> list[dict[str, Any]]:
        return httpx.get(self.url + "/kevlar/status", timeout=10).json()["groups"]

    def launcher(self) -> int:
        """Return the pid that a container runtime would signal."""
        for pid in self.container.pids():
            if command_line(pid).split()[1:3] in (["-m", "sglang_kevlar.launch_server"], ["-m", "sglang_kevlar"]):
                return pid
        raise AssertionError("no launcher")


@pytest.fixture(scope="module")
def readable(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The models, readable by the server's user. Weight files are created readable by their owner only."""
    directory = tmp_path_factory.mktemp("models")
    shutil.copytree(models / "llama-f32", directory / "llama-f32")
    for path in directory.rglob("*"):
        path.chmod(0o755 if path.is_dir() else 0o644)
    directory.chmod(0o755)
    return directory


@pytest.fixture
def container(readable: Path, user: str | None) -> Iterator[Container]:
    container = Container(readable, user)
    try:
        yield container
    finally:
        container.remove()


@pytest.mark.parametrize(
    ("user", "start"), [(None, SERVE), ("4711:4711", LAUNCH_SERVER)], ids=["user of the image", "another user"]
)
def test_the_image_serves_survives_a_kill_and_drains(container: Container, start: list[str], tmp_path: Path) -> None:
    server = Served(container, tmp_path / "log", start, "--worker-groups", "2", SGLANG_KEVLAR_REPLACE="1")

    def whole(answer: httpx.Response) -> bool:
        return [group["state"] for group in answer.json()["groups"]] == ["ready"] * 2

    server.wait("/kevlar/status", whole)
    server.wait("/ready", lambda answer: answer.status_code == 200)
    assert {os.stat(f"/proc/{pid}").st_uid for pid in server.groups()[0]["pids"]["ranks"]} <= {1000, 4711}

    kind, *check = image_container.configuration()["Healthcheck"]["Test"]
    assert kind == "CMD"
    health = container.run(*check, SGLANG_KEVLAR_HEALTH_URL=server.url + "/health")
    assert health.returncode == 0, health.stderr
    elsewhere = f"http://127.0.0.1:{free_port()}/health"
    assert container.run(*check, SGLANG_KEVLAR_HEALTH_URL=elsewhere).returncode == 1

    expected = CASE.run(server.url)
    streams = Streams(server, [CASE])
    streams.wait()
    busiest = max(server.groups(), key=lambda group: group["running"])
    killed = container.run("sh", "-c", f"kill -KILL {busiest['pids']['ranks'][0]}")
    assert killed.returncode == 0, killed.stderr
    (moved,) = streams.answers()
    assert expected.difference(moved) is None and moved.redirects == 1
    server.wait("/kevlar/status", whole)

    streams = Streams(server, [CASE])
    streams.wait()
    os.kill(server.launcher(), signal.SIGTERM)
    (last,) = streams.answers()
    assert expected.difference(last) is None, "it drains"
    assert server.process.wait(120) == 0
    deadline = time.monotonic() + 10
    while (left := container.pids()) and time.monotonic() < deadline:
        time.sleep(0.1)
    assert not left


@pytest.fixture
def plain(readable: Path) -> Iterator[Container]:
    container = Container(readable, None)
    try:
        yield container
    finally:
        container.remove()


def test_sglangs_command_starts_sglangs_own_server(plain: Container, tmp_path: Path) -> None:
    server = Served(plain, tmp_path / "log", LAUNCH_SERVER)
    server.wait("/health_generate", lambda answer: answer.status_code == 200)
    assert httpx.get(server.url + "/kevlar/status", timeout=10).status_code == 404


def test_the_image_has_the_expected_contents(plain: Container) -> None:
    labels = image_container.configuration()["Labels"]
    version = plain.run("python3", "-m", "sglang_kevlar.launch_server", "--version").stdout
    assert version == f"sglang-kevlar {sglang_kevlar.__version__} (sglang {PINNED})\n"
    assert plain.run("sglang", "serve", "--version", SGLANG_KEVLAR_REPLACE="1").stdout == version
    assert plain.run("sglang", "serve", "M", SGLANG_KEVLAR_REPLACE="yes").returncode == 78
    assert labels["org.opencontainers.image.version"] == sglang_kevlar.__version__
    assert labels["sglang.version"] == PINNED
    assert plain.run("sh", "-c", "echo $(id -u):$(id -g) $HOME $(command -v python)").stdout == (
        "1000:0 /home/kevlar /opt/venv/bin/python\n"
    )
    packages = plain.run("python3", "-c", "import sysconfig; print(sysconfig.get_path('purelib'))").stdout.strip()
    applied = plain.run("python3", "-m", "sglang_kevlar.upstream.patches", "apply", packages)
    assert applied.stdout == "nothing to change\n", applied


def test_the_build_fails_on_an_incompatible_sglang(plain: Container) -> None:
    """Run the image's build step again, over an SGLang file that differs from the one that its patch was made for."""
    files = subprocess.check_output(
        ["buildah", "mount", plain.name], text=True, env=image_container.ENVIRONMENT
    ).strip()
    (patched,) = Path(files).glob("opt/venv/lib/python3.*/site-packages/sglang/srt/entrypoints/ollama/serving.py")
    patched.write_text("# another version\n" + patched.read_text())
    steps = [
        "buildah",
        "run",
        "--user",
        "0",
        plain.name,
        "--",
        "/opt/sglang-kevlar/docker/install.sh",
        "/opt/sglang-kevlar",
    ]
    done = subprocess.run(steps, capture_output=True, text=True, timeout=300, env=image_container.ENVIRONMENT)
    assert done.returncode != 0 and "0001-ollama-last-text" in done.stdout + done.stderr
