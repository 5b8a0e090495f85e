"""Recurrent states and sliding windows are replicated as checkpoints, where groups cannot read each other's pools.

Equal tokens do not show that a state has arrived, so these tests compare logprobs.
"""

from __future__ import annotations

import json
import random
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest
from safetensors.numpy import load_file, save_file

from kevlar_testing.e2e import hybrid_drafts, speculation
from kevlar_testing.e2e.cases import Answer, Case
from kevlar_testing.e2e.logprobs import LOGPROB_TOLERANCE, largest_difference, scored, scored_prompt
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import kill
from kevlar_testing.e2e.streams import Streams, start_on
from kevlar_testing.e2e.token_requests import CHECKS, RECOMPUTED, flush, request, run_all, tokens, update, wait_linked
from kevlar_testing.plugins.tiers import SEED
from kevlar_testing.waiting import eventually
from sglang_kevlar.config import keys

pytestmark = [pytest.mark.gate, pytest.mark.timeout(900)]


@contextmanager
def serving(model: Path, tmp_path: Path, *flags: str, groups: int = 2, **env: str) -> Iterator[Server]:
    with Server(model, tmp_path / "log", "--keep-kv", "off", *flags, groups=groups, env=CHECKS | env) as server:
        wait_linked(server)
        yield server


def interval_of(server: Server) -> int:
    status = server.wait(lambda s: s["groups"][0]["shadow"]["checkpoint_interval_tokens"], "an interval", 60)
    return status["groups"][0]["shadow"]["checkpoint_interval_tokens"]


def through_a_kill(server: Server, cases: list[Case], generated: int) -> list[Answer]:
    wait_linked(server)
    flush(server)
    streams = start_on(server, 0, cases, generated)
    server.kill(0)
    answers = streams.answers()
    assert [answer.redirects for answer in answers] == [1] * len(cases)
    return answers


def check_next_turn(server: Server, history_tokens: int = 1010) -> int:
    """Group 0 reasons past two more checkpoints. Then it is drained, or killed if it has no partner. Returns the cached
    tokens of a next turn, in which the chat template has removed the reasoning and changed two tokens before it."""
    interval, history = interval_of(server), tokens(history_tokens, history_tokens)
    finish_on(server, 0, request(history, -history_tokens % interval + interval + 40))
    if (group := len(server.status()["groups"]) - 1) == 0:
        kill(server)
        wait_linked(server)
    next_turn = scored_prompt([*history[:-2], *tokens(30, 2)], 5)
    (found,) = start_on(server, group, [next_turn], 1).answers()
    computed = scored_prompt(next_turn.body["input_ids"], 5, cache_salt="baseline").run(server.url)
    assert computed.cached == 0 and largest_difference([computed], [found]) <= LOGPROB_TOLERANCE
    return found.cached


def check_kills(server: Server, kills: int, requests: int = 3) -> None:
    """Contexts of at least four intervals, of which one passes a checkpoint while it decodes."""
    interval, chance = interval_of(server), random.Random(SEED)
    lengths = [5 * interval - 20, *(4 * interval + chance.randrange(interval) for _ in range(requests - 1))]
    cases = [scored(length, 400, seed) for seed, length in enumerate(lengths)]
    expected, recomputed = run_all(server, cases), []
    for _ in range(kills):
        answers = through_a_kill(server, cases, chance.randrange(50, 150))
        difference = largest_difference(expected, answers)
        assert difference <= LOGPROB_TOLERANCE
        recomputed += [answer.recomputed for answer in answers]
        print(f"interval {interval}, recomputed {recomputed[-requests:]}, logprobs within {difference:.1e}")
    assert max(recomputed) <= interval + RECOMPUTED


@pytest.mark.parametrize(
    ("family", "kills"),
    [
        ("qwen3.5", 1),
        pytest.param("gpt-oss", 1, marks=pytest.mark.slow),
        *(pytest.param(family, 5, marks=pytest.mark.slow) for family in ("qwen3.5", "gpt-oss", "nemotron-h")),
    ],
)
def test_a_failover_and_a_next_turn_recompute_one_interval_at_most(
    models: Path, tmp_path: Path, family: str, kills: int
) -> None:
    with serving(models / f"{family}-f32", tmp_path) as server:
        assert check_next_turn(server) == (992 if family == "gpt-oss" else 960)
        check_kills(server, kills)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen3.5", "gpt-oss"])
def test_a_restarted_lone_replica_finds_the_next_turn(models: Path, tmp_path: Path, family: str) -> None:
    """With 1,023 tokens, the first decode pass takes the next snapshot."""
    with Server(models / f"{family}-f32", tmp_path / "log", groups=1, env=CHECKS) as server:
        wait_linked(server)
        assert check_next_turn(server, 1023) == (1008 if family == "gpt-oss" else 960)


