"""The base is a complete failover server: it works in a copy of the package from which every feature is deleted."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

import sglang_kevlar
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import through_a_kill
from kevlar_testing.e2e.token_requests import assert_same, request, run_all, tokens
from kevlar_testing.packages import FEATURES

pytestmark = pytest.mark.gate

PROMPT_TOKENS = (40, 300, 100, 200)


@pytest.fixture(scope="module")
def base_only(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The environment in which the copy without features is imported."""
    copy = tmp_path_factory.mktemp("base") / "sglang_kevlar"
    shutil.copytree(Path(sglang_kevlar.__file__).parent, copy)
    for package in (*FEATURES, "chaos"):
        shutil.rmtree(copy / package)
    env = {"PYTHONPATH": str(copy.parent)}
    missing = subprocess.run([sys.executable, "-m", "sglang_kevlar.cluster.keys"], env=env, capture_output=True)
    assert b"No module named 'sglang_kevlar.cluster'" in missing.stderr, "the installed package hides the copy"
    return env


@pytest.mark.timeout(600)
def test_streams_survive_a_killed_rank_token_for_token(models: Path, tmp_path: Path, base_only) -> None:
    with Server(models / "llama-f32", tmp_path / "log", env=base_only, cold=True) as server:
        cases = [request(tokens(length, length), 200) for length in PROMPT_TOKENS]
        expected = run_all(server, cases)
        httpx.post(f"{server.url}/flush_cache", timeout=60).raise_for_status()
        responses = through_a_kill(server, cases, 60)
        assert_same(expected, responses)
        migrated = [response for response in responses if response.redirects]
        assert migrated and all(response.recomputed > min(PROMPT_TOKENS) for response in migrated), "no KV survives"
        server.wait_ready()
