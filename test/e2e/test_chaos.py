"""The fault injector against a real server: every fault type takes effect, and no client notices."""

from __future__ import annotations

import json
import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.chaos import run_chaos
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import wait_linked

pytestmark = pytest.mark.gate

SCENARIO = """
description: one fault of each kind that is quick
duration: 20
load:
  clients: 4
  prompts: 6
  prompt_tokens: [20, 200, 600]
  output_tokens: [20, 120]
  stream: 0.8
  leave: 0.1
faults:
  - {at: 0.5, do: slow, group: random, seconds: 2}
  # A slow group takes few frames, and gets few requests whose KV it could send.
  - {at: 3, do: frames, group: 0, count: 3}
  - {at: 3, do: frames, group: 1, count: 3}
  - {at: 8, do: kill, group: busiest, wait_ready: true}
  - {at: 9, do: error, group: busiest, wait_ready: true}
checks:
  answers: exact
  refused: 0
  ready_within: 120
  stale_shm: 0
  failovers_at_least: 2
"""


@pytest.fixture
def server(models: Path, tmp_path: Path) -> Iterator[Server]:
    with Server(models / "llama-f32", tmp_path / "log", "--allow-chaos", "--chunked-prefill-size", "512") as server:
        wait_linked(server)
        yield server


@contextmanager
def new_prompts(server: Server) -> Iterator[list[int]]:
    """Keep sending new prompts: both groups soon cache the scenario's prompts, and replicate no KV for them.

    Yields the number of redirects of each of these requests.
    """
    ended, chances, redirects = threading.Event(), random.Random(0), []

    def ask() -> None:
        while not ended.wait(0.2):
            prompt = [chances.randrange(5, 2000) for _ in range(300)]
            body = {"input_ids": prompt, "sampling_params": {"max_new_tokens": 2}}
            answer = httpx.post(server.url + "/generate", json=body, timeout=120).raise_for_status().json()
            redirects.append(answer["meta_info"].get("kevlar", {}).get("redirects", 0))

    with ThreadPoolExecutor(1) as pool:
        asking = pool.submit(ask)
        try:
            yield redirects
        finally:
            ended.set()
        asking.result()


@pytest.mark.timeout(600)
def test_every_fault_takes_effect_and_no_client_notices(server: Server, tmp_path: Path) -> None:
    scenario = tmp_path / "scenario.yaml"
    scenario.write_text(SCENARIO)
    with new_prompts(server) as redirects:
        verdict = run_chaos(server, str(scenario), tmp_path / "out", timeout=300)
    assert verdict["faults"] == {"error rank": 1, "frames rank": 2, "kill rank": 1, "slow rank": 1}
    assert verdict["groups_lost"] == 2 and verdict["faults_missed"] == 0
    assert verdict["moved"] > 0 and verdict["requests"]["complete"] > 0
    untold = verdict["failovers"]["redirected"] - verdict["redirects_marked"] - sum(redirects)
    assert 0 <= untold <= verdict["requests"].get("left", 0)  # a disconnected client may miss its mark
    events = [json.loads(line) for line in (tmp_path / "out" / "timeline.jsonl").read_text().splitlines()]
    assert sum(verdict["shadow"]["frames_harmed"].values()) > 0
    assert verdict["shadow"]["rejected_frames"] + verdict["shadow"]["resyncs"] > 0
    causes = " ".join(event["cause"] for event in events if event["event"] == "failover")
    assert "SIGKILL" in causes or "exited" in causes, causes
    assert "CHAOS: ordered" in server.log.read_text(errors="replace")


@pytest.mark.slow
def test_the_demo_scenario_shows_one_failover(server: Server, tmp_path: Path) -> None:
    verdict = run_chaos(server, "demo", tmp_path / "out", timeout=300)
    assert verdict["kills"] == verdict["failovers"]["count"] == 1
    assert verdict["requests"].keys() <= {"complete", "tie"}
