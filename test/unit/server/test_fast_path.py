"""The fast path writes the same events as the endpoint would, under uvicorn and SGLang's own app."""

from __future__ import annotations

import asyncio
import json
import re
import socket
import threading
import time
from array import array
from collections.abc import AsyncGenerator, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import httpx
import pytest
import uvicorn

from kevlar_testing.fakes.tokenizer_manager import Client, manager_of, run, until
from kevlar_testing.fakes.upstream_app import MESSAGES, StubManager, serving
from kevlar_testing.waiting import eventually
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.journal import Journal
from sglang_kevlar.http_common.client_connection import ClientConnections
from sglang_kevlar.observability.latency import RollingLatency
from sglang_kevlar.observability.stalls import STALL_MIN_S
from sglang_kevlar.server import fast_path_hooks
from sglang_kevlar.server.fast_path import FastPathWriter, synced_state
from sglang_kevlar.server.middleware import add_outermost
from sglang_kevlar.server.outcome import RequestOutcome
from sglang_kevlar.streams.resumable.registry import ResumableStreams
from sglang_kevlar.weights.policy_versions import VersionConstraint

WORDS = [" one", ' "two"', "", " drei\n", " 四", " five", " six", " seven"]


class State(SimpleNamespace):
    """SGLang's state of a response."""

    def append_text(self, text: str) -> None:
        self.text += text


class Manager(StubManager):
    """Sends the first word through the endpoint, and the other words on the fast path while that is possible.

    ``back_at``: the index of a word that also goes through the endpoint, as after a migration.
    """

    def __init__(self) -> None:
        super().__init__()
        self.past = self.back_at = 0
        self.words = WORDS
        #: whether words take the fast path
        self.directly = True

    async def outputs(self, obj: Any, outcome: RequestOutcome) -> AsyncGenerator[Any]:
        if outcome.fast_path is None or not self.directly:
            async for output in self._all(obj, outcome, State(text="", output_ids=[]), array("q")):
                yield output
            return
        state, delivered = State(text="", output_ids=[]), array("q")
        entry = SimpleNamespace(delivered=delivered)
        watched = outcome.fast_path.watch(self._all(obj, outcome, state, delivered), True, lambda: (state, entry))
        async for output in watched:
            yield output

    async def _all(self, obj: Any, outcome: RequestOutcome, state: State, delivered: array) -> AsyncGenerator[Any]:
        for i, word in enumerate(self.words):
            await asyncio.sleep(0)
            ends = i + 1 == len(self.words)
            direct = outcome.fast_path
            if direct is not None and direct.ends is not None and not ends and i != self.back_at:
                delivered.append(i)
                direct.texts.append(word)
                direct.write(word, 0.0)
                self.past += 1
                continue
            if direct is not None:
                direct.close()
            delivered.append(i)
            state.text += word
            state.output_ids.append(i)
            outcome.first_token = True
            assert state.text == "".join(self.words[: i + 1]) and len(state.output_ids) == i + 1
            output = self._output(i + 1, {"type": "stop", "matched": None} if ends else None)
            yield {**output, "text": state.text}


@pytest.fixture(scope="module")
def served() -> Iterator[tuple[str, Manager]]:
    manager = Manager()
    with serving(manager, ResumableStreams(0, 1 << 20)) as app:
        build = app.build_middleware_stack
        add_outermost(app, ClientConnections, 0)
        fast_path_hooks.install()
        # SGLang's lifespan would need the whole server.
        server = uvicorn.Server(uvicorn.Config(app, port=0, log_level="error", lifespan="off", http="httptools"))
        thread = threading.Thread(target=server.run)
        thread.start()
        eventually(lambda: server.started)
        yield f"http://127.0.0.1:{server.servers[0].sockets[0].getsockname()[1]}", manager
        server.should_exit = True
        thread.join(30)
        app.build_middleware_stack = build
    assert not thread.is_alive()


@pytest.fixture
def manager(served: tuple[str, Manager]) -> Manager:
    manager = served[1]
    manager.past, manager.back_at, manager.words, manager.directly = 0, 0, WORDS, True
    return manager


CHAT = ("/v1/chat/completions", {"model": "m", "messages": MESSAGES, "stream": True})
COMPLETION = ("/v1/completions", {"model": "m", "prompt": "hi", "stream": True})


def events(response: httpx.Response) -> list[str]:
    """The events without their timestamps, which may differ between two requests."""
    return re.sub(r'"created":\d+', "", response.text).split("\n\n")


