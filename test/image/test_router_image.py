"""The router image, run for real in front of scripted workers. docker/README.md has the settings of its build."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from kevlar_testing.fakes.relay_world import count_to, counting, worker
from kevlar_testing.fakes.router_process import client, router_process, token_ids
from kevlar_testing.image import image_container
from kevlar_testing.image.image_container import ROUTER, Container
from kevlar_testing.ports import free_port
from sglang_kevlar import __version__
from sglang_kevlar.runtime import launch_secret

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]  # the first test waits for the build


@pytest.fixture(scope="module", autouse=True)
def image() -> None:
    if reason := image_container.provide(ROUTER):
        pytest.skip(reason)


@pytest.fixture
def container(tmp_path: Path, user: str | None) -> Iterator[Container]:
    """All folders of the container are made unwritable, because buildah has no option for a read-only root."""
    container = Container(tmp_path, user, ROUTER)
    try:
        for path in Path(image_container.buildah("mount", container.name)).rglob("*"):
            if path.is_dir() and not path.is_symlink():
                path.chmod(path.stat().st_mode & ~0o222)
        yield container
    finally:
        container.remove()


@pytest.mark.parametrize(
    ("user", "start", "environment"),
    [
        (None, "sglang-kevlar router", {}),
        ("4711:4711", "python3 -m sglang_router.launch_router", {"SGLANG_KEVLAR_REPLACE": "1"}),
    ],
    ids=["user of the image", "another user, and the command of sglang-router"],
)
def test_the_image_resumes_a_stream_and_stops_without_writing_a_file(
    container: Container, start: str, environment: dict[str, str], tmp_path: Path
) -> None:
    _, *health_check = image_container.configuration(ROUTER)["Healthcheck"]["Test"]

    async def health(url: str) -> int:
        done = await asyncio.to_thread(container.run, *health_check, SGLANG_KEVLAR_HEALTH_URL=f"{url}/health")
        return done.returncode

    async def main() -> None:
        async with worker(counting(stop_after=3)) as crashing, worker(counting()) as other:
            words = [*start.split(), "--port", "0", "--enable-metrics", "--worker-urls", crashing.url]
            command = container.command(words, **environment)
            async with router_process(command, tmp_path, image_container.ENVIRONMENT) as router:
                async with client(router.url) as http:
                    async with http.stream("POST", "/generate", json=count_to(9)) as response:
                        as_operator = launch_secret.headers_for(router.url)
                        await http.post("/workers", json={"url": other.url}, headers=as_operator)
                        assert token_ids((await response.aread()).decode()) == [*range(1, 10)]
                    assert crashing.asked and "sglang_kevlar_redirects_total" in (await http.get("/metrics")).text
                (pid,) = (pid for pid in container.pids() if os.stat(f"/proc/{pid}").st_uid != 0)
                assert (await health(router.url), await health(f"http://127.0.0.1:{free_port()}")) == (0, 1)
                os.kill(pid, signal.SIGTERM)
                assert await router.exit_status() == 0 and "Traceback" not in router.log

    assert "Permission denied" in container.run("touch", "/tmp/file").stderr
    asyncio.run(main())


@pytest.mark.parametrize("user", [None])
def test_the_image_has_the_expected_contents(container: Container) -> None:
    assert container.run("sglang-kevlar", "--version").stdout == f"sglang-kevlar {__version__} (sglang not installed)\n"
    assert image_container.configuration(ROUTER)["Labels"]["org.opencontainers.image.version"] == __version__
    # The manifest runs `python` and `sleep`, and --log-dir runs `tee`.
    found = container.run("sh", "-ec", "command -v python; command -v sleep; command -v tee; id -u")
    assert found.stdout.split() == ["/opt/venv/bin/python", "/usr/bin/sleep", "/usr/bin/tee", "1000"]
