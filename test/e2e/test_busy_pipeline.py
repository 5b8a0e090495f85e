"""A pipeline with a microbatch in every stage takes over requests, although its stages must agree on the reused KV."""

from __future__ import annotations

import httpx
import pytest

from kevlar_testing import warm
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import RECOMPUTED, assert_same, flush, request, run_all, tokens, wait_linked

pytestmark = pytest.mark.gate


@pytest.mark.parametrize(
    "flags",
    [
        "--pp-size 3 --keep-kv off",
        pytest.param("--pp-size 4 --keep-kv on", marks=pytest.mark.slow),
        pytest.param("--pp-size 3 --keep-kv off --pp-async-batch-depth 1", marks=pytest.mark.slow),
    ],
)
def test_a_busy_pipeline_of_more_than_two_stages_resumes_requests_from_their_kv(four_layers, tmp_path, flags):
    layout = [*flags.split(), "--pp-max-micro-batch-size", "1", "--sleep-on-idle"]
    cases = [request(tokens(200, seed), 120) for seed in range(6)]
    with Server(four_layers, tmp_path / "log", *layout, env={warm.BROKEN: "small_promotion_rounds"}) as server:
        expected = run_all(server, cases)
        wait_linked(server)
        flush(server)
        streams = Streams(server, cases)
        streams.wait(20)
        # Otherwise the requests that wait for a place in the survivor may move to the restarted, empty group.
        httpx.post(f"{server.url}/kevlar/groups/0/drain?grace=600", timeout=60).raise_for_status()
        server.kill(0)
        assert_same(expected, answers := streams.answers())
        assert server.status()["groups"][1]["epoch"] == 1, "the surviving pipeline has restarted"
        recomputed = [answer.recomputed for answer in answers if answer.redirects]
        assert recomputed and max(recomputed) <= RECOMPUTED
