"""No spelling of a path gets past a router's keys to an unmodified SGLang server, with or without nginx in between."""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.server import START_TIMEOUT, Server
from kevlar_testing.e2e.sglang_worker import SglangWorker
from kevlar_testing.net.balancer import unavailable
from kevlar_testing.path_spellings import ADMIN_KEY, CLIENT_KEY, WORKER_KEY, check_keys_hold
from kevlar_testing.ports import free_port
from kevlar_testing.waiting import eventually

pytestmark = pytest.mark.slow

#: Two common ways to strip a prefix. The second sends the decoded path, which the worker decodes again.
NGINX = """
daemon off; master_process off; pid {folder}/pid; error_log stderr; events {{}}
http {{
    access_log off;
    client_body_temp_path {folder}; proxy_temp_path {folder}; fastcgi_temp_path {folder};
    uwsgi_temp_path {folder}; scgi_temp_path {folder};
    server {{
        listen 127.0.0.1:{port};
        location /prefix/ {{ proxy_pass {worker}/; }}
        location ~ ^/capture/(.*)$ {{ proxy_pass {worker}/$1$is_args$args; }}
    }}
}}
"""


@pytest.fixture(scope="module")
def worker(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SglangWorker]:
    keys = ("--api-key", WORKER_KEY, "--admin-api-key", WORKER_KEY)
    server = SglangWorker(models / "llama-f32", free_port(), tmp_path_factory.mktemp("worker") / "log", *keys)
    try:
        server.wait_ready()
        yield server
    finally:
        server.stop()


def is_ready(url: str) -> bool:
    with contextlib.suppress(httpx.TransportError):
        return httpx.get(f"{url}/ready", timeout=60).status_code == 200
    return False


@contextlib.contextmanager
def nginx(worker: SglangWorker, folder: Path) -> Iterator[str]:
    if why := unavailable("nginx"):
        pytest.skip(why)
    port = free_port()
    (folder / "nginx.conf").write_text(NGINX.format(folder=folder, port=port, worker=worker.url))
    with subprocess.Popen(["nginx", "-e", "stderr", "-p", folder, "-c", folder / "nginx.conf"]) as process:
        try:
            eventually(lambda: is_ready(f"http://127.0.0.1:{port}/prefix"), START_TIMEOUT)
            yield f"http://127.0.0.1:{port}"
        finally:
            process.kill()


@pytest.mark.parametrize("location", ["", "/prefix", "/capture"], ids=["direct", "nginx-prefix", "nginx-capture"])
@pytest.mark.parametrize("mode", ["relay", "token"])
def test_no_spelling_of_a_path_gets_past_either_key(worker: SglangWorker, tmp_path: Path, mode: str, location: str):
    flags = ("--router-mode", mode, "--api-key", CLIENT_KEY, "--admin-api-key", ADMIN_KEY)
    with nginx(worker, tmp_path) if location else contextlib.nullcontext(worker.url) as url:
        router = Server(None, tmp_path / "log", *flags, "--worker-api-key", WORKER_KEY, behind=[url + location])
        try:
            eventually(lambda: is_ready(router.url), START_TIMEOUT)
            body = {"model": "m", "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 1}
            for key, status in ((CLIENT_KEY, 200), (WORKER_KEY, 401)):
                reply = httpx.post(f"{router.url}/v1/messages", json=body, headers={"x-api-key": key}, timeout=120)
                assert reply.status_code == status, reply.text
            check_keys_hold(router.url, lambda: worker.log.read_text(errors="replace"), examples=1000)
        finally:
            router.stop()
