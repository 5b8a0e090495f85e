"""KV cache replication with speculative decoding and DP attention, in several rounds, and only where it pays."""

from __future__ import annotations

import pytest

from kevlar_testing import warm
from kevlar_testing.e2e import paced_copies
from kevlar_testing.e2e.audits import ctl
from kevlar_testing.e2e.cases import check
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams, start_on
from kevlar_testing.e2e.token_requests import RECOMPUTED, assert_same, flush, request, run_all, tokens, wait_linked

pytestmark = [pytest.mark.gate, pytest.mark.timeout(600)]

DRAFTS = "--speculative-num-draft-tokens 4 --speculative-algorithm"
EAGLE = (
    f"{DRAFTS} EAGLE --speculative-num-steps 3 --speculative-eagle-topk 1 --speculative-draft-model-path {{}}/eagle-f32"
)
DP_ATTENTION = "--dp-size 2 --enable-dp-attention --tp-size"


@pytest.mark.parametrize(
    ("model", "flags"),
    [
        pytest.param("llama-f32", EAGLE, id="EAGLE"),
        pytest.param("llama-f32", f"{DRAFTS} NGRAM", id="NGRAM", marks=pytest.mark.slow),
        pytest.param("mla-moe-f32", f"{DP_ATTENTION} 2", id="DP attention", marks=pytest.mark.slow),
        pytest.param("mla-moe-f32", f"{DP_ATTENTION} 4", id="DP ranks that share a store", marks=pytest.mark.slow),
        pytest.param("llama-f32", f"{EAGLE} --page-size 16", id="EAGLE with pages", marks=pytest.mark.slow),
        pytest.param("llama-f32", "--pp-size 2", id="pipeline", marks=pytest.mark.slow),
    ],
)
def test_replicas_that_cannot_read_each_others_pools_resume_exactly_from_replicated_kv(models, tmp_path, model, flags):
    flags, env = ["--keep-kv", "off", *flags.format(models).split()], {warm.BROKEN: "small_promotion_rounds"}
    shared = tokens(150, 0)
    cases = [request(prompt, 150) for prompt in (tokens(90, 1), tokens(500, 2), [*shared, 7], shared + tokens(200, 3))]
    with Server(models / model, tmp_path / "log", *flags, env=env) as server:
        assert {(row["state"], row["reason"]) for row in server.status()["features"]} == {("on", "")}
        expected = run_all(server, cases)
        wait_linked(server)
        flush(server)
        streams = start_on(server, 0, cases, 40)
        server.kill(0)
        assert_same(expected, answers := streams.answers())
        recomputed = [answer.recomputed for answer in answers if answer.redirects]
        print("recomputed:", recomputed)
        assert len(recomputed) >= 3 and max(recomputed) <= RECOMPUTED


@pytest.mark.slow
def test_poisoned_draft_kv_costs_accepted_drafts_and_changes_no_output(models, tmp_path):
    poison, flags = tmp_path / "poison", ["--keep-kv", "off", *EAGLE.format(models).split()]
    env = {warm.BROKEN: "poisoned_draft_kv", "KEVLAR_TEST_POISON": str(poison)}
    flags.append("--enable-deterministic-inference")  # otherwise speculative decoding ignores seeds
    sampled = {"temperature": 0.8, "sampling_seed": 5}
    cases = [request(tokens(200, seed), 100, sampling=sampled if seed >= 3 else {}) for seed in range(6)]

    def accepted(streams) -> int:
        return sum(event["meta_info"]["spec_num_correct_drafts"] for event in streams.last_events())

    with Server(models / "llama-f32", tmp_path / "log", *flags, env=env) as server:
        expected = (baseline := Streams(server, cases)).answers()
        wait_linked(server)
        flush(server)
        poison.touch()
        streams = start_on(server, 0, cases, 30)
        server.kill(0)
        check(zip(cases, expected, strict=True), answers := streams.answers())
        recomputed = [answer.recomputed for answer in answers if answer.redirects]
        print("accepted:", accepted(baseline), "and with poison", accepted(streams))
        assert len(recomputed) >= 4 and max(recomputed) <= RECOMPUTED
        assert accepted(streams) < 0.9 * accepted(baseline)
        # These requests find the poisoned prefixes in the radix tree.
        check(zip(cases, expected, strict=True), run_all(server, cases))
        assert len(server.status()["failovers"]) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("bytes_per_s", "cause"), [(20e9, ""), (2e9, "no gain")])
def test_promotion_that_is_slower_than_a_prefill_switches_itself_off(models, tmp_path, bytes_per_s, cause):
    with paced_copies.serve(models / "llama-f32", tmp_path / "log", bytes_per_s) as server:
        assert [row["cause"] for row in server.status()["features"] if row["feature"] == "kv-promotion"] == [cause] * 2
        print(status := ctl(server, "status").stdout)
        assert ("gains nothing" in status) == ("no KV cache is reused" in server.log.read_text()) == bool(cause)
