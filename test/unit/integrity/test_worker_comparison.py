"""The router compares the known answer among external workers."""

from __future__ import annotations

from functools import partial

import pytest

from kevlar_testing.event_loops import run_virtual
from sglang_kevlar.integrity.comparison import ExternalAnswer, WorkerComparison, scores_in
from sglang_kevlar.integrity.probe import InconclusiveError
from sglang_kevlar.integrity.report import MAX_FINDINGS, IntegrityReport
from sglang_kevlar.integrity.scores import Scores
from sglang_kevlar.observability.metrics import NoMetrics

pytestmark = pytest.mark.gate


class Fleet:
    def __init__(self, *workers: tuple[float | None, str]) -> None:
        """For each worker: by how much its logprobs are off (None: it is unreachable), and its weight version."""
        self.workers = list(workers)
        self.report = IntegrityReport(NoMetrics())
        self._comparison = WorkerComparison(
            lambda: {n: partial(self._ask, n) for n in range(len(workers))}, self.report
        )

    async def _ask(self, number: int) -> ExternalAnswer:
        offset, version = self.workers[number]
        if offset is None:
            raise InconclusiveError("the worker does not respond")
        return ExternalAnswer(Scores([-3 - offset] * 8), version)

    def results(self) -> list[str]:
        return [row["result"] for row in run_virtual(self._comparison.audit_now())]


def test_a_wrong_worker_is_reported_once_and_its_recovery_too():
    fleet = Fleet((0.5, "a"), (0, "a"), (0.01, "a"))
    assert fleet.results() == fleet.results() == ["corrupt", "healthy", "healthy"]
    assert [(each.group, each.state) for each in fleet.report.findings] == [(0, "reported")]
    fleet.workers[0] = 0, "a"
    assert fleet.results() == ["healthy"] * 3
    assert [each.state for each in fleet.report.findings] == ["repaired"]


def test_a_rollout_raises_no_alarm():
    assert Fleet((2, "b"), (0, "a"), (0, "a")).results() == ["inconclusive", "healthy", "healthy"]


def test_of_two_workers_that_disagree_neither_is_named():
    assert Fleet((2, "a"), (0, "a"), (None, "a")).results() == ["inconclusive"] * 3


def test_findings_are_bounded():
    fleet = Fleet(*[(1, "a")] * 10 * MAX_FINDINGS, *[(0, "a")] * 11 * MAX_FINDINGS)
    assert fleet.results().count("corrupt") == 10 * MAX_FINDINGS
    assert len(fleet.report.status()["findings"]) == MAX_FINDINGS


@pytest.mark.parametrize("response", [None, [], {}, {"meta_info": {"input_token_logprobs": [[None, 1, None]]}}])
def test_a_response_without_logprobs_is_inconclusive(response):
    with pytest.raises(InconclusiveError, match="no logprobs"):
        scores_in(response)


def test_null_logprobs_stand_for_nan():
    meta_info = {"input_token_logprobs": [[None, 1], [None, 2]], "output_token_logprobs": [[-1.0, 3]]}
    assert not scores_in({"meta_info": meta_info}).is_finite
