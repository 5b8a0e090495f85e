"""Audits find silent corruption of KV and weights in a running server, and repair it."""

from __future__ import annotations

import json
import os
import re
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from kevlar_testing.conformance.client import EventReader
from kevlar_testing.e2e.audits import ctl, flush, one_of_three_workers_is_named
from kevlar_testing.e2e.chaos import run_chaos
from kevlar_testing.e2e.corruption import (
    Clients,
    Response,
    audit,
    events,
    findings,
    generate,
    inject,
    wait_repaired,
    zero_shared_weights,
)
from kevlar_testing.e2e.joined import Cluster
from kevlar_testing.e2e.marks import check_each_api_has_the_mark, marks_of_a_background_response
from kevlar_testing.e2e.pods import lenders_in, running_siblings, wait_for_siblings
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import tokens, wait_linked
from kevlar_testing.plugins import lockstep
from kevlar_testing.waiting import eventually
from sglang_kevlar.chaos.protocol import CorruptKVCommand, CorruptWeightsCommand
from sglang_kevlar.integrity.candidates import CACHED_PROBE_TOKENS
from sglang_kevlar.integrity.kv_audit import PIECE_TOKENS
from sglang_kevlar.pod_protocol.corruption_report import CORRUPTION_FIELD
from sglang_kevlar.pod_protocol.sibling_report import REPORT_HEADER

pytestmark = pytest.mark.gate

PREFIX = tokens(400, 1)
PROMPTS = [PREFIX + tokens(40, seed) for seed in range(2, 6)]
NEW_TOKENS = 24
#: tokens of a response that outlasts an audit and its repair
LONG_RESPONSE = 1000


def ask(server: Server, number: int, **fields) -> Response:
    return generate(server.url, PROMPTS, number % len(PROMPTS), NEW_TOKENS, **fields)


def baselines(server: Server) -> list[Response]:
    return [ask(server, number) for number in range(len(PROMPTS))]


def is_healthy(response: Response, expected: list[Response]) -> bool:
    baseline = expected[response.prompt]
    return response.output_ids == baseline.output_ids and response.logprobs == pytest.approx(
        baseline.logprobs, abs=1e-3
    )


def metric(server: Server, name: str, *labels: str) -> float:
    lines = [line for line in server.get("/metrics").text.splitlines() if line.startswith((f"{name}{{", f"{name} "))]
    return sum(float(line.split()[-1]) for line in lines if all(label in line for label in labels))


def report_to_routers(server: Server) -> dict[str, object] | None:
    return httpx.get(f"{server.url}/v1/loads", headers={REPORT_HEADER: b"1"}, timeout=60).json()[CORRUPTION_FIELD]


