"""Soak test: after constant churn and faults of all types, no resource has grown or leaked.

./scripts/test test/e2e/test_soak.py -m soak
"""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from kevlar_testing.e2e.chaos import run_chaos
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import CHECKS, flush, wait_linked
from kevlar_testing.plugins.tiers import short_and_soak


def shared_memory(launch: str) -> set[str]:
    return {name for name in os.listdir("/dev/shm") if launch in name}


@pytest.mark.parametrize("minutes", short_and_soak("KEVLAR_SOAK_MINUTES", short=1.5, soak=30.0, timeout_each_s=60))
def test_no_resource_grows_or_leaks(models: Path, tmp_path: Path, minutes: float) -> None:
    flags = ("--chunked-prefill-size", "512", "--max-total-tokens", "30000", "--max-running-requests", "4")
    with Server(models / "llama-f32", tmp_path / "log", *flags, "--allow-chaos", env=CHECKS) as server:
        wait_linked(server)
        launch = server.launch_id()
        length = ("--minutes", str(minutes), "--seed", "1")
        verdict = run_chaos(server, "mixed", tmp_path / "out", *length, timeout=minutes * 60 + 700)
        assert verdict["requests"]["complete"] > 10 * verdict["kills"]
        # The ranks are idle now, so SGLang checks pool, tree and locks, and crashes a rank that fails the check.
        wait_linked(server)
        epochs = [group["epoch"] for group in server.status()["groups"]]
        flush(server)
        time.sleep(5)
        assert [group["epoch"] for group in server.status()["groups"]] == epochs
    assert not shared_memory(launch)
    assert not server.descendants()
