"""Flags for deployment and for extra outputs behave through a failover as the flag support table says.

`sglang_kevlar/config/support_table.py` names this file for each flag that it starts.
"""

from __future__ import annotations

import contextlib
import json
import os
import pickle
import re
import signal
import time
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import httpx
import pytest
import zmq

from kevlar_testing.conformance.client import EventReader
from kevlar_testing.e2e.cases import PROMPT, native
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams, through_a_kill
from kevlar_testing.e2e.token_requests import assert_same, request, run_all
from kevlar_testing.ports import free_pair, free_port
from kevlar_testing.waiting import eventually
from sglang_kevlar.server.crash_dumps import MAX_DUMPS

pytestmark = pytest.mark.gate

LENGTH = 150
END_OF_REASONING = 4
CASES = [
    native("greedy", sampling={"max_new_tokens": LENGTH}),
    native("log-probs", stream=False, return_logprob=True, logprob_start_len=0, sampling={"max_new_tokens": LENGTH}),
    native("hidden states at the end", stream=False, return_hidden_states=True, sampling={"max_new_tokens": LENGTH}),
]


class Ports:
    """The ports of the first group. The second group uses each port plus one."""

    def __init__(self) -> None:
        self.gate, self.events, self.load = free_pair(), free_pair(), free_pair()


@pytest.fixture(scope="module")
def ports() -> Ports:
    return Ports()


@pytest.fixture(scope="module")
def server(models: Path, tmp_path_factory: pytest.TempPathFactory, ports: Ports) -> Iterator[Server]:
    folder = tmp_path_factory.mktemp("flags")
    events = {"publisher": "zmq", "endpoint": f"tcp://*:{ports.events}", "topic": "kv"}
    flags = f"""--gated-launch-port {ports.gate} --load-publish-endpoint tcp://*:{ports.load}
        --enable-return-hidden-states --stream-interval 3 --nccl-port {free_port()}
        --detokenizer-worker-num 2 --use-ray --log-requests --crash-dump-folder {folder} --watchdog-timeout 200
        --soft-watchdog-timeout 100 --enable-response-store --weight-version first --load-format safetensors
        --enable-custom-logit-processor --enable-strict-thinking --enable-streaming-session
        --enable-session-radix-cache --enable-http2 --reasoning-parser qwen3 --journal-interval 4"""
    server = Server(models / "llama-f32", folder / "log", "--kv-events-config", json.dumps(events), *flags.split())
    try:
        for group in range(2):
            open_gate(server, ports.gate + group)
        server.wait_ready()
        yield server
    finally:
        server.stop()


def open_gate(server: Server, port: int) -> None:
    deadline = time.monotonic() + 200
    while time.monotonic() < deadline and server.process.poll() is None:
        with contextlib.suppress(httpx.TransportError):
            assert httpx.post(f"http://127.0.0.1:{port}/gate/activate").status_code == 200
            return
        time.sleep(0.2)
    raise AssertionError(f"no gate at {port}:\n{server.log_end()}")


def post(server: Server, path: str, **body: Any) -> httpx.Response:
    return httpx.post(server.url + path, json=body, timeout=60)


def lose_the_groups_under(server: Server, **fields: Any) -> str:
    """Kill all groups once this stream has a token. Returns the error with which it ended."""
    # Look up the pids first, because each event of a stream with hidden states is larger than the previous one.
    pids = [server.pid(group, "rank") for group in range(server.groups)]
    sampling = {"temperature": 0, "max_new_tokens": 5000, "ignore_eos": True}
    body = {"text": PROMPT, "stream": True, "sampling_params": sampling, **fields}
    with httpx.stream("POST", f"{server.url}/generate", json=body, timeout=60) as response:
        events = iter(EventReader(response))
        assert "error" not in next(events)
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        return next(event["error"]["message"] for event in events if "error" in event)


def crash_dumps(server: Server) -> set[Path]:
    return set(server.log.parent.glob("*/crash_dump_*.pkl"))


@pytest.mark.timeout(600)
def test_requests_resume_exactly_and_the_crash_dump_replays_them(server: Server) -> None:
    expected = Streams(server, CASES).answers()
    earlier_dumps = crash_dumps(server)
    answers = through_a_kill(server, CASES)
    assert [one.difference(other) for one, other in zip(expected, answers, strict=True)] == [None] * len(CASES)
    assert any(answer.redirects for answer in answers)

    # The dump is read and replayed as by SGLang's `replay_request_dump.py`.
    (dump,) = eventually(lambda: crash_dumps(server) - earlier_dumps, 60)
    records = sorted(pickle.loads(dump.read_bytes())["requests"], key=lambda record: record[-2])
    *_, (_, finished_output), (interrupted, _) = [(sent, output) for sent, output, *_ in records if sent.stream]
    assert finished_output["meta_info"]["completion_tokens"] == LENGTH
    assert replace(CASES[0], body=asdict(interrupted)).run(server.url).token_ids == answers[0].token_ids
    server.wait_ready()


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_each_frontend_bounds_the_dumps_of_a_crash_loop_and_a_restart_writes_none(models: Path, tmp_path: Path) -> None:
    flags = ("--crash-dump-folder", str(tmp_path), "--tokenizer-worker-num", "2", "--next-epoch", "off")
    requests = [native("short", sampling={"max_new_tokens": 2})] * 40  # so many that some reach each frontend

    def dumped_epochs(frontend: int) -> list[int]:
        return sorted(int(path.stem.rpartition("e")[2]) for path in tmp_path.glob(f"*/*-f{frontend}-g0e*.pkl"))

    with Server(models / "llama-f32", tmp_path / "log", *flags, groups=1) as server:
        Streams(server, requests).answers()
        restarted = server.group(0)["epoch"]
        post(server, "/kevlar/groups/0/restart").raise_for_status()
        server.wait(lambda status: status["groups"][0]["epoch"] > restarted, "restart")
        crashed = []
        for _ in range(MAX_DUMPS + 1):
            server.wait_ready()
            Streams(server, requests).answers()
            crashed.append(server.group(0)["epoch"])
            server.kill(0)
        del crashed[1]
        eventually(lambda: dumped_epochs(0) == dumped_epochs(1) == crashed, 60, lambda: dumped_epochs(0))


