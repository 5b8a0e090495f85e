"""`launch_router` in front of unmodified SGLang servers."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.cases import PROMPT, native
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.sglang_worker import SglangWorker
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.ports import free_port
from kevlar_testing.warm import BROKEN

pytestmark = pytest.mark.slow

CHAT = {"model": "m", "messages": [{"role": "user", "content": "Sort a list."}], "temperature": 0, "max_tokens": 40}
TOOLS = [{"type": "function", "function": {"name": "sort", "parameters": {"type": "object"}}}]
REASON = "x-kevlar-relay-reason"


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A chat template that only the servers have: it is gone when the router starts."""
    path = tmp_path_factory.mktemp("template") / "new.jinja"
    path.write_text("{% for message in messages %}<{{ message.role }}> {{ message.content }}\n{% endfor %}")
    return path


@pytest.fixture(scope="module")
def servers(models: Path, template: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[SglangWorker]]:
    """Two servers with a tool call parser. The second also has the chat template."""
    logs = tmp_path_factory.mktemp("plain")
    flags = ("--tool-call-parser", "qwen")
    started = [
        SglangWorker(models / "llama-f32", free_port(), logs / "0", *flags),
        SglangWorker(models / "llama-f32", free_port(), logs / "1", *flags, "--chat-template", str(template)),
    ]
    try:
        for server in started:
            server.wait_ready()
        template.unlink()
        yield started
    finally:
        for server in started:
            server.stop()


def test_requests_that_the_router_cannot_handle_are_relayed_to_a_worker(
    servers: list[SglangWorker], tmp_path: Path
) -> None:
    plain = servers[1]
    two = ("--tokenizer-worker-num", "2")  # a router accepts this flag, and starts one frontend
    with Server(None, tmp_path / "log", *two, behind=[plain.url], env={BROKEN: "knows_no_qwen_tools"}) as router:
        with httpx.Client(timeout=120) as client:
            for body in (CHAT, {**CHAT, "tools": TOOLS}, {**CHAT, "stream": True}):
                mine, theirs = (client.post(f"{url}/v1/chat/completions", json=body) for url in (router.url, plain.url))
                assert mine.status_code == 200 and mine.headers[REASON] == "chat"
                if "stream" not in body:
                    assert mine.json()["choices"] == theirs.json()["choices"]
            text = client.post(f"{router.url}/v1/completions", json={"model": "m", "prompt": PROMPT, "max_tokens": 4})
            assert text.status_code == 200 and REASON not in text.headers
            assert client.get(f"{router.url}/server_info").json()["port"] == int(plain.url.rpartition(":")[2])
        mode, unprotected = router.status()["mode"], router.status()["unprotected"]
        assert "--chat-template" in mode["because"]["chat"] and "qwen" in mode["because"]["tools"]
        assert unprotected == {"because": mode["because"], "requests": 0}
        assert mode["requests"] == {"relay": 3, "token": 1} and "--chat-template" in router.log.read_text()


def test_engines_register_with_a_router_that_has_no_workers(servers: list[SglangWorker], tmp_path: Path) -> None:
    """As slime does: it starts the router, and each engine adds itself when it serves, and removes itself."""
    router = Server(None, tmp_path / "log")
    try:
        while True:  # once it listens, the router holds clients and refuses none
            with contextlib.suppress(httpx.ConnectError):
                assert httpx.get(f"{router.url}/health", timeout=300).status_code == 200
                break
        for server in servers:
            added = httpx.post(f"{router.url}/workers", json={"url": server.url, "worker_type": "regular"}, timeout=300)
            assert added.status_code == 202, added.text
        router.wait(lambda status: "groups" in status, "a frontend")
        router.wait_ready(2)
        workers = httpx.get(f"{router.url}/workers", timeout=60).json()["workers"]
        assert [worker["url"] for worker in workers] == [server.url for server in servers]
        case = native("r", sampling={"max_new_tokens": 200})
        expected, streams = case.run(servers[0].url), Streams(router, [case])
        streams.wait()
        busy = workers[router.serving_group()]
        assert httpx.delete(f"{router.url}/workers/{busy['id']}").status_code == 202
        router.wait(lambda status: len(status["groups"]) == 1, "one server")
        (answer,) = streams.answers()
        assert expected.difference(answer) is None and answer.redirects == 1
        os.kill(router.frontend_pid(), signal.SIGKILL)
        workers = httpx.get(f"{router.url}/workers", timeout=300).json()["workers"]
        assert len(workers) == 1 and workers[0]["id"] != busy["id"]
    finally:
        router.stop()


def test_responses_resume_when_a_worker_crashes(servers: list[SglangWorker], tmp_path: Path) -> None:
    """This test kills the second server."""
    with Server(None, tmp_path / "log", behind=[server.url for server in servers]) as router:
        through_a_kill(router, servers[0], servers[1].kill)
        router.wait(lambda status: status["groups"][1]["state"] == "down", "a dead server")
        assert httpx.get(f"{router.url}/health", timeout=60).status_code == 200


def test_responses_migrate_between_a_group_and_an_external_worker(
    servers: list[SglangWorker], models: Path, tmp_path: Path
) -> None:
    """Covers both directions. This test kills the first server."""
    flags = ("--enable-deterministic-inference", "--tool-call-parser", "qwen")
    with Server(models / "llama-f32", tmp_path / "log", *flags, groups=1, behind=[servers[0].url]) as server:
        through_a_kill(server, servers[0], lambda: server.kill(0))
        server.wait_ready()
        through_a_kill(server, None, servers[0].kill)


def through_a_kill(front: Server, plain: SglangWorker | None, kill: Callable[[], object]) -> None:
    """Greedy responses during ``kill`` equal the baseline from ``plain``, or from ``front`` if ``plain`` is None."""
    cases = [native(f"{i}", prompt=f"{PROMPT} {i}", sampling={"max_new_tokens": 200}) for i in range(6)]
    baseline = [case.run(front.url if plain is None else plain.url) for case in cases]
    streams = Streams(front, cases)
    streams.wait()
    kill()
    answers = streams.answers()
    assert [answer.error for answer in answers] == [""] * len(cases)
    assert [answer.token_ids for answer in answers] == [answer.token_ids for answer in baseline]
    assert [answer.texts for answer in answers] == [answer.texts for answer in baseline]
    assert any(answer.redirects for answer in answers), "nothing moved"