@pytest.mark.slow
def test_a_regenerated_answer_and_a_short_turn_find_a_window(models: Path, tmp_path: Path) -> None:
    with serving(models / "gpt-oss-f32", tmp_path) as server:
        finish_on(server, 0, case := scored(1024, 600, 0))
        assert finish_on(server, 1, scored(1024, 5, 0)).cached == 1008
        longer = [*case.body["input_ids"], *tokens(30, 1)]
        assert finish_on(server, 0, request(longer, 600)).cached == 1024
        assert finish_on(server, 1, request([*longer, *tokens(20, 2)], 5)).cached == 1040


#: Chunks of 200 tokens leave a state in the middle of a block.
VARIANTS = {
    "state, tp 2, odd chunks": ("qwen3.5", "--tp-size 2 --chunked-prefill-size 200"),
    "state, page 64, lazy": ("nemotron-h", "--page-size 64 --mamba-radix-cache-strategy extra_buffer_lazy"),
    "state, no overlap": ("qwen3.5", "--disable-overlap-schedule --mamba-radix-cache-strategy extra_buffer"),
    "window, tp 2, odd chunks": ("gpt-oss", "--tp-size 2 --chunked-prefill-size 200"),
    "state, DP attention": ("qwen3.5", "--tp-size 2 --dp-size 2 --enable-dp-attention"),
    "window, HiCache": ("gpt-oss", "--enable-hierarchical-cache --page-size 16"),
    "window, page 128": ("gpt-oss", "--page-size 128 --chunked-prefill-size 512"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", VARIANTS)
def test_checkpoints_work_with_other_flags(models: Path, tmp_path: Path, name: str) -> None:
    family, flags = VARIANTS[name]
    with serving(models / f"{family}-f32", tmp_path, *flags.split()) as server:
        assert check_next_turn(server, 1023) > 1023 - interval_of(server)
        check_kills(server, 1)


@pytest.mark.slow
def test_states_work_with_mtp(models: Path, tmp_path: Path) -> None:
    model = hybrid_drafts.with_mtp_layer(models / "qwen3.5-f32", tmp_path / "model")
    flags = (*speculation.command_line(models, "NEXTN"), "--mamba-radix-cache-strategy", "extra_buffer")
    with serving(model, tmp_path, *flags, KEVLAR_TEST_BROKEN="with_hybrid_drafts") as server:
        assert check_next_turn(server, 1023) == 960
        check_kills(server, 1, requests=2)
        sampled = httpx.post(f"{server.url}/generate", json=scored(50, 100, 0).body | {"stream": False}, timeout=120)
        assert sampled.json()["meta_info"]["spec_verify_ct"] < 90, "hardly a draft was accepted"


@pytest.mark.slow
def test_windows_work_with_eagle(models: Path, tmp_path: Path) -> None:
    with serving(models / "gpt-oss-f32", tmp_path, *speculation.command_line(models, "EAGLE")) as server:
        assert check_next_turn(server) == 992
        check_kills(server, 1)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen3.5", "gpt-oss"])
def test_a_checkpoint_may_exceed_the_staging_memory_and_a_round(models: Path, tmp_path: Path, family: str) -> None:
    """Over TCP. The link is too slow for the bound on recomputed tokens, so the kill waits for the coverage."""
    (key := tmp_path / "key").touch(0o600)
    key.write_text(keys.generate())
    flags = ("--shadow-transport", "tcp", "--cluster-key-file", str(key))
    with serving(models / f"{family}-f32", tmp_path, *flags, KEVLAR_TEST_BROKEN="large_checkpoints") as server:
        cases = [scored(4 * interval_of(server) + seed, 600, seed) for seed in range(2)]
        expected = run_all(server, cases)
        flush(server)
        streams = start_on(server, 0, cases, 200)
        server.kill(0)
        answers = streams.answers()
        assert largest_difference(expected, answers) <= LOGPROB_TOLERANCE
        assert all(0 < answer.recomputed <= 2 * interval_of(server) for answer in answers)


@pytest.mark.slow
def test_ranks_store_shared_rows_once_and_each_their_own_state(models: Path, tmp_path: Path) -> None:
    """No model with MLA and recurrent states runs on a CPU. With two equal KV heads, the ranks have equal rows too."""
    model = Path(shutil.copytree(models / "qwen3.5-f32", tmp_path / "model"))
    config, weights = json.loads((model / "config.json").read_text()), load_file(model / "model.safetensors")
    for name, weight in weights.items():
        if name.endswith(("self_attn.k_proj.weight", "self_attn.v_proj.weight")):
            weight[config["head_dim"] :] = weight[: config["head_dim"]]
    save_file(weights, model / "model.safetensors")
    with serving(model, tmp_path, "--tp-size", "2", KEVLAR_TEST_BROKEN="shared_rows") as server:
        check_kills(server, 1)
        shadow = server.group(1)["shadow"]
        rows_bytes = shadow["sent_tokens"] * 2 * config["head_dim"] * 4
        assert rows_bytes and (shadow["sent_bytes"] - rows_bytes) % (shadow["checkpoint_bytes"] // 2) == 0


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen3.5", "gpt-oss"])
def test_checkpoints_work_in_bf16(models: Path, tmp_path: Path, family: str) -> None:
    """A prefill rounds differently from decode steps, so this compares the first new token with a prefix hit's."""
    with serving(models / f"{family}-bf16", tmp_path, "--dtype", "bfloat16") as server:
        prompt = tokens(4 * interval_of(server), 1)
        hit, promoted = after_a_hit_and_a_promotion(server, prompt, scored_prompt([*prompt, *tokens(15, 2)], 1))
        assert promoted.cached == hit.cached == len(prompt)
        assert largest_difference([hit], [promoted]) <= LOGPROB_TOLERANCE


def after_a_hit_and_a_promotion(server: Server, prompt: list[int], follow_up: Case) -> tuple[Answer, Answer]:
    """``follow_up`` on group 0, which has computed ``prompt``, and then on group 1. It must add less than a block, or
    its first run leaves a later checkpoint."""
    finish_on(server, 0, request(prompt, 30))
    hit = finish_on(server, 0, follow_up)
    return hit, finish_on(server, 1, follow_up)


def finish_on(server: Server, group: int, case: Case) -> Answer:
    """Run a request, and wait until its KV has arrived."""
    before = server.group(group)["shadow"]["scheduler_cpu_s"]
    (answer,) = start_on(server, group, [case], 1).answers()

    def has_arrived(status: dict) -> bool:
        shadow = status["groups"][group]["shadow"]
        return shadow["scheduler_cpu_s"] > before and not shadow["lag_ms"] and not shadow["lag_tokens"]

    server.wait(has_arrived, "replication", 60)
    return answer


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen3.5", "gpt-oss"])
def test_checkpoints_of_zeros_fail_the_comparison(models: Path, tmp_path: Path, family: str) -> None:
    flags = ("--disable-features", "self-check")
    with serving(models / f"{family}-f32", tmp_path, *flags, KEVLAR_TEST_BROKEN="blank_checkpoints") as server:
        prompt = tokens(4 * interval_of(server), 1)
        hit, promoted = after_a_hit_and_a_promotion(server, prompt, scored_prompt([*prompt, *tokens(8, 2)], 1))
        assert promoted.cached == len(prompt)
        with pytest.raises(AssertionError):
            assert largest_difference([hit], [promoted]) <= LOGPROB_TOLERANCE


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen3.5", "gpt-oss"])
def test_a_short_context_and_a_second_kill_are_exact(models: Path, tmp_path: Path, family: str) -> None:
    with serving(models / f"{family}-f32", tmp_path, groups=3) as server:
        cases = [scored(10, 400, 0), scored(4 * interval_of(server) + 7, 400, 1)]
        expected = run_all(server, cases)
        flush(server)
        streams = start_on(server, 0, cases, 1)
        httpx.post(f"{server.url}/kevlar/groups/2/drain", timeout=120).raise_for_status()
        streams.wait(30)
        server.kill(0)
        eventually(lambda: streams.moved() == len(cases), 120)
        httpx.post(f"{server.url}/kevlar/groups/2/undrain", timeout=120).raise_for_status()
        server.kill(1)
        answers = streams.answers()
        assert [answer.redirects for answer in answers] == [2, 2]
        assert largest_difference(expected, answers) <= LOGPROB_TOLERANCE


@pytest.mark.slow
def test_a_checkpoint_serves_no_other_salt_and_no_request_after_a_flush_or_update(models: Path, tmp_path: Path) -> None:
    """A discard of corrupt KV is a flush."""
    with serving(model := models / "qwen3.5-f32", tmp_path) as server:

        def cached_after(seed: int, change: Callable[[], None], salt: str = "ours") -> int:
            prompt = tokens(2 * interval_of(server), seed)
            finish_on(server, 0, request(prompt, 30, cache_salt="ours"))
            change()
            wait_linked(server)
            return finish_on(server, 1, request([*prompt, *tokens(20, 0)], 1, cache_salt=salt)).cached

        assert cached_after(1, lambda: None) == 2 * interval_of(server)
        assert cached_after(2, lambda: None, salt="theirs") == 0
        assert cached_after(3, lambda: flush(server)) == 0
        assert cached_after(4, lambda: update(server, model)) == 0


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen3.5", "gpt-oss"])
def test_a_standby_promotes_rows_ahead_and_the_checkpoint_at_the_failover(
    models: Path, tmp_path: Path, family: str
) -> None:
    with serving(models / f"{family}-f32", tmp_path, "--standby-groups", "1") as server:
        cases = [scored(4 * interval_of(server) + seed, 900, seed) for seed in range(2)]
        expected = run_all(server, cases)
        flush(server)
        before = server.group(1)["shadow"]["store"]["promoted_ahead_tokens"]
        streams = Streams(server, cases)
        server.wait(lambda s: s["groups"][1]["shadow"]["store"]["promoted_ahead_tokens"] > before, "promotion", 60)
        streams.wait(50)
        server.kill(0)
        answers = streams.answers()
        assert largest_difference(expected, answers) <= LOGPROB_TOLERANCE
        assert all(0 < answer.recomputed <= interval_of(server) + RECOMPUTED for answer in answers)
