"""SGLang's own commands with ``SGLANG_KEVLAR_REPLACE=auto``, through the hook that the images install."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
import psutil
import pytest

from kevlar_testing.paths import REPOSITORY
from kevlar_testing.ports import free_port
from kevlar_testing.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

HOOK = re.search(r"echo '(.*)' >\S*_command\.pth", (REPOSITORY / "docker/install.sh").read_text())[1]
MODULE = [sys.executable, "-m", "sglang.launch_server", "--model-path"]
SERVE = [str(Path(sys.executable).with_name("sglang")), "serve"]
ADMIN_KEY = "the-admin-key"


@contextlib.contextmanager
def serving(folder: Path, command: list[str], **variables: str) -> Iterator[tuple[httpx.Client, psutil.Process]]:
    """The server's log is ``folder / "log"``."""
    (folder / "sitecustomize.py").write_text(HOOK)
    port = free_port()
    search_path = os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))
    variables |= {"PYTHONPATH": search_path, "SGLANG_KEVLAR_REPLACE": "auto", "OMP_NUM_THREADS": "1"}
    command = [*command, "--port", str(port), "--dtype", "float32", "--max-total-tokens", "20000"]
    with (folder / "log").open("wb") as log:
        process = psutil.Popen(
            command, env=os.environ | variables, stdout=log, stderr=subprocess.STDOUT, start_new_session=True
        )
    client = httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=120)

    def is_healthy() -> bool:
        assert process.poll() is None, (folder / "log").read_text()[-5000:]
        with contextlib.suppress(httpx.TransportError):
            return client.get("/health").status_code == 200
        return False

    try:
        eventually(is_healthy, seconds=600)
        yield client, process
    finally:
        client.close()
        with contextlib.suppress(psutil.Error):
            process.terminate()
            process.wait(90)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def test_sglangs_command_gets_one_replica_and_clients_get_no_new_rights(models: Path, tmp_path: Path) -> None:
    with serving(tmp_path, [*MODULE, str(models / "llama-f32")]) as (client, _):
        assert len(client.get("/kevlar/status").json()["groups"]) == 1
        paths = client.get("/openapi.json").json()["paths"]
        ours = [path for path, methods in paths.items() if path.startswith("/kevlar/") and "post" in methods]
        assert len(ours) >= 6
        for path in (*ours, "/pull_weights", "/post_process_weights"):
            assert client.post(path.replace("{", "").replace("}", "")).status_code == 403, path
        assert client.post("/flush_cache").status_code == 200, "as with SGLang"
        assert client.post("/continue_generation", json={}).status_code == 403
    assert "without failover" not in (tmp_path / "log").read_text()


def test_a_command_that_the_preparation_refuses_becomes_sglangs_server(models: Path, tmp_path: Path) -> None:
    command = [*SERVE, str(models / "llama-f32"), "--modelopt-export-path", str(tmp_path / "export")]
    with serving(tmp_path, command, SGLANG_KEVLAR_ADMIN_API_KEY=ADMIN_KEY) as (client, process):
        assert client.get("/kevlar/status").status_code == 404
        assert client.post("/flush_cache").status_code == 401
        assert client.post("/flush_cache", headers={"Authorization": f"Bearer {ADMIN_KEY}"}).status_code == 200
        assert ADMIN_KEY not in str([each.cmdline() for each in (process, *process.children(recursive=True))])
    log = (tmp_path / "log").read_text()
    (line,) = [line for line in log.splitlines() if line.startswith("sglang-kevlar:")]
    assert "without failover: not supported: --modelopt-export-path" in line
    assert ADMIN_KEY not in log
