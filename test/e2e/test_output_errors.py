"""An exception caused by one request never escapes the loop that delivers the outputs of all requests."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from kevlar_testing import warm

pytestmark = pytest.mark.gate

PROGRAM = Path(__file__).with_name("programs") / "engine_with_failing_steps.py"


@pytest.fixture(scope="module")
def report(models: Path) -> dict[str, list]:
    """For each failing step: the tokens or the error of the requests before, at and after the faulty one."""
    result = warm.program(PROGRAM, str(models / "llama-f32"))
    assert result.returncode == 0, result.stderr[-4000:]
    return json.loads(result.stdout.strip().splitlines()[-1])


@pytest.mark.parametrize("step", ["collect_metrics", "dump_requests", "record_request_for_crash_dump"])
def test_no_client_notices_a_failure_of_observability(report, step):
    assert report[step] == report["none"] and len(report["none"][1]) == 12


@pytest.mark.parametrize("step", ["add_logprob_to_meta_info", "append_text", "set_finished_time", "_journal_row"])
def test_an_error_while_building_a_response_fails_only_that_request(report, step):
    before, faulty, after = report[step]
    assert before == after == report["none"][0]
    assert f"its output could not be processed: RuntimeError: injected into {step}" in faulty


def test_no_request_is_leaked(report):
    assert report["left"] == []
