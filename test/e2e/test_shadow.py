"""KV cache replication (shadows) on real engines: the group that takes over reuses the KV of the crashed group."""

from __future__ import annotations

import json
import os
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import httpx
import pytest

from kevlar_testing import monitoring
from kevlar_testing.e2e.cases import Answer, Case
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import (
    CHECKS,
    RECOMPUTED,
    assert_same,
    check_little_is_recomputed,
    flush,
    request,
    run_all,
    run_through_a_kill,
    tokens,
    update,
    wait_linked,
)
from sglang_kevlar.config import keys
from sglang_kevlar.kv import transport

pytestmark = pytest.mark.gate

#: a restarted rank has an empty store, so all KV that it finds has come from the other group
COPIES = ("--keep-kv", "off")
BLANK = {"KEVLAR_TEST_BROKEN": "blank_shadow"}


def wait_shadowed(server: Server, group: int, shadowed: int = 0) -> None:
    """Wait until the group's shadow has no lag and holds at least ``shadowed`` tokens."""

    def complete(status: dict[str, Any]) -> bool:
        shadow = status["groups"][group]["shadow"] or {}
        linked = shadow.get("to") is not None
        return linked and shadow["lag_tokens"] == 0 and shadow["shadowed_tokens"] >= shadowed

    server.wait(complete, f"shadow of group {group}", 60)


#: Tokens of a response that is to be interrupted. The counters that show its progress are written twice a second.
ANSWER = 400


