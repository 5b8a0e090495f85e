"""After an exception the ranks begin the next epoch in the same processes, and any doubt means new processes."""

from __future__ import annotations

import json
import random
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest

from kevlar_testing import warm
from kevlar_testing.e2e.batch_faults import ILLEGAL_ACCESS, OUT_OF_MEMORY, BatchFaults
from kevlar_testing.e2e.cases import Answer, Case
from kevlar_testing.e2e.joined import Cluster
from kevlar_testing.e2e.raised_faults import (
    DELAY_S,
    IN_LAYER,
    IN_LOGITS,
    IN_RESULT,
    IN_SAMPLER,
    NEW_TOKENS,
    WORN_PROMPT_TOKENS,
    RaisedFaults,
)
from kevlar_testing.e2e.resets import FLAGS, MARKED, NO_AUDITS, TP_2, last_recovery, ranks, servers, through
from kevlar_testing.e2e.server import ON_GPU, Server
from kevlar_testing.e2e.single_group import HOST_TIER
from kevlar_testing.e2e.speculation import command_line
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import (
    RECOMPUTED,
    assert_same,
    flush,
    request,
    run_all,
    tokens,
)
from kevlar_testing.gpu_simulated import compiled
from kevlar_testing.waiting import eventually
from sglang_kevlar.ctl.tables import format_failovers

pytestmark = [pytest.mark.gate, pytest.mark.timeout(900)]
slow = pytest.mark.slow


@pytest.fixture
def faults(tmp_path: Path) -> RaisedFaults:
    return RaisedFaults(tmp_path / "faults")


@pytest.fixture
def serve(models: Path, tmp_path: Path) -> Iterator[Callable[..., Server]]:
    with servers(models, tmp_path) as start:
        yield start


def mixed_cases() -> list[Case]:
    """Greedy and seeded, with grammars and penalties. The marked request runs longest."""
    seeded = {"temperature": 0.9, "top_p": 0.95, "sampling_seed": 5}
    penalties = {"frequency_penalty": 0.5, "repetition_penalty": 1.3, "min_new_tokens": 8, "logit_bias": {"70": 2.0}}
    return [
        MARKED,
        request(tokens(90, 2), 40, sampling=seeded | penalties),
        request(tokens(50, 3), 40, sampling={"regex": "([a-z]{2,5} ){40}", "ignore_eos": False}),
        request(tokens(30, 4), 30, sampling=seeded | {"regex": "([0-9]{3},){40}", "ignore_eos": False}),
    ]


def usage(pid: int) -> tuple[int, int, int]:
    """MiB, threads and descriptors, once the threads of the last epoch have ended."""
    process, samples = psutil.Process(pid), []
    for _ in range(10):
        samples.append((process.memory_info().rss >> 20, process.num_threads(), process.num_fds()))
        time.sleep(0.2)
    return tuple(map(min, zip(*samples, strict=True)))


class Fuzzer:
    """Plants one exception after the other in a lone replica. It alone has no probation."""

    def __init__(self, serve: Callable[..., Server], folder: Path, tp_size: int) -> None:
        self.faults = RaisedFaults(folder / "faults", has_probation=False)
        flags = ("--tp-size", str(tp_size), "--enable-deterministic-inference", "--chunked-prefill-size", "256")
        self._server = serve(self.faults, *flags, "--disable-features", "batch-limit")
        self.faults.record_calls()
        self._expected = run_all(self._server, mixed_cases())

    def raise_in(self, function: str, tokens: int) -> tuple[str, str] | None:
        """Returns the recovery; None if the function was not called any more, or SGLang has caught the exception."""
        server, faults = self._server, self.faults
        failovers, loads = len(server.status()["failovers"]), faults.loads
        faults.plant(function, tokens=tokens, error="planted, as with --allow-chaos")  # which prevents safe mode
        answers = run_all(server, mixed_cases())
        faults.clear()
        differences = [*map(Answer.difference, self._expected, answers)]
        assert not any(differences), (function, differences)
        if len(server.status()["failovers"]) == failovers:
            return None
        method, reason = last_recovery(server)
        print(method, reason, function, server.status()["failovers"][-1]["stall_ms"], flush=True)
        assert (faults.loads == loads) == (method == "reset"), function
        is_shared = all(map(faults.has_struck, range(len(ranks(server)))))
        return method, reason if is_shared else "not all ranks have raised"


