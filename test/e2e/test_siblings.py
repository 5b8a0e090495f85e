"""Real servers of one replica with --siblings, whose restarts last until the test lets them end."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import httpx
import pytest

from kevlar_testing.certificates import certificate
from kevlar_testing.e2e.audits import ctl
from kevlar_testing.e2e.logprobs import LOGPROB_TOLERANCE, largest_difference, scored
from kevlar_testing.e2e.pod_fleet import PodFleet
from kevlar_testing.e2e.pods import KevlarPod, lenders_in, running_siblings, wait_for_kv_holder, wait_for_siblings
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import RECOMPUTED, flush, request, run_all, tokens, update
from kevlar_testing.ports import free_port
from kevlar_testing.waiting import eventually
from sglang_kevlar.config import keys
from sglang_kevlar.pod_protocol.request_report import ATTEMPT_HEADER
from sglang_kevlar.pod_protocol.sibling_report import REPORT_FIELD, REPORT_HEADER

pytestmark = pytest.mark.gate
slow = pytest.mark.slow

CLUSTER_KEY = {keys.ENVIRONMENT: keys.generate()}


@pytest.fixture(scope="module")
def pods(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[KevlarPod]]:
    folder = tmp_path_factory.mktemp("pods")
    with running_siblings(2, models / "llama-f32", folder, "--enable-metrics", env=CLUSTER_KEY) as running:
        yield running


def generated_tokens(server: Server) -> int:
    series = re.findall(r"^sglang:generation_tokens_total\{.*\} (\S+)$", server.get("/metrics").text, re.MULTILINE)
    return round(sum(map(float, series)))


@pytest.mark.feature_kill("siblings")
def test_a_pod_without_a_replica_serves_through_its_sibling(pods: list[KevlarPod]) -> None:
    borrower, lender = (pod.server for pod in pods)
    cases, new = [scored(length, 150, length) for length in (700, 1037)], request(tokens(50, 1), 8)
    expected, expected_new = run_all(borrower, cases), new.run(borrower.url)
    for server in (borrower, lender):
        flush(server)
    wait_for_kv_holder(borrower)
    counted = [generated_tokens(server) for server in (borrower, lender)]

    streams = Streams(borrower, cases)
    streams.wait(20)
    with pods[0].faults.slow_restarts():
        pods[0].kill_rank()
        answers = streams.answers()
        assert new.run(borrower.url).token_ids == expected_new.token_ids
        assert (borrower.get("/ready").status_code, lender.get("/ready").status_code) == (503, 200)
        assert "this server is not lending: its replica is down" in ctl(borrower, "status").stdout

    assert largest_difference(expected, answers) < LOGPROB_TOLERANCE
    assert all(0 < answer.recomputed <= RECOMPUTED for answer in answers)
    assert [generated_tokens(server) for server in (borrower, lender)] == [counted[0] + 2 * 150 + 8, counted[1]]
    (record,) = borrower.status()["failovers"]
    assert record["borrowed"] == {lender.status()["siblings"]["name"]: 2}
    assert (lender.status()["failovers"], len(lender.status()["groups"])) == ([], 1)
    assert "Replication to a sibling sends" in borrower.log.read_text()
    assert lender.log.read_text().count("POST /sibling") <= 2, "the link, and the question for its location"


# ---- admin calls and shutdowns, on either side

LONG = request(tokens(100, 2), 1500)


def post(server: Server, path: str, **body: object) -> None:
    httpx.post(server.url + path, json=body, timeout=120).raise_for_status()


def count(server: Server, side: str) -> int:
    return sum(row["requests"] for row in server.status()["siblings"][side])


@contextlib.contextmanager
def borrowed_stream(pods: list[KevlarPod], case=LONG) -> Iterator[Streams]:
    """A stream of the first pod runs on the second. The first one's replica returns when the block ends."""
    wait_for_siblings(pods)
    streams = Streams(pods[0].server, [case])
    streams.wait(20)
    with pods[0].faults.slow_restarts():
        pods[0].kill_rank()
        eventually(streams.moved, 60)
        yield streams


@pytest.fixture(scope="module")
def baseline(pods: list[KevlarPod]) -> list[list[int]]:
    return LONG.run(pods[1].url).token_ids


