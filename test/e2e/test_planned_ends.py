"""Sibling pods behind the router end on purpose. Their streams move to their KV, and the pods exit."""

from __future__ import annotations

import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.cases import Case, check
from kevlar_testing.e2e.pod_fleet import RELAY_MODE, running_fleet
from kevlar_testing.e2e.pods import MODEL_NAME, KevlarPod
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import TIMEOUT_S, start_on
from kevlar_testing.e2e.token_requests import request, run_all, tokens
from kevlar_testing.waiting import eventually
from sglang_cpu import pacing
from sglang_kevlar.config import keys
from sglang_kevlar.router.relay.attempt import PRESUMED_PREFILL_S

pytestmark = pytest.mark.slow

#: A step takes over 0.1 s, so the streams outlast the handover.
PACED = {pacing.VARIABLE: "overhead_s=0.1,load_s=0.1"}
OUTPUT_TOKENS = 300
MAX_RECOMPUTED = 64


@pytest.mark.parametrize("router_flags", [RELAY_MODE, ()], ids=["relay", "token"])
def test_a_pod_and_its_holder_end_together_and_nothing_is_prefilled_again(
    models: Path, tmp_path_factory: pytest.TempPathFactory, router_flags: tuple[str, ...]
) -> None:
    folder = tmp_path_factory.mktemp("fleet")
    with running_fleet(models / "llama-f32", folder, count=3, router_flags=router_flags, env=PACED) as fleet:
        cases = [request(tokens(1000 + seed, seed), OUTPUT_TOKENS) for seed in range(3)]
        streams = start_on(fleet.router, 0, cases)
        ending, before = (0, fleet.holder_of(0)), fleet.prefilled()
        for index in ending:
            fleet.signal(index, signal.SIGTERM)
        assert [fleet.pods[index].server.process.wait(TIMEOUT_S) for index in ending] == [0, 0]
        answers = streams.answers()
        recomputed = (fleet.prefilled() - before).total()
        failovers = httpx.get(f"{fleet.router.url}/kevlar/status").json()["failovers"]
        check(zip(cases, run_all(fleet.router, cases), strict=True), answers)

    assert {failover["kind"] for failover in failovers} == {"left"}
    assert [answer.redirects for answer in answers] == [1] * len(cases)
    assert recomputed <= MAX_RECOMPUTED * len(cases)
    assert "is suspect: http" not in (folder / "router.log").read_text()


def test_a_stream_that_the_next_chat_template_refuses_never_stops_on_its_pod(models: Path, tmp_path: Path) -> None:
    env = {keys.ENVIRONMENT: keys.generate()}
    body = {"model": MODEL_NAME, "messages": [{"role": "user", "content": "count"}], "regex": "[0-9 ]{2000}"}
    case = Case("chat", "/v1/chat/completions", body | {"temperature": 0, "max_tokens": 100, "stream": True})
    with ExitStack() as stack:
        pods = []
        for name in ("old", "new"):
            template = tmp_path / f"{name}.jinja"
            template.write_text(name + ": {% for message in messages %}{{ message.content }}{% endfor %}")
            pods.append(KevlarPod(models / "llama-f32", tmp_path / name, "--chat-template", str(template), env=env))
            stack.callback(pods[-1].stop)
        old, log = pods[0], tmp_path / "router.log"
        for pod in pods:
            pod.wait_ready()
        router = stack.enter_context(Server(None, log, *RELAY_MODE, behind=[pod.url for pod in pods]))
        expected = case.run(old.url)
        old.faults.plant(decode_s=0.2)
        stream = start_on(router, 0, [case])
        httpx.post(f"{router.url}/kevlar/groups/0/drain?grace=0", timeout=TIMEOUT_S).raise_for_status()
        eventually(lambda: "renders another prompt" in log.read_text(), TIMEOUT_S)
        old.faults.plant()
        old.server.process.send_signal(signal.SIGTERM)
        check([(case, expected)], stream.answers())
        assert not any(each["redirected"] for each in router.status()["failovers"])


def test_a_drained_pod_offers_the_request_in_its_queue_and_finishes_the_one_that_runs(
    models: Path, tmp_path: Path
) -> None:
    running, queued = (request(tokens(50 + seed, seed), 400 - 390 * seed, stream=False) for seed in range(2))
    with (
        running_fleet(models / "llama-f32", tmp_path, "--max-running-requests", "1", count=2) as fleet,
        ThreadPoolExecutor(2) as threads,
    ):
        router, (first, second) = fleet.router, fleet.pods
        expected = run_all(router, [running, queued])
        before = fleet.prefilled()

        def call(path: str) -> None:
            httpx.post(f"{router.url}/kevlar/groups/{path}", timeout=TIMEOUT_S).raise_for_status()

        call("1/drain?grace=0")
        first.faults.plant(decode_s=0.5)
        answers = [threads.submit(running.run, router.url)]
        eventually(lambda: fleet.prefilled() - before, TIMEOUT_S)
        answers.append(threads.submit(queued.run, router.url))
        time.sleep(3 * PRESUMED_PREFILL_S)
        before = second.faults.prefilled()
        call("0/drain?grace=0")
        call("1/undrain")
        answers[1].result(TIMEOUT_S)
        assert not answers[0].done()
        first.faults.plant()
        check(zip([running, queued], expected, strict=True), [each.result() for each in answers])
        assert 50 not in second.faults.prefilled() - before
