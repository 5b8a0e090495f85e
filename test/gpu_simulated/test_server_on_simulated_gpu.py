"""A whole server on the simulated GPU, with a warm standby that takes over the weights and KV on the device."""

from __future__ import annotations

import base64
import json
import os
import pickle
import re
import signal
from pathlib import Path

import psutil
import pytest
import torch

from kevlar_testing import warm
from kevlar_testing.e2e import planted_models
from kevlar_testing.e2e.audits import ctl
from kevlar_testing.e2e.cases import Answer, Case
from kevlar_testing.e2e.live_weights import post
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import kill, run_through_a_kill
from kevlar_testing.e2e.streams import start_on
from kevlar_testing.e2e.token_requests import RECOMPUTED, flush, request, run_all, tokens, update, wait_linked
from kevlar_testing.gpu_simulated import compiled

pytestmark = pytest.mark.gate

FLAGS = ["--device", "cuda", "--attention-backend", "torch_native", "--sampling-backend", "pytorch"]
FLAGS += ["--dtype", "bfloat16", "--disable-cuda-graph", "--max-total-tokens", "4000", "--mem-fraction-static", "0.5"]


def waiting(server: Server) -> set[int]:
    """The processes of the warm standby, once it is ready."""
    server.wait(lambda s: s["groups"][0]["next_epoch"] == "ready", "the next epoch")
    pids = server.group(0)["pids"]
    return {child.pid for child in psutil.Process(pids["supervisor"]).children()} - set(pids["ranks"])


def went_on(server: Server, ahead: set[int]) -> bool:
    """Whether the group's ranks are the processes of the former warm standby."""
    return set(server.group(0)["pids"]["ranks"]) <= ahead


def begin_update(server: Server) -> None:
    head = torch.randn(2048, 128, generator=torch.Generator().manual_seed(1)) / 9
    weights = [("lm_head.weight", head), ("model.norm.weight", torch.linspace(0.5, 2, 128))]
    payload = base64.b64encode(pickle.dumps(weights)).decode()
    post(server, "/begin_weight_update")
    post(server, "/update_weights_from_tensor", serialized_named_tensors=[payload])


def differences(expected: list[Answer], answers: list[Answer]) -> list[str | None]:
    return [one.difference(other) for one, other in zip(expected, answers, strict=True)]


def run_with_new_weights(server: Server, cases: list[Case], updates: int) -> list[Answer]:
    """The responses, once the warm standby can adopt these weights."""
    answers = run_all(server, cases)
    found = "Persisted the updated weights"
    server.wait(lambda _: server.log.read_text().count(found) == updates, "the changed weights", 30)
    return answers


@pytest.mark.timeout(600)
@pytest.mark.feature_kill("gpu")
def test_groups_with_persistent_pools_replicate_their_kv_for_a_failover(models: Path, tmp_path: Path) -> None:
    pytest.importorskip("cuda.bindings")
    if reason := compiled.why_not():
        pytest.skip(reason)
    compiled.library()
    flags = [*FLAGS, "--keep-kv", "on"]
    env = {warm.BROKEN: "on_simulated_gpu", "KEVLAR_TEST_FULL_GPU": str(tmp_path / "full")}
    with Server(models / "llama-bf16", tmp_path / "log", *flags, env=env) as server:
        wait_linked(server)
        run_all(server, [request(tokens(600, seed), 20) for seed in (1, 2)])

        # A background audit may begin during any of these tests, and must pass too.
        audits = json.loads(ctl(server, "audit", "--json").stdout)
        assert not server.status()["failovers"]
        assert [row["result"] for row in audits if row["kind"] == "known_answer"] == ["healthy"] * 2
        assert {row["result"] for row in audits} <= {"healthy", "inconclusive"}

        streams = start_on(server, 0, [request(tokens(300, 3), 100)], 30)
        server.kill(0)
        (answer,) = streams.answers()
        assert (answer.error, answer.redirects, len(answer.token_ids[0])) == ("", 1, 100)
        assert answer.recomputed <= RECOMPUTED


@pytest.mark.timeout(600)
def test_with_default_flags_a_lone_replica_resumes_from_its_store(models: Path, tmp_path: Path) -> None:
    pytest.importorskip("cuda.bindings")
    if reason := compiled.why_not():
        pytest.skip(reason)
    compiled.library()
    env = {warm.BROKEN: "on_simulated_gpu", "KEVLAR_TEST_FULL_GPU": str(tmp_path / "full")}
    with Server(models / "llama-bf16", tmp_path / "log", *FLAGS, groups=1, env=env) as server:
        wait_linked(server)
        streams = start_on(server, 0, [request(tokens(300, 3), 80)])
        kill(server)
        (answer,) = streams.answers()
        assert (answer.error, answer.redirects, len(answer.token_ids[0])) == ("", 1, 80)
        assert answer.recomputed <= RECOMPUTED and len(server.status()["failovers"]) == 1


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_warm_standby_is_promoted_only_if_the_gpu_memory_is_valid(
    models: Path, other_weights: Path, tmp_path: Path
) -> None:
    pytest.importorskip("cuda.bindings")
    if reason := compiled.why_not():
        pytest.skip(reason)
    compiled.library()
    full = tmp_path / "full"
    full.touch()
    flags = [*FLAGS, "--keep-kv", "on", "--next-epoch", "on"]
    env = {warm.BROKEN: "on_simulated_gpu", "KEVLAR_TEST_FULL_GPU": str(full)}
    server = Server(models / "llama-bf16", tmp_path / "log", *flags, groups=1, env=env)
    try:
        server.wait_ready()
        no_room = "no warm standby for now: it may take 1.0 GiB of its GPU, of which 0.0 are free"
        server.wait(lambda _: no_room in server.log.read_text(), "word of the full GPU", 60)
        full.unlink()
        cases = [request(tokens(length, length), 100) for length in (40, 300)]
        ahead = waiting(server)

        # These weights exist only in the rank's memory.
        begin_update(server)
        post(server, "/end_weight_update")
        expected = run_with_new_weights(server, cases, updates=1)
        assert waiting(server) == ahead
        answers = run_through_a_kill(server, cases)
        assert differences(expected, answers) == [None, None]
        assert went_on(server, ahead)
        assert max(answer.recomputed for answer in answers) <= 2, [one.recomputed for one in answers]

        update(server, other_weights)
        new = run_with_new_weights(server, cases, updates=2)
        assert None not in differences(expected, new)
        ahead = waiting(server)
        begin_update(server)
        kill(server)  # in the middle of the update
        assert differences(new, run_all(server, cases)) == [None, None]
        assert not went_on(server, ahead)

        # A process that crashes may have corrupted memory.
        ahead = waiting(server)
        answers = run_through_a_kill(server, cases, signal.SIGABRT)
        assert not went_on(server, ahead)
        assert max(answer.recomputed for answer in answers) > 2
        # Recomputed KV rounds differently in bf16, so a near-tie after the kill may fall the other way.
        assert [(answer.error, len(answer.token_ids[0])) for answer in answers] == [("", 100)] * 2
        flush(server)
        assert differences(new, run_all(server, cases)) == [None, None]
    finally:
        server.stop()


