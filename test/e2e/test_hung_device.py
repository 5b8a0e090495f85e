"""A rank that spins, as CUDA does on a hung GPU, on paced engines, and a hung detokenizer. `-s` prints the stall."""

from __future__ import annotations

import time

import httpx
import pytest

from kevlar_testing import warm
from kevlar_testing.e2e import planted_hangs
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams, start_on
from kevlar_testing.e2e.token_requests import assert_same, request, run_all, tokens
from kevlar_testing.waiting import eventually
from sglang_cpu import pacing
from sglang_kevlar.config.flag_table import NO_SLOW_DETECTION_ENVIRONMENT

pytestmark = pytest.mark.gate


@pytest.mark.parametrize("spin_s", [0, pytest.param(60, marks=pytest.mark.slow)])
@pytest.mark.timeout(600)
def test_streams_leave_a_spinning_rank_and_neither_a_compilation_nor_a_long_prefill_kills(models, tmp_path, spin_s):
    """A compilation inside the rank's process is a spin that ends."""
    env = {warm.BROKEN: "with_planted_faults", "KEVLAR_TEST_PLANTED": str(tmp_path), NO_SLOW_DETECTION_ENVIRONMENT: "0"}
    env[pacing.VARIABLE] = "slowdown=2,load_s=0.1,flops_per_s=15e12"
    cases = [request(tokens(length, length), 80) for length in (40, 60, 100)]
    with Server(models / "llama-f32", tmp_path / "log", "--sleep-on-idle", env=env) as server:
        expected = run_all(server, cases)
        streams, spins = start_on(server, 0, cases), tmp_path / f"{server.pid(0, 'rank')}.spins"
        spins.touch()
        began = time.monotonic()
        eventually(lambda: streams.moved() == len(cases), 100)
        print(f"The streams stalled for {time.monotonic() - began:.1f} s (simulated GPUs).")
        assert_same(expected, streams.answers())
        assert server.status()["failovers"][0]["cause"] == "rank0 has stalled in a forward pass"
        time.sleep(max(0.0, began + spin_s - time.monotonic()))
        spins.unlink()
        server.wait_ready()
        (long,) = run_all(server, [request(tokens(3000, 1), 2)])
        assert not long.error and not long.redirects
        assert [group["epoch"] for group in server.status()["groups"]] == [1, 1]


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_requests_without_a_token_leave_a_hung_detokenizer_before_the_verdict(models, tmp_path) -> None:
    (hangs := tmp_path / "hangs").mkdir()
    env = {warm.BROKEN: "with_planted_hangs", planted_hangs.VARIABLE: str(hangs), NO_SLOW_DETECTION_ENVIRONMENT: "0"}
    cases = [request(tokens(40, 0), 8), request(tokens(40, 1), 8, stream=False)]
    with Server(models / "llama-f32", tmp_path / "log", "--sleep-on-idle", env=env) as server:
        expected = run_all(server, cases)
        server.wait_idle()
        httpx.post(f"{server.url}/kevlar/groups/1/drain", timeout=60).raise_for_status()
        with planted_hangs.hang(hangs, "detokenizer") as is_hung:
            streams = Streams(server, cases)
            eventually(lambda: is_hung() and server.group(0)["running"] == len(cases), 60)
            began = time.monotonic()
            httpx.post(f"{server.url}/kevlar/groups/1/undrain", timeout=60).raise_for_status()
            assert_same(expected, streams.answers())
            print(f"The requests took {time.monotonic() - began:.1f} s.")
            assert server.status()["failovers"][0]["cause"] == "detokenizer has stalled"
        server.wait_ready()
        assert [group["epoch"] for group in server.status()["groups"]] == [1, 1]