def test_exceptions_on_all_ranks_change_no_response_and_load_no_weights(serve, tmp_path) -> None:
    fuzzer = Fuzzer(serve, tmp_path, tp_size=2)
    assert fuzzer.raise_in(IN_SAMPLER, tokens=0) == fuzzer.raise_in(IN_RESULT, tokens=10) == ("reset", "off")


@slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize(("tp_size", "share"), [(1, 0.98), (2, 0.92)], ids=["TP 1", "TP 2"])
def test_100_exceptions_in_random_functions_of_sglang_change_no_response(serve, tmp_path, tp_size, share) -> None:
    """Together, 95 % reset. Two ranks may first call a function at different places, which rules a reset out."""
    fuzzer, chance, outcomes = Fuzzer(serve, tmp_path, tp_size), random.Random(tp_size), Counter()
    functions = sorted(set.intersection(*(fuzzer.faults.called(rank) for rank in range(tp_size))))
    assert len(functions) > 300
    while outcomes.total() < 100:
        if outcome := fuzzer.raise_in(chance.choice(functions), tokens=chance.choice([0, 0, 1, 10, 25])):
            outcomes[outcome] += 1
    print(len(functions), "functions:", outcomes)
    exempt = outcomes["new_processes", "in_layers"] + outcomes["new_processes", "not all ranks have raised"]
    assert outcomes["reset", "off"] >= share * (outcomes.total() - exempt) > 0, outcomes


@slow
@pytest.mark.parametrize("flags", [(), TP_2], ids=["TP 1", "TP 2"])
def test_memory_threads_and_descriptors_stay_flat_over_many_resets(serve, tmp_path, flags) -> None:
    """A detokenizer's crash needs no explanation, so the probation can stay on."""
    server, cases = serve(RaisedFaults(tmp_path / "faults"), *flags), mixed_cases()
    pids, levels = ranks(server), []
    for number in range(30):
        streams = Streams(server, cases)
        streams.wait(3)
        server.kill(0, "detokenizer")
        assert not any(answer.error for answer in streams.answers())
        server.wait_ready()
        if number in (4, 29):
            levels.append([usage(pid) for pid in pids])
    print(levels)
    assert ranks(server) == pids
    for (mib, threads, descriptors), later in zip(*levels, strict=True):
        assert later[0] < mib + 25 and later[1] <= threads + 1 and later[2] <= descriptors + 1, levels


@slow
def test_a_reset_keeps_the_kv_and_is_reported_and_a_second_exception_needs_new_processes(serve, faults) -> None:
    server = serve(faults)
    expected = MARKED.run(server.url)
    faults.plant(IN_SAMPLER, error=OUT_OF_MEMORY, tokens=40)
    assert through(server, expected, "reset", "off").recomputed <= RECOMPUTED and faults.loads == 1
    faults.plant(IN_RESULT)
    through(server, expected, "new_processes", "probation")
    table, metrics = format_failovers(server.status()["failovers"]), server.get("/metrics").text
    assert "new processes (no reset: the exception came within 10 minutes of a reset" in table
    assert 'sglang_kevlar_recoveries_total{group="0",method="reset",reason="off"} 1.0' in metrics
    assert 'sglang_kevlar_recoveries_total{group="0",method="new_processes",reason="probation"} 1.0' in metrics

    assert httpx.post(f"{server.url}/kevlar/groups/0/restart", timeout=120).is_success
    server.wait(lambda status: len(status["failovers"]) == 3, "the restart")
    assert last_recovery(server) == ("new_processes", "operator")
    server.wait_ready()
    faults.plant(IN_LOGITS)
    through(server, expected, "reset", "off")


@slow
@pytest.mark.parametrize("sig", [signal.SIGKILL, signal.SIGSTOP], ids=["crash", "hang"])
def test_only_the_detokenizer_is_replaced_when_it_fails(serve, faults, sig) -> None:
    server = serve(faults, *TP_2)
    case, before = request(tokens(100, 1), 400), ranks(server)
    expected, streams = case.run(server.url), Streams(server, [case])
    streams.wait()
    server.kill(0, "detokenizer", sig)
    assert_same([expected], streams.answers())
    assert last_recovery(server) == ("reset", "off") and ranks(server) == before and faults.loads == 2


