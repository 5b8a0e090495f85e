"""The offline `sglang_kevlar.Engine` accepts the calls of `sglang.Engine`, and survives a group crash."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from kevlar_testing import warm

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).with_name("programs")
PROGRAM = PROGRAMS / "engine_failover.py"


@pytest.mark.timeout(400)
def test_the_offline_engine_survives_the_loss_of_a_group(models: Path) -> None:
    result = warm.program(PROGRAM, str(models / "llama-f32"))
    assert result.returncode == 0, result.stderr[-4000:]
    report = json.loads(result.stdout.strip().splitlines()[-1])
    assert report["same"] == [True] * 4
    assert sum(report["redirects"]) > 0
    assert report["update"] == [True] * 3
    assert "sampling_params.regex" in report["refused"] and sorted(report["epochs"]) == [1, 2]
    assert not os.path.exists(report["run_dir"])


ASYNC_PROGRAM = PROGRAMS / "engine_in_event_loop.py"


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("made", "then"),
    [("inside", "already running"), ("outside", "another")],
)
def test_engine_works_in_one_event_loop_and_rejects_a_second(models: Path, made: str, then: str) -> None:
    """As in SGLang, the engine is created in a running loop or before it. A second loop gets an error, not a hang."""
    result = warm.program(ASYNC_PROGRAM, str(models / "llama-f32"), made)
    assert result.returncode == 0, result.stderr[-4000:]
    answers, error = json.loads(result.stdout.strip().splitlines()[-1])
    assert answers == [8, 8] and then in error
