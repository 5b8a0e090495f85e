"""A pytest plugin that adds the duration of each test, with its fixtures, to ``build/test-durations.json``.

It also compares them with the committed durations. That is a report, and fails nothing.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from kevlar_testing.tiers import durations


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):  # the controller of pytest-xdist sees every report
        config.pluginmanager.register(_Recorder(config.rootpath))


class _Recorder:
    def __init__(self, root: Path) -> None:
        self._path, self._committed = root / durations.MEASURED, root / durations.COMMITTED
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

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._seconds.keys() & (recorded := durations.load(self._committed)).keys():
            terminalreporter.section(f"measured time against {durations.COMMITTED}")
            for line in durations.slowdown_report(self._seconds, recorded):
                terminalreporter.write_line(line)
