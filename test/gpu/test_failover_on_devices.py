"""The checks of `test/e2e/test_shadow.py` and `test_live_weights.py`, with two groups on one GPU."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from kevlar_testing.e2e.live_weights import check_restarted_groups_keep_live_weights, roll
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import check_little_is_recomputed, request, tokens, wait_linked
from kevlar_testing.gpu.on_devices import KERNELS, NO_ASSERTIONS, POOL

#: With deterministic inference SGLang splits prompts at multiples of 4096 tokens. With smaller chunks it never
#: schedules a prompt longer than a chunk, nor any request queued behind that prompt (sgl-project/sglang#36344).
FLAGS = [*KERNELS, *POOL, "--gpu-id-step", "0", "--chunked-prefill-size", "4096"]
FLAGS += ["--restart-backoff", "0.1", "--max-redirects", "50"]


@pytest.fixture(scope="module")
def server(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    log = tmp_path_factory.mktemp("devices") / "log"
    server = Server(models / "llama-f32", log, *FLAGS, env=dict([NO_ASSERTIONS]))
    server.tp_size = 1
    server.hidden_size = json.loads((models / "llama-f32" / "config.json").read_text())["hidden_size"]
    with server:
        wait_linked(server)
        yield server


@pytest.mark.gpu(1)
@pytest.mark.timeout(600)
def test_little_is_recomputed_and_nothing_changes(server: Server) -> None:
    """KV that is copied from one GPU pool during forward passes arrives unchanged in another pool."""
    cases = [request(tokens(length, seed), 400) for length in (512, 2048, 8192) for seed in (length, length + 1)]
    check_little_is_recomputed(server, cases, rounds=2, generated=100, moved=4)


@pytest.mark.gpu(1)
@pytest.mark.timeout(600)
def test_weights_are_copied_from_a_live_group(server: Server) -> None:
    wait_linked(server)
    check_restarted_groups_keep_live_weights(server)


@pytest.mark.gpu(1)
@pytest.mark.timeout(600)
def test_a_rolling_update_of_weights_reaches_every_group(server: Server, other_weights: Path) -> None:
    wait_linked(server)
    roll(server, other_weights, "other")
    server.wait(lambda status: status["weights"]["state"] == "done", "the update", 90)
    assert [group["weight_version"] for group in server.status()["groups"]] == ["other", "other"]
