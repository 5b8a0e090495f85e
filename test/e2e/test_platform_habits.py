"""What platforms and proxies do to a real server and router: repeated signals, idle connections, silent requests."""

from __future__ import annotations

import contextlib
import signal
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import httpx
import psutil
import pytest

from kevlar_testing.e2e.cases import answered, check, native
from kevlar_testing.e2e.joined import Cluster
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.worker_pool import WorkerPool
from kevlar_testing.waiting import eventually
from sglang_kevlar.runtime.processes.shutdown import REPEATED_INTERRUPT_S, SIGNAL_GRACE_S

pytestmark = [pytest.mark.gate, pytest.mark.timeout(600)]

ONE_PLACE = ("--max-running-requests", "1", "--served-model-name", "m")
KEEP_ALIVE = ("--stream-keep-alive", "0.05")
ENDLESS = native("endless", sampling={"max_new_tokens": 20_000})
MESSAGES = [{"role": "user", "content": "Hi"}]
#: by path: a request, and part of its last event
STREAMS = {
    "/generate": (native("short", sampling={"max_new_tokens": 4}).body, "[DONE]"),
    "/v1/messages": ({"model": "m", "messages": MESSAGES, "max_tokens": 4, "stream": True}, "message_stop"),
    "/v1/responses": ({"model": "m", "input": "Hi", "max_output_tokens": 16, "stream": True}, '"usage":{'),
}
SDK = {"user-agent": "OpenAI/Python"}


@pytest.fixture(scope="module")
def server(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    flags = (*ONE_PLACE, *KEEP_ALIVE, "--next-epoch", "off", "--drain-timeout", "300")
    with Server(models / "llama-f32", tmp_path_factory.mktemp("server") / "log", *flags, groups=1) as server:
        yield server


def post(server: Server, path: str, body: object, **headers: str) -> contextlib.AbstractContextManager[httpx.Response]:
    return httpx.stream("POST", server.url + path, json=body, headers=headers, timeout=120)


def check_queued_streams_start(server: Server) -> None:
    """Each gets a keep-alive while an endless stream has the only place."""
    with contextlib.ExitStack() as queued:
        with post(server, "/generate", ENDLESS.body) as endless:
            tokens = filter(None, endless.iter_lines())
            next(tokens)
            lines = {}
            for path, (body, _) in STREAMS.items():
                lines[path] = queued.enter_context(post(server, path, body, **SDK)).iter_lines()
                before = list(iter(lines[path].__next__, ":"))
                assert not any("delta" in line or "output_ids" in line for line in before), before
        for path, (_, ending) in STREAMS.items():
            assert ending in "".join(lines[path]), path


def signal_everything(server: Server, number: int) -> None:
    """The main process first, as systemd does."""
    others = psutil.Process(server.process.pid).children(recursive=True)
    server.process.send_signal(number)
    eventually(lambda: server.get("/ready").status_code == 503)
    for process in others:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def check_second_ctrl_c(server: Server) -> None:
    streams = Streams(server, [ENDLESS])
    streams.wait()
    for _ in range(2):
        signal_everything(server, signal.SIGTERM)
    server.process.send_signal(signal.SIGINT)
    streams.wait(streams.token_counts()[0] + 20)
    time.sleep(REPEATED_INTERRUPT_S + SIGNAL_GRACE_S)
    streams.wait(streams.token_counts()[0] + 20)
    assert server.process.poll() is None
    server.process.send_signal(signal.SIGINT)
    [cut] = streams.answers()
    assert not cut.done and "shut down" in cut.error and not cut.redirects
    assert server.process.wait(60) == 0


def test_a_queued_stream_starts_and_an_idle_connection_outlives_sglangs_timeout(server: Server) -> None:
    with socket.create_connection(("127.0.0.1", server.port), timeout=60) as idle:

        def ask() -> bytes:
            idle.sendall(b"GET /ready HTTP/1.1\r\nhost: a\r\n\r\n")
            received = b""
            while b"HTTP/1.1 200" not in received and (more := idle.recv(4096)):
                received += more
            return received

        assert ask()
        since = time.monotonic()
        check_queued_streams_start(server)
        time.sleep(max(0.0, since + 6 - time.monotonic()))
        assert ask()


def test_codex_gets_keep_alives_through_an_outage_and_then_its_response(server: Server) -> None:
    body, ending = STREAMS["/v1/responses"]
    with contextlib.ExitStack() as request:
        with server.without_restarts():
            server.kill(0)
            server.wait(lambda status: status["groups"][0]["state"] == "down", "loss of the group")
            lines = request.enter_context(post(server, "/v1/responses", body, originator="codex_exec")).iter_lines()
            assert [next(lines) for _ in range(4)] == ['data: {"type":"keepalive"}', ""] * 2
        rest = "".join(lines)
    assert rest.count("event: response.created") == 1 and ending in rest


def test_sigterm_to_every_process_twice_cuts_no_stream(server: Server) -> None:
    """Must be the last test of this server."""
    server.wait_ready()
    expected = answered(server.url, [native("long", sampling={"max_new_tokens": 60})]) * 2
    with post(server, "/generate", ENDLESS.body) as endless:
        tokens = filter(None, endless.iter_lines())
        next(tokens)
        streams = Streams(server, [case for case, _ in expected])
        server.wait(lambda status: status["groups"][0]["running"] == 3, "the queued requests")
        pids = server.group(0)["pids"]
        assert len(psutil.Process(server.process.pid).children(recursive=True)) >= 5
        for _ in range(2):
            signal_everything(server, signal.SIGTERM)
            time.sleep(SIGNAL_GRACE_S)
        assert server.group(0)["pids"] == pids
    check(expected, streams.answers())
    assert server.process.wait(60) == 0 and "Traceback" not in server.log.read_text()


@pytest.mark.slow
def test_a_second_ctrl_c_ends_a_servers_streams_with_an_error_event(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", "--next-epoch", "off", groups=1) as server:
        check_second_ctrl_c(server)


@pytest.mark.slow
def test_a_router_starts_queued_streams_and_drains_until_a_second_ctrl_c(models: Path, tmp_path: Path) -> None:
    with WorkerPool(models / "llama-f32", tmp_path, *ONE_PLACE, count=1) as pool:
        for mode in ("relay", "token"):
            with pool.router("--router-mode", mode, *KEEP_ALIVE) as router:
                check_queued_streams_start(router)
                check_second_ctrl_c(router)


@pytest.mark.slow
def test_the_only_remote_group_keeps_streaming_after_sigterm_to_every_process(models: Path, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    with contextlib.ExitStack() as running:
        server = Server(models / "llama-f32", tmp_path / "log", *cluster.listen, "--next-epoch", "off", groups=0)
        running.callback(server.stop)
        group = cluster.join("only")
        running.callback(group.stop)
        group.wait_ready(server)
        server.wait_ready(1)
        streams = Streams(server, [ENDLESS])
        streams.wait()
        others = psutil.Process(group.process.pid).children(recursive=True)
        for _ in range(2):
            group.process.terminate()
            eventually(lambda: "shutting down when" in group.log.read_text())
            for process in others:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.terminate()
            time.sleep(SIGNAL_GRACE_S)
        streams.wait(streams.token_counts()[0] + 20)
        assert not streams.moved() and group.process.poll() is None
        httpx.post(f"{server.url}/abort_request", json={"abort_all": True}, timeout=60).raise_for_status()
        assert group.end() == 0 and streams.answers()[0].done