@pytest.mark.timeout(600)
def test_a_thinking_budget_counts_the_tokens_from_before_the_failover(server: Server) -> None:
    """The tiny Llama ends its reasoning only when the budget is used up."""
    budget = LENGTH - 10
    case = native("budget", require_reasoning=True, max_thinking_tokens=budget, sampling={"max_new_tokens": LENGTH})
    (answer,) = through_a_kill(server, [case])
    assert answer.redirects and answer.token_ids[0].index(END_OF_REASONING) == budget
    server.wait_ready()


@pytest.mark.timeout(600)
def test_a_stream_with_hidden_states_ends_with_a_clear_error(server: Server) -> None:
    error = lose_the_groups_under(server, return_hidden_states=True)
    assert "its worker group was lost and hidden states of the delivered tokens were in the lost group" in error
    server.wait_ready()


@pytest.mark.timeout(600)
@pytest.mark.parametrize("streaming", [False, True])
def test_a_session_ends_with_its_group(server: Server, streaming: bool) -> None:
    opening = {"capacity_of_str_len": 100_000, "streaming": streaming}
    session = post(server, "/open_session", **opening).json()

    def turn(text: str, rid: str | None) -> httpx.Response:
        sampling = {"temperature": 0, "max_new_tokens": 8, "ignore_eos": True}
        params = {"id": session, "rid": None if streaming else rid}  # a streaming session needs no rid
        return post(server, "/generate", text=text, session_params=params, sampling_params=sampling)

    first = turn("The first turn", None).json()["meta_info"]
    second = turn(" and the second", first["id"]).json()["meta_info"]
    assert second["prompt_tokens"] > first["prompt_tokens"] + 8  # with the first turn and its response

    error = lose_the_groups_under(server, session_params={"id": session, "rid": None if streaming else second["id"]})
    lost = re.search(r"worker group (\d) was lost, and with it the request's session", error)
    assert lost is not None, error
    refused = turn(" and the third", second["id"])
    assert refused.status_code == 400 and f"session {session} was in worker group {lost[1]}" in refused.text
    server.wait_ready()
    assert post(server, "/close_session", session_id=session).status_code == 200
    assert "there is no session" in turn("Once more", None).text
    session = post(server, "/open_session", **opening).json()
    assert turn("The first turn", None).json()["meta_info"]["prompt_tokens"] == first["prompt_tokens"]


@pytest.mark.timeout(600)
def test_each_group_publishes_on_its_own_port(server: Server, ports: Ports) -> None:
    described = server.get("/server_info").json()["kv_events"]
    assert (described["dp_size"], described["endpoint_port_base"]) == (2, ports.events)
    assert described["load_endpoint_port_base"] == ports.load
    context = zmq.Context()
    sockets = {port: context.socket(zmq.SUB) for base in (ports.events, ports.load) for port in (base, base + 1)}
    try:
        for port, socket in sockets.items():
            socket.connect(f"tcp://127.0.0.1:{port}")
            socket.subscribe("")
        server.kill(0)
        server.wait_ready()  # the restarted group finds its gate open and its ports free
        silent = set(sockets)
        deadline = time.monotonic() + 60
        while silent and time.monotonic() < deadline:
            prompts = [f"{time.monotonic()} {word} " * 20 for word in ("one", "two", "three", "four")]
            assert post(server, "/generate", text=prompts, sampling_params={"max_new_tokens": 8}).status_code == 200
            silent -= {port for port in silent if sockets[port].poll(100)}
        assert not silent
    finally:
        context.destroy(linger=0)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_token_id_only_requests_resume_exactly(models: Path, tmp_path: Path) -> None:
    flags = f"""--skip-tokenizer-init --disable-radix-cache --enable-metrics --extra-metric-labels {{"site":"here"}}
        --debug-tensor-dump-output-folder {tmp_path} --debug-tensor-dump-layers 1"""
    server = Server(models / "llama-f32", tmp_path / "log", *flags.split())
    cases = [request(list(range(first, first + 50)), 300) for first in range(10, 60, 10)]
    # A stream tells when to kill; the other requests are not streamed.
    cases[1:] = [replace(case, body={**case.body, "stream": False}) for case in cases[1:]]
    with server:
        assert_same(run_all(server, cases), through_a_kill(server, cases))
        assert 'site="here"' in server.get("/metrics").text
        assert len(list(tmp_path.glob("TP0_PP0_*"))) >= 2  # a folder for each process
