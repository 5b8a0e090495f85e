"""PD disaggregation with one prefill and one decode group: responses are exact, also when either group crashes."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest
from cases import Answer, Case, native
from server import Server
from test_shadow import CHECKS, assert_same, flush, request, run_all, tokens

from sglang_kevlar.kv import transport

PREFILL, DECODE = 0, 1

#: as on a GPU, where groups cannot read each other's memory
TRANSFER = ("--disaggregation-transfer-backend", "mooncake_tcp", "--keep-kv", "off", "--shadow-memory", "0")
EAGLE = (
    "--speculative-algorithm", "EAGLE", "--speculative-num-steps", "3", "--speculative-eagle-topk", "1",
    "--speculative-num-draft-tokens", "4", "--speculative-draft-model-path",
)  # fmt: skip
FLAGS = ("--prefill-groups", "1", "--enable-metrics")
#: these requests run long enough to be handed off on any machine
LONG = [request(tokens(length, length), 200) for length in (40, 300, 900, 1500)]


def baseline(server: Server, cases: list[Case]) -> list[Answer]:
    """Returns the baseline. While the decode group is drained, the prefill group also decodes."""
    server.wait_ready()
    assert httpx.post(f"{server.url}/kevlar/groups/{DECODE}/drain").status_code == 202
    answers = run_all(server, cases)
    assert httpx.post(f"{server.url}/kevlar/groups/{DECODE}/undrain").status_code == 202
    assert server.status()["hand_overs"]["done"] == 0
    flush(server)
    return answers


def check_handed_over(server: Server, cases: list[Case], expected: list[Answer], recomputed: int) -> None:
    """``recomputed``: tokens that each request may recompute."""
    answers = run_all(server, cases)
    assert_same(expected, answers)
    status = server.status()
    # A short response may end before its KV is copied.
    assert len(LONG) <= status["hand_overs"]["done"] <= len(cases)
    assert not any(answer.redirects for answer in answers)
    assert status["hand_overs"]["recomputed_tokens"] <= recomputed * status["hand_overs"]["done"]
    assert [group["running"] for group in status["groups"]] == [0, 0]


def check_killed(server: Server, cases: list[Case], expected: list[Answer], victim: int) -> None:
    server.wait_ready()
    flush(server)
    kill_after_handoff(server, cases, expected, victim, DECODE)


def kill_after_handoff(server: Server, cases: list[Case], expected: list[Answer], victim: int, decode: int) -> None:
    """Kill group ``victim`` while group ``decode`` runs requests that were handed off to it.

    After an earlier kill, transfers to the old epoch block the prefill group's queue for some seconds. Requests finish
    in the prefill group meanwhile, so the load repeats until requests are handed off again.
    """
    deadline = time.monotonic() + 60
    killed = False
    while not killed:
        assert time.monotonic() < deadline, f"no hand-overs within 60 s:\n{server.log_end()}"
        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(run_all, server, cases)
            while not (killed or running.done()):
                if killed := server.group(decode)["running"] > 1:
                    server.kill(victim)
                time.sleep(0.05)
            assert_same(expected, running.result())


@pytest.mark.timeout(600)
def test_responses_are_handed_off_and_survive_a_crash_of_either_group(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", *FLAGS, env=CHECKS) as server:
        cases = [*LONG, native("whole", stream=False), native("log-probs", return_logprob=True, top_logprobs_num=2)]
        expected = baseline(server, cases)
        assert [group["work"] for group in server.status()["groups"]] == ["prefill", "decode"]
        check_handed_over(server, cases, expected, recomputed=32)
        assert 'hand_overs_total{group="0"' in server.get("/metrics").text
        done = server.status()["hand_overs"]["done"]
        assert request(tokens(100, 1), 4).run(server.url).status == 200
        assert server.status()["hand_overs"]["done"] == done, "what ends soon stays"
        for victim in (DECODE, PREFILL):
            check_killed(server, cases, expected, victim)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("model", "recomputed", "flags"),
    [
        ("qwen3-next-f32", 64, ()),
        ("mellum-f32", 32, ()),
        ("mla-f32", 64, ("--tp-size", "2", "--page-size", "16")),
        ("llama-f32", 32, ("--pp-size", "2")),
        ("llama-f32", 32, ("--enable-hierarchical-cache",)),
    ],
)
def test_handoff_works_with_other_kv_cache_types(
    models: Path, tmp_path: Path, model: str, recomputed: int, flags: tuple[str, ...]
) -> None:
    with Server(models / model, tmp_path / "log", *FLAGS, *flags, env=CHECKS) as server:
        expected = baseline(server, LONG)
        check_handed_over(server, LONG, expected, recomputed)
        check_killed(server, LONG, expected, PREFILL)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("model", "recomputed", "flags"),
    [
        ("llama-f32", 32, ()),
        pytest.param("mla-f32", 64, ("--tp-size", "2", "--page-size", "16"), marks=pytest.mark.slow),
        pytest.param("llama-f32", 64, EAGLE, marks=pytest.mark.slow),
    ],
)
def test_handoff_works_with_sglangs_kv_transfer(
    models: Path, tmp_path: Path, model: str, recomputed: int, flags: tuple[str, ...]
) -> None:
    try:
        transport.require("mooncake")
    except transport.TransportError as error:
        pytest.skip(str(error))
    if flags is EAGLE:
        flags += (str(models / "eagle-f32"),)
    env = {
        "SGLANG_ENABLE_RANK_CONSENSUS_CHECKER": "1",
        # If the prefill group is killed during a transfer, the decode group reserves the destination for this many
        # seconds, and a flush waits. The default is longer than the timeout of our flush.
        "SGLANG_DISAGGREGATION_DEFERRED_DECODE_KV_RELEASE_TIMEOUT": "3",
    }
    with Server(models / model, tmp_path / "log", *FLAGS, *TRANSFER, *flags, env=env) as server:
        expected = baseline(server, LONG)
        check_handed_over(server, LONG, expected, recomputed)
        for victim in (DECODE, PREFILL, DECODE):
            check_killed(server, LONG, expected, victim)
