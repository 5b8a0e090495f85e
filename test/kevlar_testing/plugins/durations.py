"""A pytest plugin that adds the duration of each test, with its fixtures, to ``build/test-durations.json``."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from kevlar_testing.tiers import durations


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):  # the controller of pytest-xdist sees every report
        config.pluginmanager.register(_Recorder(config.rootpath / durations.MEASURED))


class _Recorder:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._seconds: Counter[str] = Counter()
        #: A failure may have come early, or after a timeout.
        self._failed: set[str] = set()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[report.nodeid] += report.duration
        if report.failed:
            self._failed.add(report.nodeid)

    def pytest_sessionfinish(self) -> None:
        if measured := {node_id: s for node_id, s in self._seconds.items() if node_id not in self._failed}:
            durations.save(self._path, durations.load(self._path) | measured)
