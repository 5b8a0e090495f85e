"""A real server behind the load balancers of docker/balancers, while it has no group and when its frontend crashes."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.server import Server
from kevlar_testing.net.balancer import Balancer, unavailable

pytestmark = [pytest.mark.gate, pytest.mark.skipif(bool(reason := unavailable()), reason=str(reason))]


@pytest.fixture(scope="module")
def server(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    flags = ("--next-epoch", "off", "--reform", "off")
    with Server(models / "llama-f32", tmp_path_factory.mktemp("server") / "log", *flags, groups=1) as server:
        yield server


def generate(tokens: int, **fields: object) -> dict[str, object]:
    return {"text": "x", "sampling_params": {"max_new_tokens": tokens, "ignore_eos": True}, **fields}


def test_a_request_waits_for_the_only_group(server: Server) -> None:
    with Balancer({"a": ("127.0.0.1", server.port)}) as balancer, ThreadPoolExecutor() as clients:
        balancer.wait({"a": "UP"})
        with server.without_restarts():
            server.kill(0)
            balancer.wait({"a": "DOWN"})
            assert [server.get(path).status_code for path in ("/ready", "/ready/frontend")] == [503, 200]
            waiting = clients.submit(httpx.post, f"{balancer.url}/generate", json=generate(8), timeout=120)
            server.wait(lambda status: status["held"] == 1, "the held request", 30)
        assert waiting.result().status_code == 200
        balancer.wait({"a": "UP"})


@pytest.mark.parametrize(
    "kind",
    [
        "haproxy",
        pytest.param(
            "nginx",
            marks=[
                pytest.mark.skipif(bool(unavailable("nginx")), reason="no nginx"),
            ],
        ),
    ],
)
def test_the_stream_of_a_killed_frontend_does_not_look_complete(server: Server, kind: str) -> None:
    server.wait_ready()
    with Balancer({"a": ("127.0.0.1", server.port)}, kind=kind) as balancer:
        body = generate(1500, stream=True)
        with httpx.stream("POST", f"{balancer.url}/generate", json=body, timeout=60) as stream:
            lines = stream.iter_lines()
            assert next(lines).startswith("data: ")
            os.kill(server.frontend_pid(), signal.SIGKILL)
            with pytest.raises(httpx.RemoteProtocolError):
                list(lines)
