"""`pip install` of the wheel into an empty environment gives a small router that protects streams."""

from __future__ import annotations

import asyncio
import shutil
import sys
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from kevlar_testing.e2e.sglang_worker import SglangWorker
from kevlar_testing.fakes.relay_world import count_to, counting, worker
from kevlar_testing.fakes.router_process import client, events_of, router_process, token_ids
from kevlar_testing.install.environments import Environment, install_with_dependencies
from kevlar_testing.paths import REPOSITORY
from kevlar_testing.ports import free_port

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).with_name("programs")
#: Without SGLang, the router also runs on Pythons for which SGLang has no build.
PYTHONS = {
    "pinned": f"python{(REPOSITORY / '.python-version').read_text().strip()}",
    "oldest": sys.executable,
    "newest": "python3.15",
}
MAX_ENVIRONMENT_BYTES = 100_000_000
MAX_RESIDENT_BYTES = 100 << 20
TOKENS = 400
REQUEST = {
    "text": "The capital of France is",
    "stream": True,
    "sampling_params": {"temperature": 0, "max_new_tokens": TOKENS, "ignore_eos": True},
}


def constraints(versions: str) -> str:
    if versions == "pinned":
        return (REPOSITORY / "python/sglang_kevlar/install_engine/requirements-cpu.txt").read_text()
    declared = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]["dependencies"]
    return "\n".join(declared).replace(">=", "==") if versions == "oldest" else ""


@pytest.fixture(
    scope="module", params=["pinned", *(pytest.param(each, marks=pytest.mark.slow) for each in ("oldest", "newest"))]
)
def installed(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, wheel: Path) -> Environment:
    """The parameter names the versions of Python and of the dependencies."""
    if (python := shutil.which(PYTHONS[request.param])) is None:
        pytest.skip(f"{PYTHONS[request.param]} is missing")
    folder = tmp_path_factory.mktemp("router-alone")
    environment = Environment(folder / "venv", "--without-pip", python=python)
    (folder / "constraints.txt").write_text(constraints(request.param))
    install_with_dependencies(environment, wheel, folder / "constraints.txt")
    return environment


@pytest.fixture
def workers(models: Path, tmp_path: Path) -> Iterator[list[SglangWorker]]:
    with ExitStack() as stack:
        started = [SglangWorker(models / "llama-f32", free_port(), tmp_path / f"worker-{n}.log") for n in range(2)]
        for server in started:
            stack.callback(server.stop)
        for server in started:
            server.wait_ready()
        yield started


def test_the_environment_is_small_and_has_no_engine(installed: Environment) -> None:
    files = [path for path in installed.bin.parent.rglob("*") if path.is_file() and not path.is_symlink()]
    assert any(path.suffix == ".pyc" for path in files)
    assert sum(path.stat().st_blocks * 512 for path in files) < MAX_ENVIRONMENT_BYTES
    assert not {"sglang", "torch", "transformers", "numpy"} & {path.name for path in installed.packages.iterdir()}


def test_a_stream_survives_a_kill_through_a_small_router(
    installed: Environment, workers: list[SglangWorker], tmp_path: Path
) -> None:
    async def main() -> None:
        command = [installed.bin / "sglang-kevlar", "router", "--port", "0", "--worker-urls"]
        command += [server.url for server in workers]
        async with router_process(command, tmp_path, installed.variables) as router, client(router.url) as http:
            await router.until_serving(2)
            assert "because no supported SGLang release is installed here" in router.log
            baseline = await http.post(f"{workers[0].url}/generate", json=REQUEST | {"stream": False})
            stream = ""
            async with http.stream("POST", "/generate", json=REQUEST) as response:
                async for text in response.aiter_text():
                    if not stream:
                        groups = (await http.get("/kevlar/status")).json()["groups"]
                        workers[max(groups, key=lambda group: group["running"])["id"]].kill()
                    stream += text
            last = events_of(stream)[-1]
            assert stream.endswith("[DONE]\n\n") and router.log.count('"event":"redirect"') == 1
            assert (last["text"], last["output_ids"]) == (baseline.json()["text"], baseline.json()["output_ids"])
            process = psutil.Process(router.process.pid)
            assert not process.children() and process.memory_info().rss < MAX_RESIDENT_BYTES
            status = await asyncio.to_thread(installed.run, "sglang-kevlar", "ctl", "status", "--url", router.url)
            assert all(server.url in status.stdout for server in workers), status.stderr

    asyncio.run(main())


def test_a_training_framework_starts_the_router_and_adds_a_worker(installed: Environment, tmp_path: Path) -> None:
    async def main() -> None:
        command = [installed.bin / "python", PROGRAMS / "call_launch_router.py"]
        async with worker(counting()) as one, router_process(command, tmp_path, installed.variables) as router:
            async with client(router.url) as http:
                assert (await http.get("/health")).status_code == 200
                assert (await http.post("/workers", json={"url": one.url})).status_code == 202
                assert token_ids((await http.post("/generate", json=count_to(3))).text) == [1, 2, 3]
            router.process.terminate()
            assert await router.exit_status() == 0, router.log
        (copy,) = (tmp_path / "logs").iterdir()
        assert "The router serves at" in copy.read_text()

    asyncio.run(main())