@slow
def test_a_doubt_of_a_rank_means_new_processes(serve, faults, models) -> None:
    server = serve(faults)
    expected = MARKED.run(server.url)
    faults.plant(IN_LAYER)
    through(server, expected, "new_processes", "in_layers")
    faults.plant(IN_SAMPLER, error=ILLEGAL_ACCESS)
    through(server, expected, "new_processes", "device")
    server.kill(0)  # a crash from outside ends the series of crashes, which would lead to safe mode
    server.wait_ready()
    assert last_recovery(server) == ("new_processes", "failure_type")
    faults.plant(IN_RESULT, damage="sticky error")
    through(server, expected, "new_processes", "device")
    faults.plant(IN_RESULT, damage="busy device after the search")
    through(server, expected, "new_processes", "device")
    server.kill(0)
    server.wait_ready()
    faults.plant(IN_RESULT, damage="busy device")
    through(server, expected, "new_processes", "failure_type")  # the search for a poison request hangs
    httpx.post(f"{server.url}/kevlar/features/reset/disable").raise_for_status()
    faults.plant(IN_RESULT)
    through(server, expected, "new_processes", "feature")


@slow
def test_changed_settings_rule_a_reset_out(serve, faults) -> None:
    server = serve(faults)
    httpx.post(f"{server.url}/slow_down", json={"forward_sleep_time": 0.001}).raise_for_status()
    expected = MARKED.run(server.url)
    faults.plant(IN_RESULT)
    through(server, expected, "new_processes", "changed_state")


@slow
@pytest.mark.parametrize("setup", ["plain", "NGRAM", "EAGLE", "HiCache", "LoRA"])
def test_no_kept_part_uses_a_replaced_one(serve, faults, models, setup) -> None:
    others = {"plain": (), "HiCache": HOST_TIER, "LoRA": ("--lora-paths", f"one={models / 'lora'}")}
    server = serve(faults, *(others[setup] if setup in others else command_line(models, setup)))
    expected = MARKED.run(server.url)
    faults.examine_resets()
    faults.plant(IN_RESULT)
    through(server, expected, "reset", "off")
    assert faults.findings == [[]]
    if setup == "NGRAM":
        corpus = {"corpus_id": "one", "documents": ["The capital of France is Paris."]}
        assert httpx.post(f"{server.url}/add_external_corpus", json=corpus, timeout=60).json()["success"]
        assert len(server.status()["failovers"]) == 1


@slow
def test_a_restarted_rank_that_rounds_differently_from_the_first_one_resets(serve, faults) -> None:
    server = serve(faults, model="llama-bf16")
    server.kill(0)  # the next process has the reference from the first one
    server.wait_ready()
    before = ranks(server)
    faults.plant(IN_RESULT, damage="rounding")
    assert MARKED.run(server.url).done
    assert last_recovery(server) == ("reset", "off") and ranks(server) == before


@slow
def test_a_fault_that_only_batches_without_logprobs_have_means_new_processes(serve, faults) -> None:
    server = serve(faults)
    expected = MARKED.run(server.url)
    faults.plant(IN_RESULT, damage="tokens without logprobs")
    through(server, expected, "new_processes", "canary")
    assert "without logprobs" in server.status()["failovers"][-1]["recovery"]["explanation"]


@slow
def test_a_canary_that_differs_means_new_processes(serve, faults) -> None:
    server = serve(faults)
    expected = MARKED.run(server.url)
    server.kill(0)  # the next process has the reference from the first one
    server.wait_ready()
    faults.plant(IN_RESULT, damage="weights")
    through(server, expected, "new_processes", "canary")
    assert server.log.read_text().count("reset passed") == 2, "the reference is recorded again only after a mismatch"


@slow
def test_a_finding_of_corruption_means_new_processes(models, tmp_path, faults) -> None:
    with Server(models / "llama-f32", tmp_path / "log", *FLAGS, groups=1, env=faults.environment) as server:
        expected = MARKED.run(server.url)
        httpx.post(f"{server.url}/kevlar/audit", timeout=120).raise_for_status()
        faults.plant(damage="weights")
        MARKED.run(server.url)
        assert "corrupt" in httpx.post(f"{server.url}/kevlar/audit", timeout=120).text
        server.wait(lambda _: "Discarded the KV cache" in server.log.read_text(), "the discard", 60)
        faults.plant(IN_SAMPLER, tokens=0)
        through(server, expected, "new_processes", "corruption")
        assert {"group": 0, "feature": "reset", "state": "on", "cause": "", "reason": ""} in server.status()["features"]


@slow
@pytest.mark.parametrize(
    "at", [("", IN_RESULT), (IN_RESULT, ""), (IN_SAMPLER, IN_RESULT)], ids=["rank 1", "rank 0", "different places"]
)
def test_an_exception_that_the_ranks_do_not_share_ends_the_epoch_at_once_and_means_new_processes(serve, faults, at):
    server = serve(faults, *TP_2)
    expected = MARKED.run(server.url)
    faults.plant(*at, error="a bug of one rank")
    through(server, expected, "new_processes", "ranks_differ")
    (failover,) = server.status()["failovers"]
    assert failover["kind"] == "report" and "RuntimeError: a bug of one rank" in failover["cause"]
    assert "in process_batch_result_decode" in server.log.read_text()


