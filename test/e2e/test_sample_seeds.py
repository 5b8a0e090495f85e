"""Unseeded samples repeat neither after a recovery nor on another replica, and seeds keep their meaning."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.joined import Cluster
from kevlar_testing.e2e.raised_faults import IN_RESULT, NEW_TOKENS, RaisedFaults
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import CHECKS, request, tokens

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

#: An audit's probe in a batch would change which random numbers a request gets.
FLAGS = ("--audit-share", "0", "--sleep-on-idle")
COLD = ("--next-epoch", "off")
SAMPLES = 8
Sample = tuple[int, ...]


def sample(server: Server, **sampling: int) -> Sample:
    sampling_params = {"temperature": 5.0, "max_new_tokens": 12, "ignore_eos": True, **sampling}
    body = {"input_ids": tokens(20, 0), "sampling_params": sampling_params}
    return tuple(httpx.post(f"{server.url}/generate", json=body, timeout=300).raise_for_status().json()["output_ids"])


def samples(server: Server) -> list[Sample]:
    server.wait_idle()
    return [sample(server) for _ in range(SAMPLES)]


def samples_after(server: Server, fault: Callable[[], object], method: str = "") -> list[Sample]:
    epoch = server.group(0)["epoch"]
    fault()
    server.wait(lambda s: s["groups"][0]["epoch"] > epoch and s["groups"][0]["state"] == "ready", "the recovery")
    if method:
        status = server.wait(lambda status: status["failovers"][-1]["recovery"], "the record of the recovery")
        assert status["failovers"][-1]["recovery"]["method"] == method
    return samples(server)


def assert_all_differ(found: list[Sample]) -> None:
    assert len(set(found)) == len(found)


@pytest.mark.parametrize("flags", [(), ("--tp-size", "2")], ids=["TP 1", "TP 2"])
def test_samples_do_not_repeat_after_resets_and_restarts(models: Path, tmp_path: Path, flags: tuple[str, ...]) -> None:
    faults = RaisedFaults(tmp_path / "faults", has_probation=False)
    env = faults.environment | CHECKS
    with Server(models / "llama-f32", tmp_path / "log", *FLAGS, *COLD, *flags, groups=1, env=env) as server:

        def raise_exception() -> None:
            faults.plant(IN_RESULT)
            assert request(tokens(200, 1), NEW_TOKENS).run(server.url).done

        found, seeded = samples(server), sample(server, sampling_seed=5)
        for _ in range(2):
            found += samples_after(server, raise_exception, "reset")
        assert_ranks_agree(server)
        found += samples_after(server, lambda: server.kill(0))
        found += samples_after(server, lambda: server.kill(0, "supervisor"))
        assert_all_differ(found)
        assert sample(server, sampling_seed=5) == seeded


def assert_ranks_agree(server: Server) -> None:
    """A rank that had sampled other tokens would hold other KV, so a prefill of the output would score it otherwise."""
    sampling = {"temperature": 1.0, "max_new_tokens": 12, "ignore_eos": True}
    body = {"input_ids": tokens(20, 2), "sampling_params": sampling, "return_logprob": True}
    decoded = httpx.post(f"{server.url}/generate", json=body, timeout=300).json()
    body |= {"input_ids": [*tokens(20, 2), *decoded["output_ids"]], "logprob_start_len": 0}
    prefilled = httpx.post(f"{server.url}/generate", json=body, timeout=300).json()
    sampled = [row[0] for row in decoded["meta_info"]["output_token_logprobs"]]
    assert sampled == pytest.approx([row[0] for row in prefilled["meta_info"]["input_token_logprobs"][20:]], abs=1e-3)


def test_samples_do_not_repeat_after_the_promotion_of_a_warm_standby(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", *FLAGS, "--next-epoch", "on", groups=1) as server:
        found = samples(server)
        for _ in range(2):
            server.wait(lambda status: status["groups"][0]["next_epoch"] == "ready", "the warm standby")
            found += samples_after(server, lambda: server.kill(0), "standby")
        assert_all_differ(found)


def test_two_replicas_do_not_repeat_each_other(models: Path, tmp_path: Path) -> None:
    def samples_without(group: int) -> list[Sample]:
        with Server(models / "llama-f32", tmp_path / "log", *FLAGS) as server, server.without_restarts():
            server.kill(group)
            server.wait(lambda status: status["groups"][group]["state"] != "ready", "the failure")
            return samples(server)

    assert_all_differ(samples_without(0) + samples_without(1))


@pytest.mark.parametrize("draws_seed", [True, False], ids=["drawn seed", "--random-seed"])
def test_a_remote_replica_that_is_launched_again_repeats_only_a_given_seed(models, tmp_path: Path, draws_seed) -> None:
    cluster = Cluster(tmp_path)
    server = Server(models / "llama-f32", tmp_path / "log", *FLAGS, *cluster.listen, groups=0, draws_seed=draws_seed)

    def launch() -> list[Sample]:
        remote = cluster.join("remote")
        try:
            remote.wait_ready(server)
            server.wait_ready(1)
            return samples(server)
        finally:
            remote.stop()
            server.wait(lambda status: all(group["state"] != "ready" for group in status["groups"]), "its leave")

    try:
        assert len({*launch(), *launch()}) == (2 * SAMPLES if draws_seed else SAMPLES)
    finally:
        server.stop()


def test_two_launches_with_one_seed_give_the_same_samples(models: Path, tmp_path: Path) -> None:
    def launch(seed: str) -> list[Sample]:
        with Server(models / "llama-f32", tmp_path / "log", *FLAGS, *COLD, "--random-seed", seed, groups=1) as server:
            return samples(server) + samples_after(server, lambda: server.kill(0))

    first = launch("11")
    assert launch("11") == first
    assert_all_differ(first + launch("12"))
