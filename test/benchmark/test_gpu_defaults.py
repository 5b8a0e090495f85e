"""The verdict of `benchmark/gpu_defaults`. `test_quick_runs.py` rehearses its scenarios on real servers."""

from __future__ import annotations

import importlib

import pytest

from kevlar_testing.paths import REPOSITORY

SURVIVED = {"fault": "kill", "lost": [], "resumed": 16, "deviation": 0.1, "changed": None}


@pytest.fixture
def problems_of(monkeypatch):
    monkeypatch.syspath_prepend(REPOSITORY / "benchmark")
    return importlib.import_module("gpu_defaults.verdict").problems_of


def test_a_survived_fault_a_quiet_server_and_any_overhead_pass(problems_of):
    rows = [SURVIVED, SURVIVED | {"changed": 0}, {"server": "pod", "alarms": []}, {"overhead": "ITL"}]
    assert [problems_of(row) for row in rows] == [[]] * len(rows)


@pytest.mark.parametrize(
    ("row", "problem"),
    [
        (SURVIVED | {"lost": ["502"]}, "kill: 1 responses were lost: ['502']"),
        (SURVIVED | {"resumed": 0}, "kill: no stream was resumed"),
        (SURVIVED | {"deviation": 7.0}, "kill: a token is 7.0 nats from the best one"),
        (SURVIVED | {"changed": 2}, "kill: 2 responses differ from failure-free ones"),
        ({"server": "pod", "alarms": ["replica 0 is slow"]}, "pod: replica 0 is slow"),
        ({"scenario": "siblings", "error": "the server is not ready"}, "siblings: the server is not ready"),
    ],
)
def test_a_bad_result_fails_the_run_with_its_cause(problems_of, row, problem):
    assert problems_of(row) == [problem]
