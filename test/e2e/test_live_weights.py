"""A group that restarts after an in-memory weight update serves the updated weights, and never the old ones."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.e2e.cases import native
from kevlar_testing.e2e.live_weights import (
    check_restarted_groups_keep_live_weights,
    roll,
)
from kevlar_testing.e2e.measured_load import MeasuredLoad
from kevlar_testing.e2e.server import Server

pytestmark = pytest.mark.gate


@pytest.fixture(scope="module", params=[1, pytest.param(2, marks=pytest.mark.slow)], ids=["tp1", "tp2"])
def server(request: pytest.FixtureRequest, models: Path, tmp_path_factory: pytest.TempPathFactory):
    log = tmp_path_factory.mktemp("weights") / "log"
    flags = ("--tp-size", str(request.param), "--restart-backoff", "0.1", "--restart-backoff-max", "1")
    server = Server(models / "llama-f32", log, *flags)
    server.tp_size = request.param
    server.hidden_size = json.loads((models / "llama-f32" / "config.json").read_text())["hidden_size"]
    with server:
        yield server


@pytest.mark.timeout(300)
@pytest.mark.feature_kill("weights")
def test_a_restarted_group_serves_weights_that_were_updated_only_in_memory(server: Server) -> None:
    check_restarted_groups_keep_live_weights(server)


#: The stages of a rolling update of two groups, each as a condition on ``weights`` in the status.
STAGES = (
    lambda update: True,
    lambda update: update["doing"].endswith("loading the weights") or update["groups_done"],
    lambda update: update["switched"],
    lambda update: update["switched"] and not update["requests_left"],
)


def wait_for_stage(server: Server, has_begun: Callable[[dict[str, Any]], object]) -> None:
    while (update := server.status()["weights"])["state"] == "running" and not has_begun(update):
        pass  # a stage of a tiny model's update lasts milliseconds


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_a_rolling_update_survives_a_group_crash_at_any_stage(
    server: Server, models: Path, other_weights: Path
) -> None:
    """The crashed group may have the old weights or the new ones, or be the last group with the old weights."""
    server.wait_ready()
    where = {"one": models / "llama-f32", "two": other_weights}
    cases = [native(f"stream {i}", prompt=f"def f{i}(x):", sampling={"max_new_tokens": 200}) for i in range(4)]
    answers: dict[str, list[list[list[int]]]] = {}
    for version in ("two", "one"):
        roll(server, where[version], version)
        server.wait(lambda s: s["weights"]["state"] == "done", "the update", 90)
        with ThreadPoolExecutor(len(cases)) as pool:
            answers[version] = [answer.token_ids for answer in pool.map(lambda case: case.run(server.url), cases)]
    expected = [(case, {version: answers[version][i] for version in answers}) for i, case in enumerate(cases)]
    with MeasuredLoad(server, expected) as load:
        for round, version in enumerate(["two", "one"] * 4):
            load.more(2)
            roll(server, where[version], version)
            wait_for_stage(server, STAGES[round % len(STAGES)])
            # In half of the rounds, this is the last group with the old weights.
            server.kill(round // len(STAGES))
            server.wait(lambda s: s["weights"]["state"] == "done", f"the end of round {round}", 90)
            server.wait(lambda s: all(g["weight_version"] == version for g in s["groups"]), "the group", 90)  # noqa: B023
            load.more(len(cases))
    assert load.versions.keys() == {"one", "two"} and load.phase.moved

    # Also if the frontend crashes during the update: its successor gives all groups the same weights.
    for round, version in enumerate(["two", "one"] * 2):
        before = server.frontend_pid()
        roll(server, where[version], version)
        wait_for_stage(server, STAGES[round])
        os.kill(before, signal.SIGKILL)
        server.wait(lambda s: s["weights"] is None and all(g["state"] == "ready" for g in s["groups"]), "return")
        (served,) = {group["weight_version"] for group in server.status()["groups"]}
        with ThreadPoolExecutor(len(cases)) as pool:
            again = [answer.token_ids for answer in pool.map(lambda case: case.run(server.url), cases * 2)]
        assert again == answers[served] * 2, f"round {round}: not the weights of {served}"