def test_noise_in_a_shared_prefix_is_repaired_with_default_flags(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", "--enable-metrics", "--allow-chaos", groups=1) as server:
        expected = baselines(server)
        with Clients(2, lambda number: ask(server, number)) as clients:
            server.wait(lambda status: status["integrity"]["audits"]["healthy"] > 1, "an audit of the healthy prefix")
            inject(server, 0, CorruptKVCommand(fill="noise"))
            corrupted_at = time.monotonic()
            [finding] = wait_repaired(server)
            print(f"repaired after {time.monotonic() - corrupted_at:.1f} s")
            after = clients.next_responses(8)

        assert all(is_healthy(response, expected) for response in after)
        wrong = {response.rid for response in clients.responses if not is_healthy(response, expected)}
        assert wrong and wrong <= set(finding["rids"])
        assert {rid for event in events(server, "affected_requests") for rid in event["rids"]} == set(finding["rids"])
        assert not {response.rid for response in after} & set(finding["rids"])
        assert metric(server, "sglang_kevlar_audits_total", 'kind="kv"', 'result="corrupt"') == 1
        assert "silent corruption (KV cache audit" in ctl(server, "status").stdout

        # Neither the next rank nor its store brings the noise back.
        server.kill(0)
        server.wait_ready()
        assert all(is_healthy(response, expected) for response in baselines(server))


@pytest.mark.slow
@pytest.mark.parametrize("model", ["llama-f32", "qwen3.5-f32", "gpt-oss-f32"])
def test_a_long_context_is_recomputed_in_pieces_that_build_on_each_other(models: Path, tmp_path: Path, model) -> None:
    length = 6 * PIECE_TOKENS + 100
    with Server(models / model, tmp_path / "log", groups=1) as server:
        # SGLang keeps a sliding window only where a request has ended, and the probe begins before the context's end.
        prompt = tokens(length, 1)
        for end in (length - 2 * CACHED_PROBE_TOKENS, length):
            generate(server.url, [prompt[:end]], 0, 2, return_logprob=False)
        assert ("kv", "healthy") in {(row["kind"], row["result"]) for row in audit(server)}
        prefills = [int(each) for each in re.findall(r"#new-token: (\d+)", server.log.read_text())]
        of_audit = prefills[prefills.index(max(prefills)) + 1 :]
        assert sum(of_audit) >= length and max(of_audit) <= 2 * PIECE_TOKENS, of_audit


@pytest.fixture(scope="module")
def two_groups(models: Path, tmp_path_factory):
    flags = ["--allow-chaos", "--enable-metrics", "--log-requests", "--chunked-prefill-size", "128"]
    flags += ["--enable-lora", "--lora-paths", f"adapter={models / 'lora'}", "--max-lora-rank", "16"]
    flags += ["--enable-response-store"]
    with Server(models / "llama-f32", tmp_path_factory.mktemp("audits") / "log", *flags) as server:
        yield server


def test_an_audit_leaves_no_trace_in_cache_metrics_or_request_log(two_groups: Server) -> None:
    server = two_groups
    flush(server)
    for number in range(3):
        ask(server, number, cache_salt="tenant", lora_path="adapter")
    counters = ("sglang:prompt_tokens_total", "sglang:generation_tokens_total", "sglang:num_requests_total")
    before, logged = [metric(server, name) for name in counters], server.log.read_text().count("Receive: obj=")

    result = ctl(server, "audit", "--json")

    assert result.returncode == 0, result.stderr
    # A KV audit has a result only if its probe has found the KV of this salt and adapter.
    assert {(row["kind"], row["result"]) for row in json.loads(result.stdout)} - {("kv", "inconclusive")} == {
        ("known_answer", "healthy"),
        ("kv", "healthy"),
    }
    assert [metric(server, name) for name in counters] == before and min(before) > 0
    assert server.log.read_text().count("Receive: obj=") == logged > 0
    assert ask(server, 0).meta_info["cached_tokens"] == 0


def test_a_running_request_is_marked_and_survives_the_discard(two_groups: Server) -> None:
    server, earlier = two_groups, len(findings(two_groups))
    flush(server)
    expected = baselines(server)
    body = {"rid": "long", "input_ids": PROMPTS[0], "stream": True}
    body["sampling_params"] = {"max_new_tokens": LONG_RESPONSE, "temperature": 0, "ignore_eos": True}
    with httpx.stream("POST", f"{server.url}/generate", json=body, timeout=300) as stream:
        lines = iter(EventReader(stream))
        assert "kevlar" not in next(lines)["meta_info"]
        group = server.serving_group()
        inject(server, group, CorruptKVCommand(fill="noise"))

        audit(server)  # a background audit may be first

        [finding] = wait_repaired(server, earlier)
        marked = next(event for event in lines if "kevlar" in event["meta_info"])
        *_, last = lines
    assert marked["meta_info"]["completion_tokens"] < len(last["output_ids"]) == LONG_RESPONSE
    assert last["meta_info"]["finish_reason"].items() >= {"type": "length", "length": LONG_RESPONSE}.items()
    assert (finding["group"], finding["kind"]) == (group, "kv") and "long" in finding["rids"]
    assert f"worker group {group} has corrupt KV" in last["meta_info"]["kevlar"]["corruption"]
    assert all(is_healthy(response, expected) for response in baselines(server))


def test_a_flush_is_never_refused_because_of_a_probe(two_groups: Server) -> None:
    server = two_groups

    def slow_down(step_s: float | None) -> None:
        httpx.post(f"{server.url}/slow_down", json={"forward_sleep_time": step_s}, timeout=60).raise_for_status()

    flush(server)  # so that the only probe is the known answer, which takes nine steps
    slow_down(0.5)
    try:
        before = lockstep.steps()
        with ThreadPoolExecutor(1) as pool:
            rows = pool.submit(audit, server)
            eventually(lambda: lockstep.steps() > before, 60)
            response = httpx.post(f"{server.url}/flush_cache", timeout=60)
    finally:
        slow_down(None)
    assert response.status_code == 200, response.text
    assert any(row.get("reason", "").startswith("the probe was aborted") for row in rows.result()), rows.result()


def test_a_replica_with_damaged_weights_is_marked_while_it_is_the_last_and_else_restarted(two_groups: Server) -> None:
    server, earlier = two_groups, len(findings(two_groups))
    flush(server)
    expected = baselines(server)
    assert all(row["result"] == "healthy" for row in audit(server) if row["kind"] == "known_answer")
    epoch = server.group(1)["epoch"]
    discards = server.log.read_text().count("Discarded the KV cache")
    assert ctl(server, "drain", "0").returncode == 0
    inject(server, 1, CorruptWeightsCommand())

    def has_discarded(_: object) -> bool:
        audit(server)
        return server.log.read_text().count("Discarded the KV cache") > discards

    server.wait(has_discarded, "a finding")
    result = ctl(server, "audit")
    assert result.returncode == 5 and "corrupt" in result.stdout, result
    [finding] = findings(server)[earlier:]
    assert (finding["group"], finding["kind"], finding["state"]) == (1, "known_answer", "reported")
    assert (server.group(1)["state"], server.group(1)["epoch"]) == ("ready", epoch)
    server.wait(lambda _: audit(server) and report_to_routers(server), "the report to routers")
    marked = ask(server, 0)
    assert marked.meta_info["cached_tokens"] == 0
    assert server.log.read_text().count("Discarded the KV cache") == discards + 1
    assert "wrong answer" in marked.meta_info["kevlar"]["corruption"] and not is_healthy(marked, expected)
    check_each_api_has_the_mark(server, "corruption")
    assert "corruption" in marks_of_a_background_response(server)

    assert ctl(server, "undrain", "0").returncode == 0
    audit(server)
    eventually(lambda: "Worker group 1 leaves service" in server.log.read_text(), 60)
    with ThreadPoolExecutor(4) as pool:
        responses = list(pool.map(lambda number: ask(server, number), range(24)))
    assert all(is_healthy(each, expected) for each in responses)
    assert not any("corruption" in each.meta_info.get("kevlar", {}) for each in responses)
    [finding] = wait_repaired(server, earlier)
    assert marked.rid in finding["rids"] and server.group(1)["epoch"] == epoch + 1
    assert report_to_routers(server) is None
    assert ctl(server, "drain", "0").returncode == 0
    assert all(is_healthy(each, expected) and "kevlar" not in each.meta_info for each in baselines(server))
    assert ctl(server, "undrain", "0").returncode == 0


@pytest.mark.slow
def test_a_drain_a_finding_and_the_known_answer_outlive_the_frontend(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", "--allow-chaos", "--on-corruption", "report") as server:
        expected = baselines(server)
        audit(server)
        inject(server, 1, CorruptWeightsCommand())
        server.wait(lambda _: any(row["result"] == "corrupt" for row in audit(server)), "a wrong answer")
        assert ctl(server, "drain", "1").returncode == 0
        uptime_s = server.status()["uptime_s"]
        os.kill(server.frontend_pid(), signal.SIGKILL)
        server.wait(lambda s: s["uptime_s"] < uptime_s and s["groups"][0]["state"] == "ready", "the next frontend")
        assert server.group(1)["drained_by"] == ["operator"]
        assert [(finding["group"], finding["state"]) for finding in findings(server)] == [(1, "reported")]
        assert all(is_healthy(response, expected) for response in baselines(server))
        server.wait(lambda _: any(row["result"] == "corrupt" for row in audit(server)), "the wrong answer again")
        assert ctl(server, "restart", "1").returncode == 0
        assert [finding["group"] for finding in wait_repaired(server)] == [1]


@pytest.mark.parametrize("groups", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_corrupt_shared_weights_are_loaded_again(models: Path, tmp_path: Path, groups: int) -> None:
    with Server(models / "llama-f32", tmp_path / "log", "--on-corruption", "restart", groups=groups) as server:
        expected = baselines(server)
        assert all(row["result"] == "healthy" for row in audit(server) if row["kind"] == "known_answer")
        with Clients(2, lambda number: ask(server, number)) as clients:
            zero_shared_weights(server, "layers.0.mlp.down_proj.weight")
            clients.next_responses(1)
            audit(server)
            found = wait_repaired(server)
            after = clients.next_responses(8)

        assert all(is_healthy(response, expected) for response in after)
        wrong = {response.rid for response in clients.responses if not is_healthy(response, expected)}
        assert wrong and wrong <= {rid for finding in found for rid in finding["rids"]}
        assert "The shared weights do not match their checksums" in server.log.read_text()
        assert {group["state"] for group in server.status()["groups"]} == {"ready"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "groups"),
    [
        pytest.param(["--keep-kv", "off"], 2, id="shadows"),
        pytest.param(["--pp-size", "2"], 1, id="pipeline"),
        pytest.param(["--tp-size", "2", "--page-size", "16"], 1, id="two ranks"),
        pytest.param(["--tokenizer-worker-num", "2"], 1, id="two frontends"),
    ],
)
def test_other_layouts_repair_noise(models: Path, tmp_path: Path, flags: list[str], groups: int) -> None:
    with Server(models / "llama-f32", tmp_path / "log", "--allow-chaos", *flags, groups=groups) as server:
        if groups > 1:
            wait_linked(server)
        expected = baselines(server)
        with Clients(2, lambda number: ask(server, number)) as clients:
            clients.next_responses(16)
            for group in range(groups):
                inject(server, group, CorruptKVCommand("noise"))
            clients.next_responses(4)
            audit(server)
            wait_repaired(server)
            after = clients.next_responses(8)
        assert all(is_healthy(response, expected) for response in after)
        wrong = {response.rid for response in clients.responses if not is_healthy(response, expected)}
        assert wrong and wrong <= {rid for event in events(server, "affected_requests") for rid in event["rids"]}


@pytest.mark.slow
def test_noise_in_a_remote_group_is_repaired(models: Path, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    with ExitStack() as stack:
        server = Server(models / "llama-f32", tmp_path / "log", "--allow-chaos", *cluster.listen, groups=1)
        stack.enter_context(server)
        remote = cluster.join("remote")
        stack.callback(remote.stop)
        remote.wait_ready(server)
        group = remote.group(server)
        assert ctl(server, "drain", "0").returncode == 0
        expected = baselines(server)
        inject(server, group["id"], CorruptKVCommand("noise"))
        server.wait(lambda _: not is_healthy(ask(server, 0), expected) or findings(server), "a wrong response")
        audit(server)
        assert [finding["group"] for finding in wait_repaired(server)] == [group["id"]]
        assert all(is_healthy(response, expected) for response in baselines(server))


@pytest.mark.slow
def test_a_pod_with_damaged_weights_is_restarted_beside_its_sibling(models: Path, tmp_path: Path) -> None:
    """With two frontends, a link or a router's poll may reach one that does not audit."""
    with running_siblings(2, models / "llama-f32", tmp_path, "--allow-chaos", "--tokenizer-worker-num", "2") as pods:
        damaged, peer = (pod.server for pod in pods)
        expected = baselines(damaged)
        audit(damaged)
        inject(damaged, 0, CorruptWeightsCommand())
        with pods[0].faults.slow_restarts():
            damaged.wait(lambda status: status["groups"][0]["drained_by"] or not audit(damaged), "it leaves service")
            eventually(lambda: all(report_to_routers(damaged) for _ in range(8)), 60)
            assert is_healthy(ask(damaged, 0), expected) and not lenders_in(peer.status())
        wait_repaired(damaged)
        wait_for_siblings(pods)
        assert is_healthy(ask(damaged, 0), expected)
        assert [server.group(0)["epoch"] for server in (damaged, peer)] == [2, 1]


@pytest.mark.slow
def test_the_chaos_scenario_writes_noise_and_sees_its_repair(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", "--allow-chaos") as server:
        assert run_chaos(server, "silent", tmp_path / "out", timeout=400)["faults"] == {"corrupt rank": 1}


@pytest.mark.slow
def test_the_router_names_the_one_of_three_workers_with_damaged_weights(models: Path, tmp_path: Path) -> None:
    matrix = "layers.0.mlp.down_proj.weight"
    one_of_three_workers_is_named(models / "llama-f32", matrix, "float32", tmp_path, "relay", "token")
