"""Cuts a relayed stream after any event and resumes it on a real worker, without a router and without a crash.

A test records a failure-free stream (`LiveWorker.record`), passes its first events to a `RelayedStream`, and lets that
stream write the rest (`cut_and_resume`). Import the fixture `worker` into the test module.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import ssl
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest

from kevlar_testing.e2e import event_per_step
from kevlar_testing.e2e.sglang_worker import USUAL, SglangWorker
from kevlar_testing.ports import free_port
from sglang_kevlar.http_common import response_marks
from sglang_kevlar.router.relay.resume import routes
from sglang_kevlar.router.relay.resume.stream import (
    CannotResumeError,
    RelayedStream,
    ResumeSettings,
    WorkerRefusedError,
)
from sglang_kevlar.router.relay.resume.transcript import TranscriptBudget
from sglang_kevlar.router.workers.server_info import facts_of

TIMEOUT_S = 120
#: A client would otherwise load the system's certificates, which takes longer than most requests.
_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
FLAGS = ("--served-model-name", "model", "--reasoning-parser", "qwen3", "--tool-call-parser", "qwen")


def resume_settings(**fields: Any) -> ResumeSettings:
    return ResumeSettings(TranscriptBudget(64 << 20), **fields)


class LiveWorker:
    """`resume.stream.Worker` for the server at ``url``."""

    def __init__(self, url: str, process: psutil.Process | None = None) -> None:
        self.url = url
        #: of the HTTP server; None if the tests have not started that server
        self.process = process
        schema = httpx.get(f"{url}/openapi.json", timeout=TIMEOUT_S)
        info = httpx.get(f"{url}/server_info", timeout=TIMEOUT_S).raise_for_status().json()
        self.facts = facts_of(info, schema.json() if schema.is_success else None)
        #: the path and body of each request that a resume has sent
        self.requests: list[tuple[str, Mapping[str, Any]]] = []
        #: the connection breaks once `stream` has passed on this many more events; None for never
        self.events_until_crash: int | None = None

    def open(self, path: str, request: Mapping[str, Any], settings: ResumeSettings | None = None) -> RelayedStream:
        body = json.dumps(request).encode()
        stream = routes.open_stream(path, body, json.loads(body), self.facts, settings or resume_settings())
        assert stream is not None, f"{path} is not resumable"
        return stream

    def record(self, path: str, request: Mapping[str, Any], settings: ResumeSettings | None = None) -> list[bytes]:
        """The worker's events for the first attempt of ``request``, without a failure."""
        stream = self.open(path, request, settings)
        headers = {"Content-Type": "application/json"}
        response = httpx.post(
            self.url + path, content=stream.first_body, headers=headers, timeout=TIMEOUT_S, verify=_TLS
        )
        assert response.is_success, response.text
        return split_events(response.content, stream.event_end)

    async def ask(self, path: str, body: Mapping[str, Any]) -> Any:
        self.requests.append((path, body))
        async with httpx.AsyncClient(timeout=TIMEOUT_S, verify=_TLS) as http:
            response = await http.post(self.url + path, json=body)
        if not response.is_success:
            raise WorkerRefusedError(response.status_code, response.text)
        return response.json()

    async def stream(
        self, path: str, body: Mapping[str, Any], take: Callable[[bytes], bool | None], is_probe: bool = False
    ) -> None:
        self.requests.append((path, body))
        async with (
            httpx.AsyncClient(timeout=TIMEOUT_S, verify=_TLS) as http,
            http.stream("POST", self.url + path, json=body) as sent,
        ):
            if not sent.is_success:
                raise WorkerRefusedError(sent.status_code, (await sent.aread()).decode())
            event_end = b"\n" if "ndjson" in sent.headers["content-type"] else b"\n\n"
            unfinished = b""
            async for chunk in sent.aiter_bytes():
                *events, unfinished = (unfinished + chunk).split(event_end)
                for event in events:
                    self._count_event()
                    if take(event + event_end):
                        return

    def _count_event(self) -> None:
        if self.events_until_crash == 0:
            raise ConnectionResetError("the test has cut the stream")
        if self.events_until_crash is not None:
            self.events_until_crash -= 1


class RecordingClient:
    """`resume.stream.Client` that records what it receives."""

    #: the stream is cut without a router, so a resumed response has no mark and equals the failure-free one
    redirects = 0

    def __init__(self, exact_only: bool = False) -> None:
        self.exact_only = exact_only
        self.received = b""
        #: the reason of each `mark_approximate`
        self.approximate: list[str] = []
        self._marks: dict[str, str] = {}

    def write(self, events: bytes) -> None:
        self.received += response_marks.in_events(events, self._marks) if self._marks else events

    def mark_approximate(self, why: str) -> None:
        if self.exact_only:
            raise CannotResumeError(why)
        self.approximate.append(why)
        self._marks["approximate"] = why


def split_events(events: bytes, event_end: bytes = b"\n\n") -> list[bytes]:
    return [event + event_end for event in events.split(event_end)[:-1]]


def cut_and_resume(
    worker: LiveWorker,
    path: str,
    request: Mapping[str, Any],
    delivered: Sequence[bytes],
    settings: ResumeSettings | None = None,
    later_cuts: Sequence[int] = (),
    client: RecordingClient | None = None,
) -> RecordingClient:
    """The client of a stream whose first worker crashed after the events ``delivered``. Raises CannotResumeError.

    ``later_cuts``: for each further crash, the number of events that the resuming worker sends before it.
    """
    settings = settings or resume_settings()
    stream, client = worker.open(path, request, settings), client or RecordingClient(settings.exact_only)
    for event in delivered:
        client.write(stream.forward(event))
    try:
        for worker.events_until_crash in (*later_cuts, None):
            if not stream.is_complete:
                with contextlib.suppress(ConnectionResetError):
                    asyncio.run(stream.resume(worker, client))
        assert stream.is_complete, "resume returned before the last event"
    finally:
        worker.events_until_crash = None
        stream.close()
    return client


@contextlib.contextmanager
def started_worker(models: Path, log: Path, *flags: str, env: Mapping[str, str] = {}) -> Iterator[LiveWorker]:
    """An SGLang server with the tiny Llama, a reasoning parser, a tool call parser and `event_per_step`."""
    # With deterministic inference every request has a seed, so none would need the router's, or resume approximately.
    usual = [flag for flag in USUAL if flag != "--enable-deterministic-inference"]
    env = {event_per_step.VARIABLE: "1", **env}
    server = SglangWorker(models / "llama-f32", free_port(), log, *FLAGS, *flags, env=env, usual=usual)
    try:
        server.wait_ready()
        yield LiveWorker(server.url, server.process)
    finally:
        server.stop()


@pytest.fixture(scope="module")
def worker(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LiveWorker]:
    """``KEVLAR_TEST_WORKER`` names the URL of a running server with `FLAGS`, for example of another SGLang release.

    That server needs idle cores, because it lacks `event_per_step`.
    """
    if url := os.environ.get("KEVLAR_TEST_WORKER"):
        yield LiveWorker(url)
        return
    with started_worker(models, tmp_path_factory.mktemp("worker") / "log") as started:
        yield started