@pytest.fixture(scope="module")
def server(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    log = tmp_path_factory.mktemp("shadow") / "log"
    lora = ("--enable-lora", "--lora-paths", f"adapter={models / 'lora'}", "--max-lora-rank", "16")
    with Server(
        models / "llama-f32", log, *COPIES, "--enable-metrics", "--chunked-prefill-size", "1024", *lora, env=CHECKS
    ) as server:
        wait_linked(server)
        yield server


@pytest.mark.parametrize("each", [1, pytest.param(3, marks=pytest.mark.slow)])
@pytest.mark.timeout(900)
def test_little_is_recomputed_at_any_context_length(server: Server, each: int) -> None:
    """Uses requests of three context lengths, and ``each`` kills."""
    cases = [
        request(tokens(length, seed), 250)
        for length, count in ((512, 2 * each), (2048, each), (8192, each))
        for seed in range(length, length + count)
    ]
    check_little_is_recomputed(server, cases, rounds=each, generated=60, moved=2 * each)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_kv_is_replicated_again_after_a_failover(server: Server) -> None:
    """The surviving group replicates the migrated requests' KV to the restarted group, which then takes them over."""
    wait_linked(server)
    cases = [request(tokens(1000, seed), 3000) for seed in range(30, 34)]
    expected = run_all(server, cases)
    flush(server)
    streams = Streams(server, cases)
    streams.wait(100)
    first = server.serving_group()
    server.kill(first)
    lost = server.wait(lambda s: s["groups"][first]["state"] != "ready", "loss of the first group", 10)
    survivor = 1 - first
    before = lost["groups"][survivor]["shadow"]["sent_tokens"]
    wait_linked(server)
    # The new target is offered the KV of all running requests. The counters may be half a second old.
    offered = before + sum(len(case.body["input_ids"]) for case in cases)
    server.wait(lambda s: s["groups"][survivor]["shadow"]["sent_tokens"] >= offered, "snapshot", 60)
    streams.wait(max(streams.token_counts()) + ANSWER)
    server.wait(lambda s: s["groups"][survivor]["shadow"]["lag_tokens"] <= len(cases) * RECOMPUTED, "no lag", 60)
    assert server.group(survivor)["running"] == len(cases), "they ended too soon"
    server.kill(survivor)
    answers = streams.answers()
    assert_same(expected, answers)
    twice = [answer for answer in answers if answer.redirects == 2]
    assert twice
    # The count is the sum over both redirects.
    assert max(answer.recomputed for answer in twice) <= 2 * RECOMPUTED


def lose_the_cache_of(server: Server, first: Case) -> Answer:
    """Run a request; once its KV is shadowed, kill the group that ran it. Returns the response."""
    wait_linked(server)
    flush(server)
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(first.run, server.url)
        group = server.serving_group()
        answer = running.result()
    # Decode KV is copied in small batches, and the rest when the request finishes and the loop is idle.
    server.wait(lambda s: s["groups"][group]["running"] == 0 and s["groups"][group]["shadow"]["lag_tokens"] == 0, "lag")
    time.sleep(1.5)  # the counters are written twice a second
    wait_shadowed(server, group)
    server.kill(group)
    server.wait(lambda s: s["groups"][group]["state"] != "ready", "loss of the group", 10)
    return answer


def run_alone(server: Server, case: Case) -> Answer:
    """Run the case with all caches empty."""
    wait_linked(server)
    flush(server)
    return case.run(server.url)


@pytest.mark.feature_kill("replication")
def test_a_follow_up_turn_hits_the_prefix_that_the_lost_group_had(server: Server) -> None:
    prompt = tokens(1500, 1)
    wait_linked(server)
    before = [store(server.status(), group)["promoted_tokens"] for group in range(2)]
    answer = lose_the_cache_of(server, request(prompt, 100))
    follow_up = request([*prompt, *answer.token_ids[0], *tokens(20, 2)], 40)
    hit = follow_up.run(server.url)
    assert 1500 + 100 - RECOMPUTED <= hit.cached <= 1500 + 100
    survivor = 1 - server.status()["failovers"][-1]["group"]
    # The KV was promoted when the request arrived, or earlier because the group was idle.
    wanted = before[survivor] + 1500 - RECOMPUTED
    server.wait(lambda s: store(s, survivor)["promoted_tokens"] >= wanted, "promotion in the status", 10)
    # The second time, the prefix is in the group's own radix tree.
    assert follow_up.run(server.url).cached >= hit.cached
    cold = run_alone(server, follow_up)
    assert cold.cached == 0
    assert (cold.texts, cold.token_ids) == (hit.texts, hit.token_ids)


def store(status: dict[str, Any], group: int) -> dict[str, int]:
    """The counters of the KV that the group stores for other groups."""
    found: dict[str, int] = status["groups"][group]["shadow"]["store"]
    return found


def test_shadow_metrics_used_by_the_dashboard_are_exposed(server: Server) -> None:
    wait_linked(server)

    def are_there(_: dict[str, Any]) -> bool:
        missing = monitoring.missing(server.get("/metrics").text)
        return not any("_shadow_" in problem for problem in missing)

    server.wait(are_there, "metrics of the shadows, which follow their links", 10)


def test_adapters_stay_isolated_and_kv_of_an_unloaded_one_is_dropped(server: Server, models: Path) -> None:
    prompt = tokens(600, 7)
    adapted = lose_the_cache_of(server, request(prompt, 80, lora_path="adapter"))
    assert request(prompt, 80).run(server.url).cached == 0
    again = request(prompt, 80, lora_path="adapter").run(server.url)
    assert again.cached >= 600 - RECOMPUTED and again.token_ids == adapted.token_ids
    wait_linked(server)
    body = {"lora_name": "adapter"}
    httpx.post(f"{server.url}/unload_lora_adapter", json=body, timeout=60).raise_for_status()
    body["lora_path"] = str(models / "lora")
    httpx.post(f"{server.url}/load_lora_adapter", json=body, timeout=60).raise_for_status()
    reloaded = request(prompt, 80, lora_path="adapter").run(server.url)
    assert reloaded.cached == 0 and reloaded.token_ids == adapted.token_ids


def test_a_flush_reaches_the_shadow(server: Server) -> None:
    prompt = tokens(600, 5)
    with ThreadPoolExecutor(1) as pool:
        wait_linked(server)
        server.wait_idle()
        shadowed = [each["shadow"]["shadowed_tokens"] for each in server.status()["groups"]]
        running = pool.submit(request(prompt, 80).run, server.url)
        group = server.serving_group()
        running.result()
    wait_shadowed(server, group, shadowed[group] + len(prompt) - RECOMPUTED)
    flush(server)
    server.kill(group)
    server.wait(lambda s: s["groups"][group]["state"] != "ready", "loss of the group", 10)
    assert request(prompt, 80).run(server.url).cached == 0


def test_replicated_kv_is_not_used_with_other_weights(server: Server, models: Path, other_weights: Path) -> None:
    prompt = tokens(600, 6)
    before = lose_the_cache_of(server, request(prompt, 80))
    update(server, other_weights)
    other = request(prompt, 80).run(server.url)
    assert other.cached == 0 and other.token_ids != before.token_ids
    update(server, models / "llama-f32")
    wait_linked(server)
    again = request(prompt, 80).run(server.url)
    assert again.cached == 0 and again.token_ids == before.token_ids


LAYOUTS = [
    pytest.param("mla-f32", ("--page-size", "16"), id="MLA, page 16"),
    pytest.param("mla-f32", ("--tp-size", "2"), id="MLA, tp 2", marks=pytest.mark.slow),
    pytest.param("llama-f32", ("--tp-size", "2", "--page-size", "16"), id="tp 2, page 16", marks=pytest.mark.slow),
    pytest.param("llama-f32", ("--pp-size", "2"), id="pp 2", marks=pytest.mark.slow),
    pytest.param("moe-f32", ("--page-size", "64", "--disable-overlap-schedule"), id="page 64", marks=pytest.mark.slow),
]


@pytest.mark.parametrize(("model", "flags"), LAYOUTS)
@pytest.mark.timeout(900)
def test_every_layout_replicates_its_shards(models: Path, tmp_path: Path, model: str, flags: tuple[str, ...]) -> None:
    page = int(flags[flags.index("--page-size") + 1]) if "--page-size" in flags else 1
    with Server(models / model, tmp_path / "log", *COPIES, *flags, env=CHECKS) as server:
        wait_linked(server)
        cases = [request(tokens(700, seed), ANSWER) for seed in range(6)]
        expected = run_all(server, cases)
        if model == "mla-f32":
            # Sent once, not by every TP rank. Bytes per token: layers * (latent + rotary width) * float size.
            layers = json.loads((models / model / "config.json").read_text())["num_hidden_layers"]
            shadows = [group["shadow"] for group in server.status()["groups"]]
            assert [shadow["sent_bytes"] for shadow in shadows] == [
                s["sent_tokens"] * layers * (64 + 16) * 4 for s in shadows
            ]
        flush(server)
        answers = run_through_a_kill(server, cases, generated=60)
        assert_same(expected, answers)
        recomputed = [answer.recomputed for answer in answers if answer.redirects]
        # A partial page is not in the radix tree.
        assert recomputed and max(recomputed) <= max(RECOMPUTED, page + 16), recomputed
        assert server.log.read_text(errors="replace").count("KV cache replication is off") == 0


@pytest.mark.slow
@pytest.mark.parametrize("name", ["tcp", "mooncake"])
@pytest.mark.timeout(900)
def test_kv_is_replicated_over_other_transports(models: Path, tmp_path: Path, name: str) -> None:
    """Two kills, so that a restarted group both receives and sends KV. TCP is authenticated with the cluster key."""
    try:
        transport.require(name)
    except transport.TransportError as error:
        pytest.skip(str(error))
    key = tmp_path / "key"
    key.touch(0o600)
    key.write_text(keys.generate())
    flags = ("--shadow-transport", name, "--cluster-key-file", str(key))
    with Server(models / "llama-f32", tmp_path / "log", *COPIES, *flags, env=CHECKS) as server:
        wait_linked(server)
        cases = [request(tokens(700, seed), 2 * ANSWER) for seed in range(6)]
        expected = run_all(server, cases)
        for _ in range(2):
            wait_linked(server)
            flush(server)
            answers = run_through_a_kill(server, cases, generated=60)
            assert_same(expected, answers)
            recomputed = [answer.recomputed for answer in answers if answer.redirects]
            assert recomputed and max(recomputed) <= RECOMPUTED, recomputed
        wait_linked(server)
        log = server.log.read_text(errors="replace")
        assert log.count("KV cache replication is off") == 0 and log.count("KV is replicated to") == log.count(
            f" by {name}"
        )


@pytest.mark.parametrize(
    "model",
    [
        "llama-bf16",
        pytest.param("mla-bf16", marks=pytest.mark.slow),
    ],
)
@pytest.mark.timeout(900)
def test_the_last_tokens_are_decoded_again_in_low_precision(models: Path, tmp_path: Path, model: str) -> None:
    """In bf16 a migrated request decodes the tokens whose KV is missing, with penalties, grammars and log-probs."""
    server = Server(models / model, tmp_path / "log", *COPIES, "--dtype", "bfloat16", env=CHECKS)
    fields: list[dict[str, Any]] = [
        {"sampling": {"frequency_penalty": 0.4, "presence_penalty": 0.2}},
        {"sampling": {"regex": r"([a-z]{1,6} ){60}"}},
        {"return_logprob": True},
        {"sampling": {"min_new_tokens": 150, "stop_token_ids": [11, 12, 13], "ignore_eos": False}},
        {"stream": False},
        {},
    ]
    with server:
        wait_linked(server)
        cases = [request(tokens(300, seed), ANSWER, **more) for seed, more in enumerate(fields)]
        answers = run_through_a_kill(server, cases, generated=60)
        moved = [answer for answer in answers if answer.redirects]
        assert moved and max(answer.recomputed for answer in moved) <= RECOMPUTED
        # `run` has checked that no delivered token changed. benchmark/shadow_rounding.py measures how often a
        # near-tie flips: in bf16 that depends on the rest of the batch.
        for case, answer in zip(cases, answers, strict=True):
            assert answer.done and not answer.error
            count = len(answer.token_ids[0])
            assert answer.choices[0].usage == [300, count]
            if case.body.get("return_logprob"):
                assert [entry[1] for entry in answer.choices[0].logprobs["output_token_logprobs"]] == answer.token_ids[
                    0
                ]
            assert count == ANSWER or answer.finish[0]["type"] == "stop"


def signal_all(pids: list[int], number: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):  # a rank replaces a store that seems to hang
            os.kill(pid, number)


@contextmanager
def crawling(pids: list[int]) -> Iterator[None]:
    """The processes run for a twentieth of the time."""
    ended = threading.Event()

    def crawl() -> None:
        while not ended.wait(0.01):
            signal_all(pids, signal.SIGSTOP)
            ended.wait(0.19)
            signal_all(pids, signal.SIGCONT)

    thread = threading.Thread(target=crawl)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


@pytest.mark.slow
@pytest.mark.parametrize("poisoned", [True, False])
@pytest.mark.timeout(600)
def test_an_audit_detects_a_corrupt_shadow(models: Path, tmp_path: Path, poisoned: bool) -> None:
    """An audited request is recomputed, so its response is correct whatever the shadow held."""
    env = {**CHECKS, **(BLANK if poisoned else {})}
    # With COPIES the ranks send the KV themselves, so that `blank_shadow` can corrupt it.
    with Server(models / "llama-f32", tmp_path / "log", "--shadow-audit", "1", *COPIES, env=env) as server:
        wait_linked(server)
        # Long enough to be still running when the counters show their progress.
        cases = [request(tokens(512, seed), 4 * ANSWER) for seed in range(2)]
        expected = run_all(server, cases)
        # One after the other: one request is audited at a time.
        for case, answer in zip(cases, expected, strict=True):
            wait_linked(server)
            flush(server)
            (moved,) = run_through_a_kill(server, [case], generated=60)
            assert moved.redirects == 1 and moved.recomputed >= 512
            assert_same([answer], [moved])
            # Find the survivor from the failover record, because both groups may be serving by now.
            group = 1 - server.status()["failovers"][-1]["group"]
            server.wait(lambda s, group=group: store(s, group)["audited_blocks"] >= 32, "an audit", 20)
            assert (store(server.status(), group)["wrong_blocks"] > 0) == poisoned
        assert ("differs from what the model computes" in server.log.read_text(errors="replace")) == poisoned


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_standby_promotes_the_kv_of_two_groups_before_both_crash(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", "--standby-groups", "1", groups=3, env=CHECKS) as server:
        wait_linked(server)
        cases = [request(tokens(1500, seed), 1500) for seed in range(4)]
        expected = run_all(server, cases)
        flush(server)
        time.sleep(1)  # the counters are written twice a second
        wait_linked(server)
        before = store(server.status(), 2)["promoted_ahead_tokens"]
        with ThreadPoolExecutor(len(cases)) as pool:
            running = [pool.submit(case.run, server.url) for case in cases]
            server.wait(lambda s: store(s, 2)["promoted_ahead_tokens"] >= before + 4 * 1500, "promotion ahead", 60)
            groups = server.wait(lambda s: all(g["running"] == 2 for g in s["groups"][:2]), "all run", 20)["groups"]
            assert groups[2]["running"] == 0 and [g["shadow"]["to"] for g in groups[:2]] == [2, 2]
            server.kill(0)
            server.kill(1)
            answers = [one.result() for one in running]
        assert_same(expected, answers)
        assert [answer.redirects for answer in answers] == [1] * 4
        assert max(answer.recomputed for answer in answers) <= RECOMPUTED


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_crashed_or_hung_store_costs_no_rank_and_is_filled_again(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", *COPIES, env=CHECKS) as server:
        wait_linked(server)
        cases = [request(tokens(300, seed), ANSWER) for seed in range(4)]
        expected = run_all(server, cases)
        for number in (signal.SIGKILL, signal.SIGSTOP):
            before = [group["shadow"]["resyncs"] for group in server.status()["groups"]]
            signal_all([server.store_pid(group) for group in range(2)], number)
            assert_same(expected, run_all(server, cases))
            for group, resyncs in enumerate(before):
                server.wait(lambda s: s["groups"][group]["shadow"]["resyncs"] > resyncs, "a new session", 60)  # noqa: B023
            wait_linked(server)
        assert not server.status()["failovers"]
        check_little_is_recomputed(server, cases, rounds=1, generated=60, moved=1)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_serving_is_unaffected_by_a_stalled_or_slow_standby(models: Path, tmp_path: Path) -> None:
    """Serving is unaffected while the target accepts no KV. When the target recovers, its shadow is completed."""
    flags = ("--standby-groups", "1", "--stop-grace", "600", "--hang-timeout", "600", "--page-size", "16")
    with Server(models / "llama-f32", tmp_path / "log", *COPIES, *flags, env=CHECKS) as server:
        wait_linked(server)
        cases = [request(tokens(700, seed), 150) for seed in range(6)]
        later = [request(tokens(700, seed), ANSWER) for seed in range(10, 16)]
        expected, expected_later = run_all(server, cases), run_all(server, later)
        flush(server)
        stopped = [server.store_pid(1), server.pid(1, "rank")]
        signal_all(stopped, signal.SIGSTOP)
        try:
            assert_same(expected, run_all(server, cases))
            # Longer than the sender waits for a reply before it begins a new session.
            assert_same(expected, run_all(server, cases))
        finally:
            signal_all(stopped, signal.SIGCONT)
        with crawling(stopped):
            assert_same(expected, run_all(server, cases))
        wait_shadowed(server, 0, shadowed=6 * 700)
        answers = run_through_a_kill(server, later, generated=60)
        assert_same(expected_later, answers)
        assert [answer.redirects for answer in answers] == [1] * 6
        assert max(answer.recomputed for answer in answers) <= RECOMPUTED