@slow
@pytest.mark.parametrize(
    ("path", "body", "undo"),
    [
        ("/pause_generation", {"mode": "abort"}, "/continue_generation"),
        ("/pause_generation", {"mode": "in_place"}, "/continue_generation"),
        ("/release_memory_occupation", {}, "/resume_memory_occupation"),
        ("/kevlar/groups/0/drain", {}, "/kevlar/groups/0/undrain"),
        ("/abort_request", {"abort_all": True}, None),
        ("/flush_cache", {}, None),
    ],
)
def test_a_lender_hands_requests_back_before_an_admin_call(pods, baseline, path: str, body: dict, undo) -> None:
    borrower, lender = (pod.server for pod in pods)
    with borrowed_stream(pods) as streams:
        post(lender, path, **body)
        if undo is not None:
            borrower.wait(lambda status: status["held"] == 1 and not lenders_in(status), "the hand-back", 30)
            assert count(lender, "lends_to") == 0 and lender.status()["siblings"]["why_not_lending"]
            post(lender, undo)
        (answer,) = streams.answers()
    assert answer.token_ids == baseline and answer.redirects >= 2


@slow
@pytest.mark.parametrize("body", [{"abort_all": True}, {"rid": "long"}])
def test_a_borrowers_abort_reaches_its_lent_request(pods: list[KevlarPod], baseline, body: dict) -> None:
    borrower, lender = (pod.server for pod in pods)
    with borrowed_stream(pods, request(tokens(100, 2), 1500, rid="long")) as streams:
        post(borrower, "/abort_request", **body)
        (answer,) = streams.answers()
        lender.wait_idle()
    (output,) = answer.token_ids
    assert "abort" in str(answer.finish) and output == baseline[0][: len(output)] and len(output) < 1500


@slow
def test_a_borrowers_pause_stops_its_lent_request(pods: list[KevlarPod], baseline) -> None:
    borrower, lender = (pod.server for pod in pods)
    with borrowed_stream(pods) as streams:
        post(borrower, "/pause_generation", mode="in_place")
        lender.wait_idle()
        assert borrower.status()["held"] == 1 and borrower.status()["siblings"]["why_not_borrowing"] == "it is paused"
        post(borrower, "/continue_generation")
        assert streams.answers()[0].token_ids == baseline


@slow
def test_a_drained_pod_lends_its_stream_and_gets_it_back_if_the_sibling_cannot_keep_it(pods, baseline) -> None:
    borrower, lender = (pod.server for pod in pods)
    wait_for_siblings(pods)
    streams = Streams(borrower, [LONG])
    streams.wait(20)
    post(borrower, "/kevlar/groups/0/drain?grace=0")
    eventually(streams.moved, 60)
    assert count(lender, "lends_to") == 1
    post(lender, "/pause_generation", mode="abort")
    assert streams.answers()[0].token_ids == baseline
    post(lender, "/continue_generation")
    post(borrower, "/kevlar/groups/0/undrain")


@slow
def test_new_requests_are_a_pods_own_again_when_its_replica_is_back(pods: list[KevlarPod]) -> None:
    borrower, lender = (pod.server for pod in pods)
    with borrowed_stream(pods, request(tokens(100, 3), 100)) as streams:
        streams.answers()
    borrower.wait_ready()
    own = Streams(borrower, [LONG])
    own.wait(5)
    assert (borrower.group(0)["running"], count(borrower, "borrows_from"), lender.group(0)["running"]) == (1, 0, 0)
    post(borrower, "/abort_request", abort_all=True)
    own.answers()


@slow
def test_a_pod_with_updated_weights_neither_lends_nor_borrows(models: Path, tmp_path: Path, other_weights) -> None:
    with running_siblings(2, models / "llama-f32", tmp_path, env=CLUSTER_KEY) as pods:
        first, second = (pod.server for pod in pods)
        expected = LONG.run(first.url)
        with borrowed_stream(pods) as streams:
            update(second, other_weights)
            first.wait(lambda status: status["held"] == 1, "the hand-back", 30)
            assert "changed at run time" in first.status()["siblings"]["borrows_from"][0]["reason"]
        assert streams.answers()[0].token_ids == expected.token_ids
        for server in (first, second):
            server.wait(lambda status: status["groups"][0]["shadow"]["to"] == 0, "a link to its own store", 30)
        with pods[1].faults.slow_restarts():
            pods[1].kill_rank()
            assert request(tokens(10, 4), 4).run(second.url).status == 503
            assert "changed at run time" in second.status()["siblings"]["why_not_borrowing"]