@pytest.mark.timeout(600)
def test_a_rank_outlives_its_epoch(models: Path, tmp_path: Path) -> None:
    """With ``--reform on``. The group has one rank, so it is the detokenizer that crashes."""
    pytest.importorskip("cuda.bindings")
    if reason := compiled.why_not():
        pytest.skip(reason)
    compiled.library()
    env = {warm.BROKEN: "on_simulated_gpu", "KEVLAR_TEST_FULL_GPU": str(tmp_path / "full")}
    with Server(models / "llama-bf16", tmp_path / "log", *FLAGS, "--reform", "on", groups=1, env=env) as server:
        cases = [request(tokens(length, length), 40) for length in (40, 300)]
        expected = run_all(server, cases)
        for epoch in (1, 2):
            before = server.group(0)["pids"]
            os.kill(before["detokenizer"], signal.SIGKILL)
            server.wait(
                lambda s, last=epoch: s["groups"][0]["epoch"] > last and s["groups"][0]["state"] == "ready", "it"
            )
            assert server.group(0)["pids"]["ranks"] == before["ranks"]
            assert differences(expected, run_all(server, cases)) == [None, None]


@pytest.mark.timeout(600)
@pytest.mark.slow
def test_the_kv_pool_keeps_its_size_through_restarts_on_a_gpu_of_limited_memory(models: Path, tmp_path: Path) -> None:
    """SGLang sizes the pool by the free memory, of which the persistent weights and KV cache already take a part."""
    pytest.importorskip("cuda.bindings")
    if reason := compiled.why_not():
        pytest.skip(reason)
    compiled.library()
    (ledger := tmp_path / "ledger").mkdir()
    flags = [*FLAGS, "--max-total-tokens", "1000000", "--mem-fraction-static", "0.05", "--keep-kv", "on"]
    env = {warm.BROKEN: "on_simulated_gpu", "KEVLAR_TEST_FULL_GPU": str(tmp_path / "full")}
    env["SIMULATED_GPU_LEDGER"] = str(ledger)
    with Server(models / "llama-bf16", tmp_path / "log", *flags, groups=1, env=env) as server:
        cases = [request(tokens(length, length), 100) for length in (40, 300)]
        expected = run_all(server, cases)
        assert sum(file.stat().st_size for file in ledger.iterdir()) > 32 << 20
        assert differences(expected, run_through_a_kill(server, cases)) == [None, None]
        epoch = server.group(0)["epoch"]
        post(server, "/kevlar/groups/0/restart")
        server.wait(lambda s: s["groups"][0]["epoch"] > epoch and s["groups"][0]["state"] == "ready", "the restart")
        assert differences(expected, run_all(server, cases)) == [None, None]
        first, *later = map(int, re.findall(r"max_total_num_tokens=(\d+)", server.log.read_text()))
        assert first < 1_000_000, "the free memory decides, and not the flag"
        assert len(later) >= 2 and all(0.97 * first <= size <= first for size in later), (first, later)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("model", ["qwen3.5-f32", "gpt-oss-f32"])
def test_the_self_check_proves_checkpoints_and_times_the_prefill_for_their_interval(
    models: Path, tmp_path: Path, model: str
) -> None:
    pytest.importorskip("cuda.bindings")
    if reason := compiled.why_not():
        pytest.skip(reason)
    compiled.library()
    env = {warm.BROKEN: "with_planted_models_on_simulated_gpu", "KEVLAR_TEST_FULL_GPU": str(tmp_path / "full")}
    env[planted_models.VARIABLE] = "untested+large_checkpoints " * 2
    flags = [*FLAGS, "--dtype", "float32", "--keep-kv", "off", "--context-length", "600"]
    with Server(models / model, tmp_path / "log", *flags, env=env) as server:
        rows = [row for row in server.status()["features"] if row["feature"] == "kv-promotion"]
        assert [(row["state"], row["reason"]) for row in rows] == [("on", "")] * 2
        wait_linked(server)
        status = server.wait(lambda s: s["groups"][0]["shadow"]["checkpoint_interval_tokens"], "an interval", 60)
        assert status["groups"][0]["shadow"]["checkpoint_interval_tokens"] == 256