@slow
def test_an_exception_on_the_second_rank_is_logged_also_without_resets(serve, faults) -> None:
    server = serve(faults, *TP_2, "--disable-features", "reset")
    expected = MARKED.run(server.url)
    faults.plant("", IN_RESULT, error="a bug of one rank")
    through(server, expected, "new_processes", "feature")
    assert server.status()["failovers"][0]["kind"] != "hang"
    assert "RuntimeError: a bug of one rank" in server.log.read_text()


@slow
def test_no_request_is_refused_for_what_only_a_worn_process_did(serve, faults) -> None:
    server = serve(faults)
    long = [request(tokens(WORN_PROMPT_TOKENS + 20, seed), 8) for seed in range(10, 16)]
    expected, marked = run_all(server, long), MARKED.run(server.url)
    faults.plant(IN_RESULT, damage="worn")
    through(server, marked, "reset", "off")
    assert_same(expected, [case.run(server.url) for case in long])
    assert last_recovery(server) == ("new_processes", "probation") and len(server.status()["failovers"]) == 2


@slow
def test_poison_requests_that_hit_the_same_bug_cost_a_reset_each(serve, faults) -> None:
    server = serve(faults)
    innocent, before = request(tokens(50, 9), 300), ranks(server)
    expected = innocent.run(server.url)
    faults.plant(IN_RESULT, tokens=5, always=True)
    for seed in range(3):
        streams = Streams(server, [innocent])
        streams.wait(1)
        assert "crashes the scheduler" in request(tokens(20, seed), NEW_TOKENS).run(server.url).error
        assert_same([expected], streams.answers())
        assert last_recovery(server) == ("reset", "off")
    assert ranks(server) == before and len(server.status()["failovers"]) == 3


@slow
def test_an_exception_that_the_load_explains_resets_also_soon_after_a_reset(serve, tmp_path) -> None:
    faults = BatchFaults(tmp_path / "faults")
    server = serve(faults, "--chunked-prefill-size", "1024")
    before = ranks(server)
    server.kill(0, "detokenizer")
    server.wait_ready()
    faults.plant(OUT_OF_MEMORY, prefill_tokens=768)
    assert request(tokens(1000, 1), 8).run(server.url).done
    assert last_recovery(server) == ("reset", "off") and ranks(server) == before and server.status()["batch_limits"]


@slow
def test_requests_fail_over_at_once_while_their_replica_resets(serve, faults) -> None:
    server = serve(faults, "--tokenizer-worker-num", "2", groups=2)
    expected, before = MARKED.run(server.url), [ranks(server, group) for group in (0, 1)]
    faults.plant(IN_RESULT)
    assert_same([expected], [MARKED.run(server.url)])
    server.wait(lambda status: sum(group["epoch"] for group in status["groups"]) == 3, "the next epoch")
    server.wait_ready()
    assert [ranks(server, group) for group in (0, 1)] == before
    (line,) = (line for line in server.log.read_text().splitlines() if '"event":"redirect"' in line)
    redirect = json.loads(line[line.index("{") :])
    assert redirect["group"] != redirect["from_group"]
    assert_same([expected] * 8, run_all(server, [MARKED] * 8))


@slow
def test_a_remote_replica_resets(models, tmp_path, faults) -> None:
    cluster = Cluster(tmp_path)
    server = Server(models / "llama-f32", tmp_path / "log", *FLAGS[2:], *NO_AUDITS, *cluster.listen, groups=0)
    remote = cluster.join("remote", "--next-epoch", "off", env=faults.environment)
    try:
        remote.wait_ready(server)
        expected = MARKED.run(server.url)
        faults.plant(IN_RESULT)
        assert_same([expected], [MARKED.run(server.url)])
        assert last_recovery(server) == ("reset", "off") and faults.loads == 1
    finally:
        remote.stop()
        server.stop()