@pytest.mark.parametrize("back_at", [0, 5])
@pytest.mark.parametrize(("path", "body"), [CHAT, COMPLETION])
def test_fast_path_sends_the_same_events_as_the_endpoint(
    served: Any, manager: Manager, path: str, body: Any, back_at: int
) -> None:
    manager.back_at = back_at
    direct = events(httpx.post(served[0] + path, json=body))
    assert manager.past == len(WORDS) - 2 - bool(back_at)
    manager.directly = False
    whole = events(httpx.post(served[0] + path, json=body))
    assert direct == whole
    assert manager.past == len(WORDS) - 2 - bool(back_at)


@pytest.mark.parametrize(
    "more",
    [
        {"logprobs": True},
        {"n": 2},
        {"stream_options": {"include_usage": True, "continuous_usage_stats": True}},
    ],
)
def test_streams_with_more_than_text_bypass_the_fast_path(served: Any, manager: Manager, more: Any) -> None:
    path, body = CHAT
    with httpx.stream("POST", served[0] + path, json={**body, **more}) as response:
        next(response.iter_lines(), None)
    assert manager.past == 0


def test_request_with_a_weight_version_bypasses_the_fast_path(
    models: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    manager = manager_of(models / "llama-f32", tmp_path)

    async def test() -> None:
        for wish in (None, VersionConstraint(exact="1")):
            monkeypatch.setattr(manager.policy_versions, "admit", AsyncMock(return_value=wish))
            client = Client(manager, text="a")
            client.outcome.fast_path = direct = MagicMock(watch=MagicMock(side_effect=lambda outputs, *_: outputs))
            await until(lambda: manager.failover.dispatcher.in_flight)
            assert direct.watch.called == (wish is None)
            await client.leave()
            await until(lambda: not manager.failover.dispatcher.in_flight)

    run(manager, test)


def test_slow_client_gets_the_complete_text(served: Any, manager: Manager) -> None:
    manager.words = [f" {i:05}" * 50 for i in range(20_000)]
    path, body = CHAT
    host, port = served[0].removeprefix("http://").split(":")
    data = json.dumps(body).encode()
    head = f"POST {path} HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\nContent-Length: {len(data)}\r\n"
    with socket.create_connection((host, int(port))) as client:
        client.sendall(head.encode() + b"Connection: close\r\n\r\n" + data)
        eventually(lambda: manager.past == len(manager.words) - 2)
        came = bytearray()
        while piece := client.recv(1 << 20):
            came += piece
    text = re.sub(rb"\r\n[0-9a-f]+\r\n", b"", bytes(came)).decode()
    pieces = [json.loads(event[6:]) for event in re.findall(r"data: {.*}", text)]
    assert "".join(p["choices"][0]["delta"].get("content") or "" for p in pieces) == "".join(manager.words)
    assert len(pieces) < len(manager.words)  # the backlog was merged into fewer events


def test_stream_of_a_finished_request_does_not_attach_to_a_new_request_with_its_id() -> None:
    finished, new = SimpleNamespace(rid="r"), SimpleNamespace(rid="r")
    journal = Journal(KevlarArgs(), "i")
    entry = journal.open("r", 3, 9)
    states = {"r": State(obj=new, out_list=[], output_ids=[])}
    assert synced_state(new, states, journal) == (states["r"], entry)
    assert synced_state(finished, states, journal) is None


def test_token_waits_only_for_earlier_tokens_of_its_own_request() -> None:
    written: list[str] = []
    journal = Journal(KevlarArgs(), "i")
    entry = journal.open("r", 3, 9)
    journal.begin_attempt(entry, 0, 1)
    journal.append_tokens(entry, [1, 2])
    stream = SimpleNamespace(ends=(None, entry), texts=[], record=None, write=lambda text, now: written.append(text))
    request = SimpleNamespace(entry=entry, waits_since=time.monotonic(), has_stop_strings=False, is_probe=False)
    line = FastPathWriter(journal, request, stream, RollingLatency(), None)
    assert not line.write(" d", [4], offset=3)  # the third token is still in flight as a message
    assert line.write(" c", [3], offset=2) and line.write(" d", [4], offset=3)
    assert entry.delivered.tolist() == [1, 2, 3, 4] and written == [" c", " d"]
    request.waits_since -= 2 * STALL_MIN_S
    assert not line.write(" e", [5], offset=4), "a stalled token comes as a message"
