"""A request leaves no reference cycle behind, in a frontend or in a router.

Both collect garbage rarely, because a collection stalls all streams. Until then, a cycle would retain the bodies of
thousands of requests and responses.
"""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from kevlar_testing import warm
from kevlar_testing.e2e.server import Server
from kevlar_testing.waiting import eventually

pytestmark = pytest.mark.gate

PROBE = Path(__file__).with_name("programs") / "garbage_probe"
#: requests of each kind; a cycle in a request leaves at least as many objects of one type
REQUESTS = 8
#: Any garbage has many of these, also that of a background task.
CONTAINERS = {"dict", "list", "tuple", "set", "cell", "function", "method"}
TOO_LONG = "too many tokens " * 10_000


def generate(text: Any = "hi", stream: bool = False, **sampling: Any) -> dict[str, Any]:
    parameters = {"max_new_tokens": 8, "ignore_eos": True, **sampling}
    return {"url": "/generate", "json": {"text": text, "stream": stream, "sampling_params": parameters}}


def chat(content: Any = "hi", url: str = "/v1/chat/completions", **fields: Any) -> dict[str, Any]:
    messages = [{"role": "user", "content": content}]
    return {"url": url, "json": {"model": "m", "messages": messages, "max_tokens": 8, **fields}}


#: the arguments of each request, and its status
CASES = {
    "status": ({"method": "GET", "url": "/kevlar/status"}, 200),
    "generate": (generate(), 200),
    "stream": (generate(stream=True), 200),
    "chat": (chat(), 200),
    "chat on the fast path": (chat(stream=True, ignore_eos=True), 200),
    "prompt too long": (generate(TOO_LONG), 400),
    "chat too long": (chat(TOO_LONG), 400),
    "Anthropic message too long": (chat(TOO_LONG, "/v1/messages"), 400),
    "unknown sampling parameter": (generate(unknown=1), 400),
    "invalid field": (chat(3), 400),
    "invalid JSON": ({"url": "/v1/completions", "content": "{", "headers": {"content-type": "application/json"}}, 400),
}


class Probed:
    """A server or a router whose garbage can be counted."""

    def __init__(self, folder: Path, model: Path | None, *flags: str, **options: Any) -> None:
        self._report = folder / "garbage.json"
        paths = os.pathsep.join(filter(None, (str(PROBE), os.environ.get("PYTHONPATH"))))
        #: In relay mode a router is one process, without SGLang. In token mode it has a frontend, as a server does.
        self._is_one_process = "relay" in flags
        env = {"KEVLAR_TEST_GARBAGE": str(self._report)}
        env |= {"PYTHONPATH": paths} if self._is_one_process else {warm.BROKEN: "reporting_garbage"}
        self.server = Server(model, folder / "log", *flags, env=env, cold=self._is_one_process, **options)

    def collect(self) -> dict[str, int]:
        """Collect the garbage, and return its counts by type."""
        self._report.unlink(missing_ok=True)
        os.kill(self.server.process.pid if self._is_one_process else self.server.frontend_pid(), signal.SIGRTMIN)
        eventually(self._report.exists)
        return json.loads(self._report.read_text())


@pytest.fixture(scope="module")
def frontend(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Probed]:
    probed = Probed(tmp_path_factory.mktemp("frontend"), models / "llama-f32", "--next-epoch", "off", groups=1)
    with probed.server:
        yield probed


@pytest.fixture(scope="module", params=["frontend", "relay", "token"])
def probed(
    request: pytest.FixtureRequest, frontend: Probed, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Probed]:
    if request.param == "frontend":
        yield frontend
        return
    folder = tmp_path_factory.mktemp("router")
    router = Probed(folder, None, "--router-mode", request.param, behind=[frontend.server.url])
    with router.server:
        yield router


def assert_no_cycles(probed: Probed, send: Callable[[httpx.Client], None]) -> None:
    with httpx.Client(base_url=probed.server.url, timeout=60) as client:
        send(client)  # the first request of a kind fills caches
        probed.collect()
        for _ in range(REQUESTS + 1):  # the last request may not have been cleaned up yet
            send(client)
        garbage = probed.collect()
    in_cycles = [name for name, count in garbage.items() if count >= REQUESTS and name not in CONTAINERS]
    assert not in_cycles, ", ".join(in_cycles)


@pytest.mark.parametrize("name", CASES)
def test_a_request_leaves_no_cycle(probed: Probed, name: str) -> None:
    arguments, status = CASES[name]

    def send(client: httpx.Client) -> None:
        response = client.request(**{"method": "POST", **arguments})
        assert response.status_code == status, response.text

    assert_no_cycles(probed, send)


def test_a_stream_whose_client_disconnects_leaves_no_cycle(probed: Probed) -> None:
    def send(client: httpx.Client) -> None:
        with client.stream("POST", **chat(stream=True, ignore_eos=True, max_tokens=1000)) as response:
            lines = response.iter_lines()
            assert sum(next(lines).startswith("data: ") for _ in range(10)) == 5

    assert_no_cycles(probed, send)