@slow
@pytest.mark.parametrize("reform", ["off", "on"])
def test_a_simulated_gpu_resets_unless_the_failure_has_leaked_its_memory(serve, tmp_path, reform) -> None:
    pytest.importorskip("cuda.bindings")
    if reason := compiled.why_not():
        pytest.skip(reason)
    compiled.library()
    faults = RaisedFaults(tmp_path / "faults", has_probation=False)
    env = {warm.BROKEN: "with_raised_faults_on_simulated_gpu", "KEVLAR_TEST_FULL_GPU": str(tmp_path / "full")}
    server = serve(faults, *ON_GPU, "--reform", reform, **env)
    expected = MARKED.run(server.url)
    faults.plant(damage="device memory")  # as a buffer that grows with the traffic
    MARKED.run(server.url)
    faults.examine_resets()
    faults.plant(IN_SAMPLER)
    through(server, expected, "reset", "off")
    assert faults.races == "" and faults.findings == [[]]
    faults.plant(IN_RESULT, damage="device memory")
    through(server, expected, "new_processes", "device_memory")
    if reform == "on":  # a rank that may not reset frees its scheduler instead
        before = ranks(server)
        httpx.post(f"{server.url}/kevlar/features/reset/disable").raise_for_status()
        assert_same([expected], [MARKED.run(server.url)])
        server.kill(0, "detokenizer")
        server.wait(lambda status: len(status["failovers"]) == 3, "the failure")
        assert last_recovery(server) == ("reform", "feature") and ranks(server) == before


# ---- a stuck scheduler


@pytest.mark.parametrize(
    ("damage", "evidence", "flags"),
    [
        ("KV slots", "nothing accounts for some KV slots", ()),
        ("rows", "is not admitted either", TP_2),
    ],
)
@slow
def test_a_scheduler_that_admits_nothing_is_reset(serve, faults, damage, evidence, flags) -> None:
    server = serve(faults, *flags, "--hang-timeout", "3")
    expected = MARKED.run(server.url)
    flush(server)
    faults.plant(damage=damage, tokens=0)
    through(server, expected, "reset", "off")
    assert evidence in server.status()["failovers"][0]["cause"]


@slow
def test_no_client_and_no_admin_call_makes_a_scheduler_count_as_stuck(serve, faults, models) -> None:
    hang_timeout_s = 2
    server = serve(faults, "--hang-timeout", str(hang_timeout_s), "--enable-streaming-session")
    expected = MARKED.run(server.url)

    def call(path: str, **body: Any) -> Any:
        return httpx.post(f"{server.url}/{path}", json=body, timeout=120).raise_for_status().json()

    def wait_for_a_verdict() -> None:
        time.sleep(hang_timeout_s + 6)

    streams = Streams(server, [MARKED])
    streams.wait(1)
    call("pause_generation", mode="retract")
    call("release_memory_occupation")
    wait_for_a_verdict()
    call("resume_memory_occupation")
    call("update_weights_from_disk", model_path=str(models / "llama-f32"))
    call("continue_generation")
    assert_same([expected], streams.answers())

    sessions = [call("open_session", capacity_of_str_len=10_000, streaming=True) for _ in range(3)]
    for seed, session in enumerate(sessions):
        assert request(tokens(1200, seed), 2, session_params={"id": session}).run(server.url).done
    streams = Streams(server, [request(tokens(1500, 9), 4)])
    wait_for_a_verdict()
    for session in sessions:
        httpx.post(f"{server.url}/close_session", json={"session_id": session}).raise_for_status()
    streams.answers()
    assert server.status()["failovers"] == []


@slow
def test_requests_that_wait_for_a_prefetch_a_grammar_or_an_adapter_are_not_stuck(serve, faults, models, tmp_path):
    storage = ("--hicache-storage-backend", "file", "--hicache-storage-prefetch-policy", "wait_complete")
    adapters = ("--enable-lora", "--lora-paths", f"one={models / 'lora'}", "--max-device-loras", "1")
    flags = (*HOST_TIER, *storage, *adapters, "--hang-timeout", "2", "--shadow-memory", "0", "--page-size", "16")
    server = serve(faults, *flags, SGLANG_HICACHE_FILE_BACKEND_STORAGE_DIR=str(tmp_path / "kv"))
    stored = request(tokens(640, 5), 4, lora_path="one")
    stored.run(server.url)
    eventually(lambda: len([*(tmp_path / "kv").rglob("*.bin")]) >= 640 // 16, 60)
    slow_cases = {"slow storage": stored, "slow grammar": request(tokens(9, 6), 4, sampling={"regex": "a+"})}
    for damage, case in slow_cases.items():
        faults.plant(damage=damage)
        MARKED.run(server.url)
        flush(server)
        began = time.monotonic()
        assert case.run(server.url).done and time.monotonic() - began > DELAY_S, damage
    assert server.status()["failovers"] == []