@slow
def test_after_sigterm_a_lender_hands_back_and_a_borrower_finishes_its_streams(models: Path, tmp_path: Path) -> None:
    with running_siblings(
        3, models / "llama-f32", tmp_path, env={"SGLANG_CPU_PACE": "slowdown=0.3,load_s=0.1"}
    ) as pods:
        borrower = pods[0].server
        with borrowed_stream(pods) as streams:
            lender = next(pod.server for pod in pods[1:] if count(pod.server, "lends_to"))
            borrower.process.send_signal(signal.SIGTERM)
            began = time.monotonic()
            assert lender.stop() == 0
            (answer,) = streams.answers()
            assert time.monotonic() - began > 6, "without siblings, the drain would have been cut after 5 s"
            assert (len(answer.token_ids[0]), answer.redirects, borrower.process.wait(60)) == (1500, 2, 0)


@slow
def test_a_pod_gives_up_on_a_replica_that_cannot_start_once_its_borrowed_stream_has_ended(models, tmp_path) -> None:
    with running_siblings(2, models / "llama-f32", tmp_path, env={"SGLANG_CPU_PACE": "slowdown=1,load_s=0.1"}) as pods:
        borrower = pods[0].server
        with borrowed_stream(pods) as streams:
            while "so that the platform replaces this launch" not in borrower.log.read_text():
                for waiting in (tmp_path / "pod0").glob("waits *"):
                    waiting.unlink()
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(int(waiting.name.split()[1]), signal.SIGKILL)
                time.sleep(0.005)
            assert streams.token_counts() < [1500]
            assert len(streams.answers()[0].token_ids[0]) == 1500
            assert borrower.process.wait(60) == 1


# ---- trouble while requests are lent


@slow
@pytest.mark.timeout(900)
def test_loans_survive_a_pause_yield_to_own_requests_and_are_given_back_if_the_lender_is_lost(models, tmp_path) -> None:
    paced = {"SGLANG_CPU_PACE": "slowdown=2,load_s=0.1"}
    with running_siblings(2, models / "llama-f32", tmp_path, "--max-running-requests", "2", env=paced) as pods:
        borrower, lender = (pod.server for pod in pods)
        prompts, short = [tokens(100, seed) for seed in (5, 6)], request(tokens(10, 7), 4)
        streams = Streams(borrower, [request(prompt, 8000) for prompt in prompts])

        def wait_for_progress(lent: int) -> None:
            eventually(lambda: count(lender, "lends_to") == lent, 60, borrower.log_end)
            streams.wait(max(streams.token_counts()) + 5)

        streams.wait(5)
        with pods[0].faults.slow_restarts():
            pods[0].kill_rank()
            wait_for_progress(lent=2)

            frontend = borrower.frontend_pid()
            os.kill(frontend, signal.SIGSTOP)
            try:
                lender.wait(lambda status: not status["siblings"]["lends_to"], "the end of the silent link", 60)
            finally:
                os.kill(frontend, signal.SIGCONT)
            wait_for_progress(lent=2)

            assert short.run(lender.url).status == 200
            wait_for_progress(lent=2)

        borrower.wait_ready()
        assert count(lender, "lends_to") == 2
        assert short.run(lender.url).status == 200
        wait_for_progress(lent=0)
        post(borrower, "/abort_request", abort_all=True)
        outputs = [answer.token_ids[0] for answer in streams.answers()]
        expected = run_all(borrower, [request(prompt, max(map(len, outputs))) for prompt in prompts])
        assert outputs == [each.token_ids[0][: len(output)] for each, output in zip(expected, outputs, strict=True)]

        with pods[0].faults.slow_restarts():
            pods[0].kill_rank()
            unstreamed = Streams(borrower, [request(prompts[0], 8000, stream=False)])
            eventually(lambda: count(lender, "lends_to") == 1, 60)
            fleet = PodFleet(pods, router=borrower)
            fleet.signal(1, signal.SIGKILL)
            fleet.remove_signalled()
            assert [answer.status for answer in unstreamed.answers()] == [503]


