"""PD disaggregation with one prefill and one decode group: responses are exact, also when either group crashes."""

from __future__ import annotations

from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.cases import Answer, Case, native
from kevlar_testing.e2e.handoffs import LONG, TRANSFER, check_handed_over, kill_after_handoff
from kevlar_testing.e2e.images import about, png
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import CHECKS, flush, request, run_all, tokens, wait_linked
from sglang_kevlar.kv import transport

pytestmark = pytest.mark.gate

PREFILL, DECODE = 0, 1
ROLES = ("prefill", "decode")
slow = pytest.mark.slow

EAGLE = (
    "--speculative-algorithm", "EAGLE", "--speculative-num-steps", "3", "--speculative-eagle-topk", "1",
    "--speculative-num-draft-tokens", "4", "--speculative-draft-model-path",
)  # fmt: skip
FLAGS = ("--prefill-groups", "1", "--enable-metrics")


def baseline(server: Server, cases: list[Case]) -> list[Answer]:
    """Returns the baseline. While the decode group is drained, the prefill group also decodes."""
    server.wait_ready()
    assert httpx.post(f"{server.url}/kevlar/groups/{DECODE}/drain").status_code == 202
    answers = run_all(server, cases)
    assert httpx.post(f"{server.url}/kevlar/groups/{DECODE}/undrain").status_code == 202
    assert server.status()["hand_overs"]["done"] == 0
    flush(server)
    return answers


def check_killed(server: Server, cases: list[Case], expected: list[Answer], victim: int) -> None:
    server.wait_ready()
    flush(server)
    kill_after_handoff(server, cases, expected, victim, DECODE)


@pytest.mark.feature_kill("pd")
def test_responses_survive_a_crash_of_the_decode_group(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", *FLAGS) as server:
        check_killed(server, LONG[:2], baseline(server, LONG[:2]), DECODE)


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


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("model", "recomputed", "flags"),
    [
        pytest.param("qwen3-next-f32", 256, (), marks=slow),
        pytest.param("mellum-f32", 256, (), marks=slow),
        pytest.param("mla-f32", 64, ("--tp-size", "2", "--page-size", "16"), marks=slow),
        pytest.param("mla-moe-f32", 32, ("--tp-size", "2", "--attn-dp-size", "2"), marks=slow),
        pytest.param("llama-f32", 32, ("--pp-size", "2"), marks=slow),
        pytest.param("llama-f32", 32, ("--enable-hierarchical-cache",), marks=slow),
        pytest.param("llama-f32", 32, ("--keep-kv", "on"), marks=slow),
        pytest.param("llama-f32", 32, ("--keep-kv", "off"), marks=slow),
    ],
)
def test_handoff_works_with_other_kv_cache_types(
    models: Path, tmp_path: Path, model: str, recomputed: int, flags: tuple[str, ...]
) -> None:
    with Server(models / model, tmp_path / "log", *FLAGS, *flags, env=CHECKS) as server:
        expected = baseline(server, LONG)
        check_handed_over(server, LONG, expected, recomputed)
        check_killed(server, LONG, expected, PREFILL)


@slow
@pytest.mark.timeout(600)
def test_a_request_with_images_is_handed_off_with_its_kv(models: Path, tmp_path: Path) -> None:
    cases = [about(png(448, 448, seed), tokens=200) for seed in range(len(LONG))]
    with Server(models / "vision-f32", tmp_path / "log", *FLAGS) as server:
        check_handed_over(server, cases, baseline(server, cases), recomputed=32)


@pytest.mark.timeout(600)
def test_without_replication_a_handoff_is_recomputed(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", *FLAGS, "--shadow-memory", "0") as server:
        check_handed_over(server, LONG, baseline(server, LONG), recomputed=1000)
        assert server.status()["hand_overs"]["recomputed_tokens"] > 1500
        assert "a decode group recomputes the context of each request" in server.log.read_text()


@slow
@pytest.mark.timeout(600)
def test_a_decode_group_without_a_prefill_partner_does_both_roles(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", *FLAGS, groups=3) as server:
        wait_linked(server)
        partner = server.group(PREFILL)["shadow"]["to"]
        assert server.group(partner)["work"] == "decode" and server.group(3 - partner)["work"] not in ROLES
        assert {answer.status for answer in run_all(server, LONG)} == {200}
        assert server.status()["hand_overs"]["done"] > 0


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