# ---- other flags


@slow
@pytest.mark.parametrize(
    ("scheme", "server_flags"),
    [("https", ("--tokenizer-worker-num", "2")), ("http", ("--enable-http2",))],
    ids=["TLS and two frontends", "HTTP/2"],
)
def test_siblings_work_with_an_admin_port_and_an_api_key(models: Path, tmp_path: Path, scheme, server_flags) -> None:
    """SGLang's own HTTP/2 server does not start with a certificate."""
    certificate_file, key_file = certificate(tmp_path)
    ports = [(free_port(), free_port()) for _ in range(2)]
    flags = ["--siblings", ",".join(f"localhost:{port}" for port, _ in ports), *server_flags]
    flags += ["--api-key", "secret"]
    if scheme == "https":
        flags += ["--ssl-certfile", certificate_file, "--ssl-keyfile", key_file]
    with contextlib.ExitStack() as stack:
        client = stack.enter_context(
            httpx.Client(verify=False, headers={"authorization": "Bearer secret"}, timeout=120)
        )
        pods = []
        for number, (port, admin_port) in enumerate(ports):
            own = "--admin-port", str(admin_port)
            pods.append(KevlarPod(models / "llama-f32", tmp_path / f"pod{number}", *flags, *own, port=port))
            stack.callback(pods[-1].stop)
        urls, admin_urls = ([f"{scheme}://127.0.0.1:{each[at]}" for each in ports] for at in (0, 1))

        def status(number: int) -> dict:
            with contextlib.suppress(httpx.HTTPError):
                return client.get(f"{admin_urls[number]}/kevlar/status").json()
            return {"siblings": {"borrows_from": []}}

        eventually(lambda: all(lenders_in(status(number)) for number in (0, 1)), 300, pods[0].server.log_end)
        assert status(0)["siblings"]["key"] == "API key"
        client.event_hooks["request"] = [lambda sent: sent.headers.update({ATTEMPT_HEADER: uuid.uuid4().hex.encode()})]
        expected, events = LONG.run(urls[0], client=client), [[] for _ in range(4)]
        threads = stack.enter_context(ThreadPoolExecutor(4))
        answers = [threads.submit(LONG.run, urls[0], client=client, events=each) for each in events]
        eventually(lambda: min(map(len, events)) > 20, 120)
        stack.enter_context(pods[0].faults.slow_restarts())
        os.kill(status(0)["groups"][0]["pids"]["ranks"][0], signal.SIGKILL)
        eventually(lambda: [row["requests"] for row in status(1)["siblings"]["lends_to"]] == [4], 60)
        loads = partial(client.get, f"{urls[0]}/v1/loads", headers={REPORT_HEADER: b"1"})
        eventually(lambda: len(loads().json()[REPORT_FIELD]["requests"]) == 4, 60)  # of all frontends
        client.post(f"{urls[1]}/pause_generation", json={"mode": "in_place"}).raise_for_status()
        eventually(lambda: status(0)["held"] == 4 and not status(1)["groups"][0]["running"], 60)
        client.post(f"{urls[1]}/continue_generation", json={}).raise_for_status()
        assert [each.result().token_ids for each in answers] == [expected.token_ids] * 4


@slow
def test_a_pod_with_other_flags_is_not_used_and_the_status_names_the_flag(models: Path, tmp_path: Path) -> None:
    ports = [free_port(), free_port()]
    env = {"SGLANG_KEVLAR_SIBLINGS": ",".join(f"127.0.0.1:{port}" for port in ports)}
    with contextlib.ExitStack() as stack:
        pods = []
        for port, length in zip(ports, ("1024", "2048"), strict=True):
            folder = tmp_path / length
            pods.append(KevlarPod(models / "llama-f32", folder, "--context-length", length, env=env, port=port))
            stack.callback(pods[-1].stop)
        server = pods[0].server
        server.wait(lambda status: "context_length" in str(status["siblings"]["unused"]), "the other flag")
        assert "context_length: 1024 here, 2048 there" in ctl(server, "status").stdout
        log = server.log.read_text()
        assert (
            "Siblings cannot prove who they are" in log and "KV stays on this server (there is no cluster key)" in log
        )
